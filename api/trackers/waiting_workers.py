"""Remembers the workers that take no jobs, because their queue lacks a setting which their code declares.

Such a worker repeats its declaration each second, which only the leader sees. Followers copy one record for each queue
from the leader's report (see `member_reports`), so that a new leader knows since when the queue's workers have waited.
"""

from collections.abc import Callable, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

#: A worker that has not repeated its declaration for this long has exited. A failover is shorter.
_SILENCE_MS: Final = 20_000
#: Beyond these limits, newcomers are ignored. An eviction would reset the waits that are closest to their alert.
QUEUES_MAX: Final = 500
WORKERS_PER_QUEUE_MAX: Final = 10
#: Anyone who may consume can name queues that do not exist. These are admitted only while fewer queues are tracked.
_QUEUES_WITH_UNKNOWN_MAX: Final = 100


class Wait(msgspec.Struct, frozen=True, kw_only=True):
    """One waiting worker. Nodes send this to each other, so later versions may add fields."""

    #: Key of the queue.
    queue: str
    worker: str
    #: The settings that the worker declares, by their names in the API.
    declared: dict[str, bool | int | float]
    #: The names of those that the queue lacks.
    missing: list[str]
    #: The `reason`, `detail` and `needs_person` of the obstacle that the worker was told.
    reason: str
    detail: str
    needs_person: bool
    #: Since when some worker of the queue has waited without a break, and when this worker last asked.
    since_ms: int = 0
    seen_ms: int = 0

    def is_of(self, worker: str, declared: object) -> bool:
        """Unnamed workers share their token's name, so the declaration also tells them apart."""
        return self.worker == worker and self.declared == declared


class WaitingWorkers:
    def __init__(self, wall_ms: Callable[[], int]) -> None:
        self._wall_ms = wall_ms
        #: Queue key -> its waiting workers, in the order of their arrival.
        self._queues: dict[str, list[Wait]] = {}

    def record(self, wait: Wait, *, queue_exists: bool = True) -> None:
        """Record that the worker waits now. This sets the times of `wait`."""
        now_ms = self._wall_ms()
        waits = self.of_queue(wait.queue)
        if not waits and not self._has_room(QUEUES_MAX if queue_exists else _QUEUES_WITH_UNKNOWN_MAX):
            return

        wait = replace(wait, since_ms=waits[0].since_ms if waits else now_ms, seen_ms=now_ms)
        index = next((at for at, old in enumerate(waits) if old.is_of(wait.worker, wait.declared)), len(waits))
        waits[index : index + 1] = [wait]
        self._queues[wait.queue] = waits[:WORKERS_PER_QUEUE_MAX]

    def forget(self, queue: str, worker: str, declared: object) -> None:
        """Record that nothing keeps the worker from taking jobs."""
        if queue in self._queues:
            self._queues[queue] = [wait for wait in self._queues[queue] if not wait.is_of(worker, declared)]

    def of_queue(self, queue: str) -> list[Wait]:
        oldest_ms = self._wall_ms() - _SILENCE_MS
        return [wait for wait in self._queues.get(queue, ()) if wait.seen_ms > oldest_ms]

    def all(self) -> list[list[Wait]]:
        """Return the waiting workers of each queue that has any."""
        self._queues = {queue: waits for queue in self._queues if (waits := self.of_queue(queue))}
        return list(self._queues.values())

    def summary(self) -> list[Wait]:
        return [most_urgent(waits) for waits in self.all()]

    def copy_from_leader(self, summary: Iterable[Wait]) -> None:
        self._queues = {wait.queue: [wait] for wait in summary}

    def _has_room(self, queues_max: int) -> bool:
        return len(self._queues) < queues_max or len(self.all()) < queues_max


def most_urgent(waits: Iterable[Wait]) -> Wait:
    """Return the first worker whose obstacle needs a person, or else the first worker."""
    return max(waits, key=lambda wait: wait.needs_person)
