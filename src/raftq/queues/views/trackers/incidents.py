"""The queries with which `raftq why` reads the trackers of failures, discards, run times and waits."""

from collections.abc import Mapping
from itertools import takewhile
from typing import NamedTuple

from raftq.queues.features.message_history import DeliveryAttempt, MessageHistory
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition
from raftq.queues.views.trackers.discards import Discards, QueueDiscards
from raftq.queues.views.trackers.failure_shares import CRASHES_MIN, FailureShares, QueueShares
from raftq.queues.views.trackers.run_time_trends import RunTimeTrends, Slowdown
from raftq.queues.views.trackers.wait_outcomes import QueueWaits, WaitOutcomes


class CrashLoop(NamedTuple):
    """A live message whose latest failures are all expired leases."""

    position: MessagePosition
    handler: str | None
    #: The latest attempt is first.
    attempts: list[DeliveryAttempt]


class IncidentReads(Reads):
    """A partitioned queue is known only by its own key."""

    __slots__ = ()

    def __init__(self, view: Reads) -> None:
        super().__init__(view._state)

    def suspect_queues(self) -> list[str]:
        shares = self._state.component(FailureShares).by_key
        trends = self._state.component(RunTimeTrends).by_key
        slow = [key for key, trend in trends.items() if trend.slowdown is not None]
        return list(dict.fromkeys([*shares, *slow, *self._state.component(WaitOutcomes).by_key]))

    def queues_with_failures(self) -> list[str]:
        return list(self._state.component(FailureShares).by_key)

    def shares(self, key: str) -> QueueShares | None:
        return self._state.component(FailureShares).by_key.get(key)

    def failed_handlers(self, key: str) -> dict[str, int]:
        """Return handler -> time of its last failure."""
        shares = self.shares(key)
        return {} if shares is None else {name: tally.last_ms for name, tally in shares.handlers.items()}

    def discards(self) -> Mapping[str, QueueDiscards]:
        return self._state.component(Discards).by_key

    def recently_discarded(self, now_ms: int) -> int:
        return self._state.component(Discards).recent_count(now_ms)

    def waits(self, key: str) -> QueueWaits | None:
        return self._state.component(WaitOutcomes).by_key.get(key)

    def slowdown(self, key: str) -> Slowdown | None:
        trend = self._state.component(RunTimeTrends).by_key.get(key)
        return None if trend is None else trend.slowdown

    def crash_loops(self, shares: QueueShares) -> list[CrashLoop]:
        """Check the suspects against their histories, which survive a restart. Forget the suspects that are cleared."""
        loops = []
        for position, handler in list(shares.suspects.items()):
            attempts = self._expired_attempts(position)
            if len(attempts) >= CRASHES_MIN:
                loops.append(CrashLoop(position, handler, attempts))
            else:
                del shares.suspects[position]
        return loops

    def _expired_attempts(self, position: MessagePosition) -> list[DeliveryAttempt]:
        history = self._state.component(MessageHistory).find(position)
        if history is None or self.key_of(position[0]) is None:
            return []
        entries = takewhile(lambda entry: isinstance(entry, DeliveryAttempt), reversed(history.entries))
        failures = [entry for entry in entries if isinstance(entry, DeliveryAttempt) and entry.outcome != "released"]
        return list(takewhile(lambda attempt: attempt.outcome == "expired", failures))
