"""Remembers which leased messages were cancelled lately, and wakes the requests that wait for that.

A notice is only a hint, and lives in memory: a worker confirms it by extending the lease. So a notice that is lost, as
in a restart, only delays the cancellation until the next renewal.
"""

from collections import OrderedDict, deque
from collections.abc import Iterable, Mapping
from itertools import islice, takewhile
from typing import Final, NamedTuple

from raftq.api.state.completion_waiters import CompletionWaiters
from raftq.queues.features.results import CancelledLease
from raftq.queues.records import MessagePosition

#: How many notices a node remembers for one queue, of how many queues, and how many in total.
NOTICES_PER_QUEUE_MAX: Final = 1_000
QUEUES_MAX: Final = 10_000
NOTICES_MAX: Final = 200_000


class Notice(NamedTuple):
    #: The same on every node, so a cursor stays valid after a failover.
    log_index: int
    position: MessagePosition


class CancellationNotices:
    def __init__(self) -> None:
        #: Queue key -> its latest notices, the oldest first. The queue with the newest notice comes last.
        self._notices: OrderedDict[str, deque[Notice]] = OrderedDict()
        self._count = 0
        #: The requests that wait for the next notice, by queue key, and their number.
        self.waiters = CompletionWaiters()
        self.waiting_requests = 0

    def on_cancelled(self, cancelled: Iterable[CancelledLease]) -> None:
        for log_index, key, position in cancelled:
            notices = self._notices.pop(key, None) or deque(maxlen=NOTICES_PER_QUEUE_MAX)
            self._count += len(notices) < NOTICES_PER_QUEUE_MAX
            notices.append(Notice(log_index, position))
            self._notices[key] = notices
            while len(self._notices) > QUEUES_MAX or self._count > NOTICES_MAX:
                _, dropped = self._notices.popitem(last=False)
                self._count -= len(dropped)

            self.waiters.wake(key)

    def queues_with_news(self, cursors: Mapping[str, int]) -> list[str]:
        """Return the keys of the queues that have a notice after their cursor."""
        notices = self._notices
        return [key for key, cursor in cursors.items() if key in notices and notices[key][-1].log_index > cursor]

    def after(self, key: str, log_index: int, count_max: int) -> list[Notice]:
        """Return the queue's latest notices after this log index, the newest first."""
        latest = islice(reversed(self._notices.get(key, ())), count_max)
        return list(takewhile(lambda notice: notice.log_index > log_index, latest))
