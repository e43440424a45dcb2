"""Cluster time: the two timestamps that the leader writes into each log entry.

The first, lease time, is the clock that measures lease durations. It is the sum of the time that the leaders measured
on their monotonic clocks while they led. So a jump of a wall clock neither shortens nor lengthens a lease, and time
without a leader, or with a halted or frozen one, does not count. The second, wall time, is the median of a majority's
wall clocks, and never goes back. After clocks that were ahead are corrected, wall time runs at half speed until the
clocks have caught up with it. It does not follow clocks that jump far ahead, see `clock_jump`.

Invariant: neither time decreases from entry to entry, even across leaders, and wall time advances at least half as fast
as lease time. A new leader continues from the timestamps of the last entry in its log, or from a later lease time that
it received from the previous leader.
"""

from collections.abc import Callable, Iterable

from raftq.replication.entries import Clocks
from raftq.replication.raft.clock_jump import FOLLOWED_MS_MAX, ClockJump

#: Maximum clock skew. A node whose clock differs more from the cluster's median does not lead.
OFFSET_MS_MAX = 1000

#: Longest round trip, in seconds, from which the leader estimates a follower's clock. A slower response gives only
#: bounds, because the follower may have read its clock at any time during the round trip.
_ROUND_TRIP_MAX = 0.1
#: After a round trip longer than this, in seconds, the leader sends no wall time for `_DELAYED_SECONDS`. Messages may
#: be queued on a congested link, and a follower would mistake the delay for skew of its own clock.
_DELAY_MAX = OFFSET_MS_MAX / 2000
_DELAYED_SECONDS = 1.0
#: Seconds for which a follower keeps the time samples that it received from the leader.
_SAMPLE_AGE_MAX = 5.0
#: Minimum seconds between a follower's comparisons with the leader's clock, since the leader sends many messages.
_COMPARE_INTERVAL = 0.02
#: A follower trusts its measured clock skew only after it has heard from leaders for `_CONFIRM_SECONDS`, without a gap
#: of more than `_GAP_MAX`. Messages that have waited for a slow disk or a paused process come in a burst after such a
#: gap, and their old timestamps would look like skew. A shorter gap cannot make them look too far off.
_CONFIRM_SECONDS = 1.0
_GAP_MAX = 0.9 * OFFSET_MS_MAX / 1000
#: How long a leader that has just started waits for the remaining voters, before it follows clocks that are far ahead.
_OTHER_VOTERS_SECONDS = 5.0
#: A leader whose tick is later than this is frozen, so no worker can extend a lease. A shorter delay counts as lease
#: time, or a node that is short of CPU time would slow down rate limits.
FROZEN_SECONDS = 3.0


