"""Remembers which leased messages were cancelled lately, and wakes the requests that wait for that.

A notice is only a hint, and lives in memory: a worker confirms it by extending the lease. So a notice that is lost, as
in a restart, only delays the cancellation until the next renewal.
"""

from collections import deque
from collections.abc import Iterable
from itertools import takewhile
from typing import Final, NamedTuple

from raftq.api.state.completion_waiters import CompletionWaiters
from raftq.queues.features.results import CancelledLease
from raftq.queues.records import MessagePosition
from raftq.requests import NOTICES_PER_QUEUE_MAX

QUEUES_MAX: Final = 200


class Notice(NamedTuple):
    #: The same on every node, so a cursor stays valid after a failover.
    log_index: int
    position: MessagePosition


class CancellationNotices:
    def __init__(self) -> None:
        #: Queue key -> its latest notices, the oldest first. The queue with the newest notice comes last.
        self._notices: dict[str, deque[Notice]] = {}
        #: The requests that wait for the next notice, by queue key.
        self.waiters = CompletionWaiters()

    def on_cancelled(self, cancelled: Iterable[CancelledLease]) -> None:
        for log_index, key, position in cancelled:
            notices = self._notices.pop(key, None) or deque(maxlen=NOTICES_PER_QUEUE_MAX)
            notices.append(Notice(log_index, position))
            self._notices[key] = notices
            if len(self._notices) > QUEUES_MAX:
                del self._notices[next(iter(self._notices))]

            self.waiters.wake(key)

    def after(self, key: str, log_index: int) -> list[Notice]:
        """Return the queue's notices after this log index, the newest first."""
        return list(takewhile(lambda notice: notice.log_index > log_index, reversed(self._notices.get(key, ()))))
