"""Cluster time, which the leader writes into entries.

Lease time is the sum of what leaders measured on their monotonic clocks while they led. So a jump of a wall clock
neither ends nor lengthens a lease, and time without a leader does not count. Wall time is the median of a majority's
clocks, and never goes back. After clocks that were ahead are corrected, it continues at half speed until they have
caught up with it.

Invariant: both only grow from entry to entry, across leaders, and wall time at least half as fast as lease time. A new
leader continues from the clocks of the last entry in its log, or from a later lease time that the last leader told it.
"""

from __future__ import annotations

from collections.abc import Callable

from raftq.replication.entries import Clocks

#: A node whose clock differs more from the cluster's median does not lead.
OFFSET_MS_MAX = 1000

#: An answer that took longer only says between which times a clock is.
_ROUND_TRIP_MAX = 0.1
#: After an answer that took longer, the leader tells no time for a while: messages may wait on a full link, and a
#: follower would take the delay for an error of its own clock.
_DELAY_MAX = OFFSET_MS_MAX / 2000
_DELAYED_SECONDS = 1.0
#: Time for which a follower remembers what the leader told.
_SAMPLE_AGE_MAX = 5.0
#: Time from one comparison with the leader's clock to the next: it sends many messages.
_COMPARE_INTERVAL = 0.02
#: A node believes that its clock is off only after leaders said so for this time: delayed messages arrive at once.
_CONFIRM_SECONDS = 1.0


