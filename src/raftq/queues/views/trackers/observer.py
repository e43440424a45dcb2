"""The base of the in-memory trackers that keep one record for each queue, for `raftq why`.

Every node applies every command, so a new leader knows what the old leader knew. A node that restarts or loads a
snapshot starts without records.

Invariants: a tracker only reads the tables, and no command depends on it. It runs while commands are applied, where an
exception would stop every node. So its entry points are `guarded`, unless their caller catches exceptions.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any, Concatenate, Final, override

from raftq.queues.hooks import Feature
from raftq.queues.invariants import OBSERVER_BUGS, InvariantBroken
from raftq.queues.state import State

#: Maximum number of records in one tracker. The least recently used record is evicted.
QUEUES_MAX: Final = 1_000


class QueueObserver[R](
    Feature,
):
    def __init__(self, state: State, new_record: Callable[[], R]) -> None:
        self._state = state
        self._new_record = new_record
        #: Queue key -> record. A partitioned queue has one record for all its partitions.
        self.by_key: OrderedDict[str, R] = OrderedDict()
        self._has_logged_bug = False

    def _record_of(self, key: str) -> R:
        """Return the record of a queue or partition, and create it if necessary."""
        key = self._state.whole_queue_key(key)
        if key in self.by_key:
            self.by_key.move_to_end(key)
        else:
            if len(self.by_key) >= QUEUES_MAX:
                self._forget(next(iter(self.by_key)))
            self.by_key[key] = self._new_record()
        return self.by_key[key]

    def _forget(self, key: str) -> None:
        self.by_key.pop(key, None)

    @override
    def on_queue_delete(self, key: str) -> None:
        self._forget(key)

    def on_bug(self, error: Exception) -> None:
        """Discard all records, which may be inconsistent now."""
        if not self._has_logged_bug:
            self._has_logged_bug = True
            import structlog  # the client's commands import this module, without the packages of a node

            log = structlog.get_logger("raftq.causes")
            log.error("counts of `raftq why` were reset after an internal error: please report it", exc_info=error)
        for key in list(self.by_key):
            self._forget(key)


def guarded[T: QueueObserver[Any], **P](method: Callable[Concatenate[T, P], None]) -> Callable[Concatenate[T, P], None]:
    def call(observer: T, /, *args: P.args, **kwargs: P.kwargs) -> None:
        try:
            method(observer, *args, **kwargs)
        # Trackers read different records on different nodes, so only a command may fail on a broken invariant.
        except (*OBSERVER_BUGS, InvariantBroken) as error:
            observer.on_bug(error)

    return call