class ClusterClock:
    def __init__(
        self,
        monotonic: Callable[[], float],
        wall: Callable[[], float],
        heartbeat: float = 0.0,
        jump: ClockJump | None = None,
    ) -> None:
        """`monotonic` and `wall` are this node's clocks. Both return seconds, and `heartbeat` is in seconds too."""
        self._monotonic = monotonic
        self._wall = wall
        self.jump = jump or ClockJump(monotonic)
        #: Leader: the median clock minus the monotonic clock, in milliseconds, when `jump` last decided.
        self._decided_ms = float("inf")
        #: Follower: False while the leader does not know the clocks of a majority yet.
        self.has_leader_time = False
        self._gap_max = max(_GAP_MAX, 1.5 * heartbeat)

        #: Leader: the timestamps of the last log entry.
        self._last = Clocks(0, 0)
        #: Leader: the readings of the lease clock (the cluster-wide clock that measures lease durations) and of this
        #: node's monotonic clock at its election. From then on, the lease clock advances by `_ms_per_second`.
        self._led_from_ms = 0
        self._since = 0.0
        self._ms_per_second = 1000
        #: The monotonic time from which the lease clock stands still until the next tick. Never before `_since`.
        self._frozen_at = float("inf")
        #: Number of clocks that make a majority. None while this node is not the leader.
        self._quorum: int | None = None

        #: `_leader_lease_ms` is the latest reading of the lease clock (which measures lease durations) received from a
        #: leader. `_compared_at` is when this node last compared its wall clock with the cluster's.
        self._leader_lease_ms = 0
        self._compared_at = 0.0
        #: (start, end) of the latest period in which this node heard from leaders without a long gap.
        self._leader_contact = (0.0, float("-inf"))
        #: Follower: recent samples of the leader's wall clock, each stored as that clock minus this node's monotonic
        #: clock, in milliseconds. The key numbers periods of `_SAMPLE_AGE_MAX / 2` seconds. Each period keeps the
        #: sample nearest to this node's wall clock, and only the last two periods count.
        self._leader_samples: dict[int, float] = {}

        #: Leader: follower id -> the follower's wall clock minus this node's monotonic clock, in milliseconds. Using
        #: the monotonic clock keeps the value valid if this node's wall clock jumps.
        self._follower_offsets: dict[str, float] = {}
        #: Leader: when a round trip last took longer than `_DELAY_MAX`.
        self._delayed_at = float("-inf")
        #: Milliseconds by which this node's wall clock is ahead of the median of the nodes' clocks. None until known.
        self.offset_ms: float | None = None

    def on_elected(self, last: Clocks, quorum: int) -> None:
        """Start keeping time as the leader. `last` has the timestamps of the last log entry.

        The method `now` returns None until the wall clocks of `quorum` nodes are known. The clock that measures lease
        durations continues from the last value received from the previous leader, if that is later than `last`.
        Otherwise leases would never expire if leaders changed quickly.
        """
        self._last = last
        self._set_lease_clock(max(last.lease_ms, self._leader_lease_ms), self._monotonic())

        self._quorum = quorum
        self._decided_ms = float("inf")
        self._follower_offsets.clear()
        self.offset_ms = 0.0 if quorum == 1 else None

    def pause_lease_time(self, *, paused: bool, since: float | None = None) -> None:
        """Stop or continue the lease clock, because no worker can ack or extend while the leader is halted.

        `since` is an earlier monotonic time from which on the change counts. Appended entries keep their time.
        """
        at = self._monotonic() if since is None else max(since, self._since)
        self._set_lease_clock(max(self._lease_ms_at(at), self._last.lease_ms), at)
        self._ms_per_second = 0 if paused else 1000

    def on_tick(self, now: float, next_tick_at: float) -> None:
        """Called at each tick of this node, with monotonic times. The lease clock continues after a freeze."""
        if now > self._frozen_at:
            self._since += now - self._frozen_at
        self._frozen_at = next_tick_at + FROZEN_SECONDS

    def _set_lease_clock(self, lease_ms: int, at: float) -> None:
        self._led_from_ms = lease_ms
        self._since = at
        self._frozen_at = max(self._frozen_at, at)

    def _lease_ms_at(self, at: float) -> int:
        """Leader: read the lease clock at a monotonic time. After a freeze, a request may come before the tick."""
        return self._led_from_ms + int((min(at, self._frozen_at) - self._since) * self._ms_per_second)

    def own_wall_ms(self) -> int:
        return int(self._wall() * 1000)

    def on_follower_time(self, node: str, wall_ms: int, sent_at: float, received_at: float) -> None:
        """Leader: record the wall clock reading `wall_ms` from a follower's response.

        `sent_at` and `received_at` are the monotonic times of the request and of the response.
        """
        if received_at - sent_at > _DELAY_MAX:
            self._delayed_at = received_at
        if received_at - sent_at <= _ROUND_TRIP_MAX:
            self._follower_offsets[node] = wall_ms - (sent_at + received_at) / 2 * 1000
            return

        # The follower read its clock at some time during the slow round trip. Keep the previous estimate, clamped to
        # that interval.
        known = self._follower_offsets.get(node, (self._wall() - self._monotonic()) * 1000)
        lowest = wall_ms - received_at * 1000
        highest = wall_ms - sent_at * 1000
        self._follower_offsets[node] = min(max(known, lowest), highest)

    def exclude(self, standbys: Iterable[str], quorum: int) -> None:
        """Leader: stop counting the clocks of voters that were demoted. `quorum` is a majority of the other voters."""
        for node in standbys:
            self._follower_offsets.pop(node, None)
        if self._quorum is not None:
            self._quorum = min(self._quorum, quorum)

    def on_leader_time(self, wall_ms: int, lease_ms: int, jump_ms: int = 0) -> None:
        """Follower: record the two timestamps in a leader's message, and update the skew of this node's wall clock.

        `wall_ms` is the cluster's wall clock, or 0 if the leader does not know it yet. `lease_ms` is the clock that
        measures lease durations. A delayed message would look like skew, so the smallest skew among the samples of the
        last seconds counts. `jump_ms` is the leader's `ClockJump.ms`, which is known once `lease_ms` is.
        """
        self._quorum = None
        self.has_leader_time = lease_ms != 0 or wall_ms != 0
        if jump_ms != self.jump.ms and self.has_leader_time:
            self.jump.store(jump_ms)
        if lease_ms > self._leader_lease_ms:
            self._leader_lease_ms = lease_ms

        now = self._monotonic()
        if wall_ms and now - self._leader_contact[1] >= _COMPARE_INTERVAL:
            self._compare_with_leader(wall_ms, now)

    def _compare_with_leader(self, wall_ms: int, now: float) -> None:
        """Follower: update `offset_ms` with the leader's reading `wall_ms`, received at the monotonic time `now`."""
        contact_since, last_contact = self._leader_contact
        if now - last_contact > self._gap_max:
            contact_since = now
        self._leader_contact = (contact_since, now)
        self._compared_at = now

        if self.jump.knows_time or abs(self._wall() * 1000 - wall_ms) <= FOLLOWED_MS_MAX:
            self.jump.on_clocks(wall_ms)

        own = (self._wall() - now) * 1000
        sample = wall_ms - now * 1000
        period = int(now / (_SAMPLE_AGE_MAX / 2))
        samples = {number: known for number, known in self._leader_samples.items() if number >= period - 1}
        samples[period] = min(sample, samples.get(period, sample), key=lambda known: abs(own - known))
        self._leader_samples = samples

        self.offset_ms = min((own - known for known in samples.values()), key=abs)

    def now(self) -> Clocks | None:
        """Leader: return the timestamps for a new entry, or None until the clocks of a majority are known."""
        if not self._knows_quorum():
            return None
        lease_ms, wall_ms = self._compare()
        return Clocks(lease_ms, max(_half_speed(self._last, lease_ms), wall_ms - self.jump.ms))

    def for_followers(self) -> tuple[int, int]:
        """Leader: return the timestamps (lease_ms, wall_ms) to send to followers.

        `wall_ms` is the median of the nodes' wall clocks. It is 0 while messages are so delayed that a follower would
        mistake the delay for skew. Both timestamps are 0 until the clocks of a majority are known.
        """
        if not self._knows_quorum():
            return 0, 0

        clocks = self._compare()
        is_delayed = self._monotonic() - self._delayed_at < _DELAYED_SECONDS
        if is_delayed:
            lease_ms, _ = clocks
            return lease_ms, 0
        return clocks

    def _compare(self) -> tuple[int, int]:
        """Leader: return the current time on the clock that measures lease durations, and the median of the wall
        clocks.

        Also update `offset_ms`, by how much this node's wall clock is ahead of that median. The wall clocks of a
        majority must be known.
        """
        monotonic = self._monotonic()
        own = self._wall() * 1000 - monotonic * 1000

        # Of an even number of clocks take the lower median: a clock that is behind only delays timers, but one that is
        # ahead fires them too soon.
        offsets = [own, *self._follower_offsets.values()]
        offsets.sort()
        median = offsets[(len(offsets) - 1) // 2]
        self.offset_ms = own - median
        self._compared_at = monotonic

        lease_ms = self._lease_ms_at(monotonic)
        median_ms = int(monotonic * 1000 + median)

        if not -OFFSET_MS_MAX < median - self._decided_ms < OFFSET_MS_MAX:
            self._decided_ms = median
            self.jump.decide(median_ms, _half_speed(self._last, lease_ms))
        if not self.jump.knows_time:
            agreeing = sum(abs(offset - median) <= FOLLOWED_MS_MAX for offset in offsets)
            if agreeing >= (self._quorum or 1):
                self.jump.on_clocks(median_ms)

        return lease_ms, median_ms

    def accept_jump(self) -> int | None:
        """Leader: let cluster time follow the clocks. Return how far it moves, or None until the clocks are known."""
        if not self._knows_quorum():
            return None

        _, median_ms = self._compare()
        jump_ms = self.jump.ms
        self.jump.accept(median_ms)
        return jump_ms

    def on_appended(self, clocks: Clocks) -> None:
        """Leader: record that an entry with these timestamps, from `now`, was appended to the log."""
        self._last = clocks

    def _lease_ms(self) -> int:
        """Return the current time on the cluster-wide clock that measures lease durations.

        A follower returns the last value that it received from a leader.
        """
        if self._quorum is None:
            return self._leader_lease_ms
        return self._lease_ms_at(self._monotonic())

    def _knows_quorum(self) -> bool:
        if self._quorum is None or len(self._follower_offsets) + 1 < self._quorum:
            return False
        return self.jump.knows_time or not self._awaits_other_voters(self._quorum)

    def _awaits_other_voters(self, quorum: int) -> bool:
        """Leader that has just started: after a seemingly long shutdown, a silent voter may know that it was a jump."""
        now = self._monotonic()
        if len(self._follower_offsets) + 1 >= 2 * quorum - 1 or now - self._since >= _OTHER_VOTERS_SECONDS:
            return False

        latest_ms = max([self._wall() * 1000, *(now * 1000 + offset for offset in self._follower_offsets.values())])
        return self._last.wall_ms > 0 and latest_ms - self.jump.ms - self._last.wall_ms > FOLLOWED_MS_MAX

    def median_ms(self) -> int:
        """Leader: return the median of the nodes' wall clocks, or 0 until it is known.

        The wall time in entries may be ahead of it.
        """
        if not self._knows_quorum() or self.offset_ms is None:
            return 0
        return int(self._wall() * 1000 - self.offset_ms)

    def estimate_ms(self) -> int:
        """Return an estimate of the median wall clock, or this node's own clock until the two have been compared."""
        return int(self._wall() * 1000 - (self.offset_ms or 0.0))

    def wall_ms(self, last: Clocks) -> int:
        """Return an estimate of the wall time that a new entry would get.

        `last` has the timestamps of the last entry.
        """
        earliest_ms = _half_speed(last, max(last.lease_ms, self._lease_ms()))
        return max(earliest_ms, self.jump.steady_ms(self.estimate_ms()))

    def ahead_ms(self, last: Clocks) -> int:
        """Return by how much the wall time of entries is ahead of the nodes' clocks, after those were set back."""
        lease_ms = self._lease_ms()
        earliest_ms = last.wall_ms
        if lease_ms > last.lease_ms:
            earliest_ms = _half_speed(last, lease_ms)
        return max(0, earliest_ms - self.estimate_ms())

    def offset_of(self, node: str) -> float | None:
        """Leader: return the milliseconds by which the clock of `node` is ahead of the cluster's, or
        None if unknown.
        """
        median_ms = self.median_ms()
        if node not in self._follower_offsets or not median_ms:
            return None
        return self._follower_offsets[node] + self._monotonic() * 1000 - median_ms

    def is_reading_wrong(self, wall_ms: int, sent_at: float) -> bool:
        """Leader: return whether a clock that read `wall_ms` is certainly too far from the cluster's.

        The clock was read at some time between the monotonic time `sent_at` and now.
        """
        now_ms = self.median_ms()
        if not now_ms:
            return False

        earliest_ms = now_ms - (self._monotonic() - sent_at) * 1000
        return not earliest_ms - OFFSET_MS_MAX <= wall_ms <= now_ms + OFFSET_MS_MAX

    def is_in_sync(self, node: str) -> bool:
        """Leader: return whether the clock of `node` is accurate enough for it to lead.

        An unknown clock counts as accurate.
        """
        return abs(self.offset_of(node) or 0.0) <= OFFSET_MS_MAX

    @property
    def is_skewed(self) -> bool:
        """Whether this node's clock is too far from the cluster's for it to lead.

        An old measurement does not count: without a leader to compare with, any node may become leader.
        """
        if self.offset_ms is None or self._monotonic() - self._compared_at > _SAMPLE_AGE_MAX:
            return False
        if self._quorum is None and self._leader_contact[1] - self._leader_contact[0] < _CONFIRM_SECONDS:
            return False
        return abs(self.offset_ms) > OFFSET_MS_MAX


def _half_speed(last: Clocks, lease_ms: int) -> int:
    """Return the earliest wall time that an entry may get when the clock for lease durations reads `lease_ms`.

    Since the entry with the timestamps `last`, wall time must have advanced at least half as much as that clock. Each
    reading is halved before the subtraction. Halving the difference would round it to 0 when an entry is appended every
    millisecond.
    """
    return last.wall_ms + lease_ms // 2 - last.lease_ms // 2