class ClusterClock:
    def __init__(self, monotonic: Callable[[], float], wall: Callable[[], float]) -> None:
        """`monotonic` and `wall` return seconds."""
        self._monotonic, self._wall = monotonic, wall
        #: Leader: the clocks of the last entry in the log, and the lease time at which it began to lead, and when.
        self._last = Clocks(0, 0)
        self._led_from_ms, self._since = 0, 0.0
        #: Number of clocks that are a majority. None: this node does not lead.
        self._quorum: int | None = None
        #: Lease time that the last leader told, and when this node's clock was last compared with the others'.
        self._leader_lease_ms = 0
        self._compared_at = 0.0
        #: (from, until) when leaders were last heard without a long silence.
        self._leader_contact = (0.0, float("-inf"))
        #: Number of a half of `_SAMPLE_AGE_MAX` -> the cluster's clock less this node's monotonic clock, as leaders
        #: told it: the value nearest to this node's wall clock. The last two halves count.
        self._leader_samples: dict[int, float] = {}
        #: Follower -> its wall clock less this node's monotonic clock, in milliseconds. A jump of this node's wall
        #: clock does not change that.
        self._follower_offsets: dict[str, float] = {}
        #: Leader: when an answer took longer than `_DELAY_MAX`.
        self._delayed_at = float("-inf")
        #: Milliseconds that this node's clock is ahead of the cluster's; None before it is known.
        self.offset_ms: float | None = None

    def on_elected(self, last: Clocks, quorum: int) -> None:
        """Begin to lead after an entry with the clocks `last`. `now` returns None until `quorum` clocks are known.

        Lease time continues from what the last leader told. Otherwise leases would never expire if leaders changed
        quickly."""
        self._last = last
        self._led_from_ms, self._since = max(last.lease_ms, self._leader_lease_ms), self._monotonic()
        self._quorum = quorum
        self._follower_offsets.clear()
        self.offset_ms = 0.0 if quorum == 1 else None

    def own_wall_ms(self) -> int:
        return int(self._wall() * 1000)

    def on_follower_time(self, node: str, wall_ms: int, sent_at: float, received_at: float) -> None:
        """Leader: `node` answered with its clock, `wall_ms`.

        The monotonic times `sent` and `came` are those of the message and of its answer."""
        if received_at - sent_at > _DELAY_MAX:
            self._delayed_at = received_at
        if received_at - sent_at <= _ROUND_TRIP_MAX:
            self._follower_offsets[node] = wall_ms - (sent_at + received_at) / 2 * 1000
            return
        # The node read its clock at any time since `sent`. Keep what is known of it, as far as that is still possible.
        known = self._follower_offsets.get(node, (self._wall() - self._monotonic()) * 1000)
        self._follower_offsets[node] = min(max(known, wall_ms - received_at * 1000), wall_ms - sent_at * 1000)

    def on_leader_time(self, wall_ms: int, lease_ms: int) -> None:
        """Follower: the leader told the cluster's clock (0: it does not know it yet) and lease time.

        The message may have been delayed. So of the last seconds the value nearest to this node's clock counts."""
        self._quorum = None
        self._leader_lease_ms = max(self._leader_lease_ms, lease_ms)
        now = self._monotonic()
        if wall_ms and now - self._leader_contact[1] >= _COMPARE_INTERVAL:
            since, last = self._leader_contact
            self._leader_contact = (since if now - last <= _SAMPLE_AGE_MAX else now, now)
            self._compared_at = now
            own = (self._wall() - now) * 1000
            sample = wall_ms - now * 1000
            half = int(now / (_SAMPLE_AGE_MAX / 2))
            fresh = {number: known for number, known in self._leader_samples.items() if number >= half - 1}
            self._leader_samples = fresh | {
                half: min(sample, fresh.get(half, sample), key=lambda known: abs(own - known))
            }
            self.offset_ms = min((own - known for known in self._leader_samples.values()), key=abs)

    def now(self) -> Clocks | None:
        """Leader: return the clocks for a new entry, or None until the clocks of a majority are known."""
        clocks = self._compare()
        return clocks and Clocks(clocks.lease_ms, max(_half_speed(self._last, clocks.lease_ms), clocks.wall_ms))

    def for_followers(self) -> Clocks:
        """Leader: return the clocks for followers. Wall time is the cluster's clock, or 0 while they cannot compare
        theirs with it. Both are 0 until the clocks of a majority are known."""
        clocks = self._compare() or Clocks(0, 0)
        is_delayed = self._monotonic() - self._delayed_at < _DELAYED_SECONDS
        return Clocks(clocks.lease_ms, 0) if is_delayed else clocks

    def _compare(self) -> Clocks | None:
        """Leader: compare the clocks. Return the lease time, and the median of the clocks as wall time."""
        if not self._knows_quorum():
            return None
        monotonic = self._monotonic()
        own = self._wall() * 1000 - monotonic * 1000
        # The lower one of two: time that is late only delays, time that is early ends things.
        offsets = sorted([own, *self._follower_offsets.values()])
        median = offsets[(len(offsets) - 1) // 2]
        self.offset_ms = own - median
        self._compared_at = monotonic
        return Clocks(self._led_from_ms + int((monotonic - self._since) * 1000), int(monotonic * 1000 + median))

    def on_appended(self, clocks: Clocks) -> None:
        """Leader: an entry with these clocks, which `now` returned, is in the log."""
        self._last = clocks

    def _lease_ms(self) -> int:
        """Return the lease time as far as this node knows it."""
        if self._quorum is None:
            return self._leader_lease_ms
        return self._led_from_ms + int((self._monotonic() - self._since) * 1000)

    def _knows_quorum(self) -> bool:
        return self._quorum is not None and len(self._follower_offsets) + 1 >= self._quorum

    def median_ms(self) -> int:
        """Leader: return the cluster's clock, or 0 before it is known. The time in entries may be ahead of it."""
        if not self._knows_quorum() or self.offset_ms is None:
            return 0
        return int(self._wall() * 1000 - self.offset_ms)

    def estimate_ms(self) -> int:
        """Return the cluster's clock as far as this node knows it, or its own before they were compared."""
        return int(self._wall() * 1000 - (self.offset_ms or 0.0))

    def wall_ms(self, last: Clocks) -> int:
        """Return the wall time of entries as far as this node knows it. `last` are the clocks of the last one."""
        return max(_half_speed(last, max(last.lease_ms, self._lease_ms())), self.estimate_ms())

    def ahead_ms(self, last: Clocks) -> int:
        """Return how far the wall time of entries is ahead of the clocks, because these were ahead."""
        return max(_half_speed(last, max(last.lease_ms, self._lease_ms())) - self.estimate_ms(), 0)

    def offset_of(self, node: str) -> float | None:
        """Leader: return the milliseconds that the clock of another node is ahead of the cluster's, if known."""
        median_ms = self.median_ms()
        if node not in self._follower_offsets or not median_ms:
            return None
        return self._follower_offsets[node] + self._monotonic() * 1000 - median_ms

    def is_in_sync(self, node: str) -> bool:
        """Leader: whether the clock of `node` is right enough to lead, or unknown."""
        return abs(self.offset_of(node) or 0.0) <= OFFSET_MS_MAX

    @property
    def is_skewed(self) -> bool:
        """Whether this node's clock is too wrong to lead. An old comparison does not count: without a leader to compare
        with, any node may become one."""
        if self.offset_ms is None or self._monotonic() - self._compared_at > _SAMPLE_AGE_MAX:
            return False
        if self._quorum is None and self._leader_contact[1] - self._leader_contact[0] < _CONFIRM_SECONDS:
            return False
        return abs(self.offset_ms) > OFFSET_MS_MAX


def _half_speed(last: Clocks, lease_ms: int) -> int:
    """Return the wall time at `lease_ms` if it runs at half speed since an entry with the clocks `last`.

    It counts the even numbers of lease time, so rounding loses nothing when an entry comes each millisecond."""
    return last.wall_ms + lease_ms // 2 - last.lease_ms // 2
