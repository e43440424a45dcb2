"""An index in memory of the delayed jobs that wait for another release of their program.

A worker that refuses a job stores an `UnfitWait` with the job's progress, and releases the job with a delay. From then
on, the tracker follows the delays of that queue. After a restart, it reads the progress of each polled queue once.

The index is only a hint: `views/unfit_offers.py` verifies each entry, and a job without an entry waits for its timer.
"""

from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress
from typing import Final, NamedTuple, override

import msgspec

from raftq.queues import keys
from raftq.queues.features.results import JOB, Results, decode_job
from raftq.queues.hooks import AttemptOutcome
from raftq.queues.records import MessagePosition, MessageRange, QueueRecord
from raftq.queues.state import State
from raftq.queues.views.trackers.observer import QueueObserver, guarded
from raftq.replication.state_machine import Meta
from raftq.requests import UNFIT_KEY, UnfitWait

#: Maximum number of indexed jobs on a node, and of their classes in one queue.
JOBS_MAX: Final = 100_000
CLASSES_MAX: Final = 256
#: One step of the scan after a restart reads this many records, or about this many bytes.
SCAN_RECORDS_MAX: Final = 200
SCAN_BYTES_MAX: Final = 1 << 20

_UNFIT_KEY: Final = UNFIT_KEY.encode()


class JobClass(NamedTuple):
    """Jobs of one queue or partition that are offered to the same releases."""

    queue_number: int
    kind_hash: int
    refused_by: tuple[str, ...]


class _Progress(msgspec.Struct):
    wait: UnfitWait = msgspec.field(name=UNFIT_KEY)


def decode_wait(progress: bytes) -> UnfitWait | None:
    """Return the wait in the progress of a job, which may be any JSON text."""
    if _UNFIT_KEY in progress:
        with suppress(msgspec.DecodeError, UnicodeError, RecursionError):
            return msgspec.json.decode(progress, type=_Progress).wait
    return None


class WaitingJobs:
    """The indexed jobs of one queue, with all its partitions. Classes and jobs are in the order of their next offer."""

    def __init__(self) -> None:
        self.classes: OrderedDict[JobClass, OrderedDict[MessagePosition, None]] = OrderedDict()
        self.class_of: dict[MessagePosition, JobClass] = {}


class UnfitWaits(QueueObserver[WaitingJobs]):
    def __init__(self, state: State) -> None:
        super().__init__(state, WaitingJobs)
        self._results = state.component(Results)
        self._job_count = 0
        #: Queue number -> the key from which the progress of its jobs is still unread.
        self.unread = {number: keys.queue_prefix(JOB, number) for number in self._results.queues}
        #: Called with the key of a queue or partition that has a new entry, possibly in the middle of a command.
        self.listener: Callable[[str], None] | None = None

    @override
    def applies_to(self, queue: QueueRecord) -> bool:
        return bool(self.by_key) and self._state.whole_queue_key(queue.key) in self.by_key

    @override
    def on_attempt_end(
        self,
        meta: Meta,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        if outcome == "released" and queue.number in self._results.queues:
            self._on_release(queue, ranges)

    @guarded
    def _on_release(self, queue: QueueRecord, ranges: list[MessageRange]) -> None:
        jobs = (job for message_range in ranges for _, job in self._results._jobs(queue.number, message_range))
        if any(_UNFIT_KEY in job.progress for job in jobs):
            self._follow(queue)

    def _follow(self, queue: QueueRecord) -> WaitingJobs:
        """Return the queue's part of the index, and make sure that `on_delay_change` is called for the queue."""
        jobs = self._record_of(queue.key)
        by_queue = self._state.hooks.by_queue
        if self not in by_queue[queue.number]:
            del by_queue[queue.number]
        return jobs

    @override
    @guarded
    def on_delay_change(self, queue: QueueRecord, message_range: MessageRange, change: int) -> None:
        if not message_range.deliveries:
            return

        for number, job in self._results._jobs(queue.number, message_range):
            position = queue.number, message_range.priority, number
            if change < 0:
                self.remove(queue, position)
                continue
            wait = decode_wait(job.progress)
            if wait is not None and wait.last_delivery == message_range.deliveries:
                self._add(queue, position, wait)

    def _add(self, queue: QueueRecord, position: MessagePosition, wait: UnfitWait) -> None:
        self.remove(queue, position)
        jobs = self._follow(queue)
        job_class = JobClass(queue.number, hash(wait.kind), wait.refused_by)
        has_room_for_class = job_class in jobs.classes or len(jobs.classes) < CLASSES_MAX
        if self._job_count >= JOBS_MAX or not has_room_for_class:
            return

        jobs.class_of[position] = job_class
        jobs.classes.setdefault(job_class, OrderedDict())[position] = None
        self._job_count += 1
        if self.listener is not None:
            self.listener(queue.key)

    def remove(self, queue: QueueRecord, position: MessagePosition) -> None:
        jobs = self.by_key.get(self._state.whole_queue_key(queue.key))
        if jobs is None or (job_class := jobs.class_of.pop(position, None)) is None:
            return

        self._job_count -= 1
        del jobs.classes[job_class][position]
        if not jobs.classes[job_class]:
            del jobs.classes[job_class]

    def jobs_of(self, queue: QueueRecord) -> WaitingJobs | None:
        """Return the jobs of the queue and its sibling partitions. Without any, stop following the queue."""
        key = self._state.whole_queue_key(queue.key)
        jobs = self.by_key.get(key)
        if jobs is not None and not jobs.class_of:
            self._forget(key)
            return None
        return jobs

    @override
    def _forget(self, key: str) -> None:
        if (jobs := self.by_key.pop(key, None)) is None:
            return

        self._job_count -= len(jobs.class_of)
        by_queue = self._state.hooks.by_queue
        for number in [number for number, features in by_queue.items() if self in features]:
            del by_queue[number]

    @override
    @guarded
    def before_clear(self, queue: QueueRecord) -> None:
        self._forget(self._state.whole_queue_key(queue.key))

    @override
    def after_cleanup(self, queue_number: int) -> None:
        self.unread.pop(queue_number, None)

    @guarded
    def scan(self, queue: QueueRecord) -> None:
        """Index the next of the jobs that were delayed before this node started."""
        low = self.unread.pop(queue.number, None)
        if low is None or not queue.delayed:
            return

        size = 0
        high = keys.queue_prefix(JOB, queue.number + 1)
        for count, (key, value) in enumerate(self._state.txn.scan(low, high)):
            if count >= SCAN_RECORDS_MAX or size >= SCAN_BYTES_MAX:
                self.unread[queue.number] = key
                return
            size += len(value)
            if (wait := decode_wait(decode_job(value).progress)) is not None:
                self._add(queue, (queue.number, *keys.position_of(key)), wait)
