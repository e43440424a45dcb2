"""Keeps cluster time at its normal pace when the clocks of a running cluster jump ahead by more than a week.

Wall time never goes back, so following such a jump would discard messages, and leave the time wrong for twice as long.
Every node remembers cluster time relative to its monotonic clock, so whichever node leads can recognize a jump. The
leader sends the size of the jump with its entries, and all nodes store it. A leader that has just started has
nothing to compare with: it takes the time of a follower that has, or else trusts the clocks, less the stored jump.

Invariant: a majority has stored each change of the jump before an entry with the resulting time is committed. The
leader appends an entry for each change, so that no node with an outdated value can be elected.
"""

from collections.abc import Callable
from typing import Final

from raftq.replication.peer_messages import OptionalResponseFields

#: Cluster time follows a jump of up to this size.
FOLLOWED_MS_MAX: Final = 7 * 86_400_000


class ClockJump:
    def __init__(
        self, monotonic: Callable[[], float], stored_ms: int = 0, save: Callable[[], None] = lambda: None
    ) -> None:
        """`save` must store `ms` with the next log record."""
        self._monotonic = monotonic
        self._save = save
        #: By how much the nodes' clocks are ahead of cluster time, or 0 if cluster time follows them.
        self.ms = stored_ms
        #: Leader: True if `ms` has changed since the last entry that was proposed for it.
        self.needs_entry = False
        #: Cluster time minus this node's monotonic clock, in milliseconds. None until cluster time is known.
        self._offset_ms: float | None = None

    @property
    def knows_time(self) -> bool:
        return self._offset_ms is not None

    def steady_ms(self, clocks_ms: int) -> int:
        """Return the cluster time for a reading of the clocks, even before a leader has seen that they jumped."""
        if self._offset_ms is None:
            return clocks_ms - self.ms

        expected_ms = self._monotonic() * 1000 + self._offset_ms
        if clocks_ms - expected_ms > FOLLOWED_MS_MAX:
            return int(expected_ms)
        return clocks_ms

    def hint(self) -> OptionalResponseFields:
        """Follower: return the fields that tell a new leader the cluster time, if this node knows it."""
        if self._offset_ms is None:
            return {}
        return {"steady": int(self._monotonic() * 1000 + self._offset_ms)}

    def on_hint(self, steady_ms: int) -> None:
        if self._offset_ms is None:
            self._offset_ms = steady_ms - self._monotonic() * 1000

    def decide(self, clocks_ms: int, earliest_ms: int) -> None:
        """Leader: decide whether cluster time follows the clocks. No entry may get a time before `earliest_ms`."""
        jump_ms = clocks_ms - max(self.steady_ms(clocks_ms), earliest_ms)
        if jump_ms <= FOLLOWED_MS_MAX:
            jump_ms = 0
        self._decide(jump_ms, clocks_ms)

    def accept(self, clocks_ms: int) -> None:
        """Leader: let cluster time follow the clocks."""
        self._decide(0, clocks_ms)

    def _decide(self, jump_ms: int, clocks_ms: int) -> None:
        if jump_ms != self.ms:
            self.needs_entry = True
            self.store(jump_ms)
        if self.knows_time:
            self.on_clocks(clocks_ms)

    def store(self, jump_ms: int) -> None:
        self.ms = jump_ms
        self._save()

    def on_clocks(self, clocks_ms: int) -> None:
        """Record a reading of the clocks on which a leader has decided.

        The first one must be confirmed, or the correction of one stopped hardware clock would pass for a jump.
        """
        offset_ms = clocks_ms - self.ms - self._monotonic() * 1000
        # Clocks that are far behind are not remembered, so that their correction is no jump.
        if self._offset_ms is None or offset_ms >= self._offset_ms - FOLLOWED_MS_MAX:
            self._offset_ms = offset_ms
