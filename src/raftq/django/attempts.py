"""`Attempts`: when and where a task has run.

The cluster does not record this for a failed job, so the worker stores it as the message's progress, which a dead
letter keeps. A task that succeeds in its first attempt needs no such write.
"""

from typing import Any

import msgspec

#: Placeholder for the worker id of an attempt that was not recorded.
UNKNOWN_WORKER = "unknown"
#: Keeps the record below the size limit of a progress value.
_WORKERS_MAX = 32


class Attempts(msgspec.Struct, frozen=True):
    started_at_ms: int | None = None
    last_attempted_at_ms: int | None = None
    #: The number of each of the latest attempts, from 1, and the id of its worker.
    workers: list[tuple[int, str]] = []

    @classmethod
    def from_progress(cls, progress: Any) -> Attempts:
        try:
            return msgspec.convert(progress, cls)
        except msgspec.ValidationError:
            return cls()

    def with_attempt(self, number: int, at_ms: int | None, worker: str) -> Attempts:
        """Add an attempt. After a redrive, the numbers begin at 1 again, and so does the record."""
        earlier = [each for each in self.workers if each[0] < number]
        return Attempts(self.started_at_ms if earlier else at_ms, at_ms, [*earlier, (number, worker)][-_WORKERS_MAX:])

    def worker_ids(self, count: int) -> list[str]:
        known = dict(self.workers)
        return [known.get(number, UNKNOWN_WORKER) for number in range(1, count + 1)]
