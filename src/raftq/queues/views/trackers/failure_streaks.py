"""Records in memory which queues and workers have had only failures since their last ack, for `raftq why`.

Every node applies every command, so each node sees all jobs, whichever node and protocol their workers use, and a new
leader knows what the old one knew. A node that restarts or loads a snapshot starts again with no streaks.

Invariants: the tracker only reads the tables, and no command depends on it. A queue has a record only while it has a
streak, so the acks of healthy queues never reach the tracker. The tracker runs while commands are applied, where an
exception would stop every node. So each of its entry points catches `OBSERVER_BUGS`.
"""

from collections import OrderedDict
from collections.abc import Mapping
from typing import Final, override

import msgspec
import structlog

from raftq.queues import keys, records
from raftq.queues.command_base import QueueCommand
from raftq.queues.features.transactions import Transact
from raftq.queues.hooks import AttemptOutcome, Feature
from raftq.queues.invariants import OBSERVER_BUGS
from raftq.queues.leases import Ack, ReleaseLater
from raftq.queues.reads import Reads
from raftq.queues.records import MessageRange, QueueRecord, WorkerLeaseRecord
from raftq.queues.state import State
from raftq.queues.views.diagnostics import diagnose
from raftq.replication.state_machine import Meta

_log = structlog.get_logger("raftq.causes")

#: Maximum number of streaks of queues and workers together, at up to 3 KB each. The queues that failed least recently
#: are evicted.
STREAKS_MAX: Final = 10_000
#: Maximum number of workers with a streak in one queue.
WORKERS_MAX: Final = 200
#: Maximum number of messages, and of expired leases, that a streak stores.
_SAMPLES_MAX: Final = 16
#: A streak is reported only if its jobs have kept failing for this long.
SPAN_MS_MIN: Final = 10_000
#: A queue's streak is discarded after this long without a failure.
QUEUE_IDLE_MS: Final = 3_600_000
#: While other workers ack, a worker's streak is discarded after this long without a failure.
WORKER_IDLE_MS: Final = 300_000
#: The tracker does not know the failures from before its start. So within this time after the start, a new streak (a
#: run of failed jobs) is marked as partial if its first job was a release or a redelivery.
_WARM_UP_MS: Final = 600_000
_REASON_CHARACTERS_MAX: Final = 200
_LEASES_CACHED_MAX: Final = 1_000
#: Maximum number of partitions that are searched for a failure reason.
_PARTITIONS_MAX: Final = 8


class Streak(msgspec.Struct):
    """Consecutive jobs that failed or were released with a delay. Times are wall time."""

    since_ms: int
    last_ms: int
    #: True if the streak may have begun before this node started.
    is_partial: bool
    #: The queue's counts of acked and of failed jobs (`QueueStreaks.acked` and `.failed_between_acks`) when this run of
    #: failures began.
    acked_before: int
    failed_before: int
    #: Number of the queue's jobs that were acked between the streak's first and last job.
    acked_meanwhile: int = 0
    #: Time from the streak's first failure to the start of its latest job. It stays 0 if one worker loses many leases
    #: at once, as in a crash.
    span_ms: int = 0
    longest_gap_ms: int = 0
    #: Number of jobs, and how many of them were released with a delay or lost their lease.
    jobs: int = 0
    released: int = 0
    expired: int = 0
    #: Reason of the latest failure that had one.
    reason: str = ""
    #: A sample of the messages that had no failure before this run of failed jobs: (queue number, sequence number) ->
    #: True if the message has failed since, False if it was only released without a reason.
    new_messages: dict[tuple[int, int], bool] = {}
    #: Ids of the first leases that expired. An ack for one of them shows that its worker is only slow.
    expired_leases: list[int] = []

    def add(self, queue_number: int, ranges: list[MessageRange], outcome: AttemptOutcome, reason: str) -> None:
        has_failed = outcome != "released" or bool(reason)
        for message_range in ranges:
            count = message_range.count
            self.jobs += count
            self.released += count if outcome == "released" else 0
            self.expired += count if outcome == "expired" else 0
            if message_range.failures:
                continue
            # Released messages may fill only half of the sample, to leave room for messages that really fail.
            limit = _SAMPLES_MAX if has_failed else _SAMPLES_MAX // 2
            for number in range(message_range.first, message_range.first + min(count, limit)):
                if (queue_number, number) in self.new_messages or len(self.new_messages) < limit:
                    self.new_messages[queue_number, number] = has_failed or self.new_messages.get(
                        (queue_number, number), False
                    )


class QueueStreaks(msgspec.Struct):
    """The streaks of one queue. A partitioned queue has one record for all its partitions."""

    key: str
    #: Numbers of the queue or its partitions.
    numbers: list[int]
    #: The jobs of all workers since the queue's last ack. None if the last job was acked.
    streak: Streak | None = None
    #: Worker name -> its jobs since its last ack. The worker that failed most recently is last.
    workers: dict[str, Streak] = {}
    #: Two counts since this record was created: the acked jobs, and the failed jobs whose worker later acked a job.
    acked: int = 0
    failed_between_acks: int = 0


class FailureStreaks(Feature):
    """Tracks the runs of consecutive failed jobs (streaks) of each queue and worker.

    It is not listed in `machine.FEATURES`. Instead, `QueueMachine` subscribes it to the hooks that run for every queue.
    """

    def __init__(self, state: State) -> None:
        self._state = state
        self._started_ms = state.cluster.wall_ms
        #: Queue key -> its streaks. The queue that failed most recently is last.
        self.by_key: OrderedDict[str, QueueStreaks] = OrderedDict()
        #: The same records, by the number of each queue or partition.
        self.by_number: dict[int, QueueStreaks] = {}
        #: Number of records and of workers' streaks, for `STREAKS_MAX`.
        self._size = 0
        #: (log index, position in the entry) of the latest command that released messages with a delay.
        self._delaying_command = (0, 0)
        #: Lease id -> (worker, start time), so that a lease whose messages are settled one by one is decoded once.
        self._leases: dict[int, tuple[str, int]] = {}
        self._has_logged_bug = False

    def _on_bug(self, error: Exception) -> None:
        """Discard all streaks, which may be inconsistent now, and start again as after a restart."""
        if not self._has_logged_bug:
            self._has_logged_bug = True
            _log.error("failure streaks were reset after an internal error: please report it", exc_info=error)
        self.by_key = OrderedDict()
        self.by_number = {}
        self._leases = {}
        self._size = 0
        self._started_ms = self._state.cluster.wall_ms

    def before_command(self, meta: Meta, command: QueueCommand) -> None:
        """Called before delayed releases, transactions, and acks in the queues of `by_number` are applied."""
        try:
            for operation in command.operations if isinstance(command, Transact) else (command,):
                if isinstance(operation, ReleaseLater):
                    self._delaying_command = meta.index, meta.position
                elif isinstance(operation, Ack) and operation.queue_number in self.by_number:
                    self._before_ack(meta, self.by_number[operation.queue_number], operation)
        except OBSERVER_BUGS as error:
            self._on_bug(error)

    def erase_texts(self, key: str) -> None:
        if (queue := self.by_key.get(key)) is not None:
            for streak in filter(None, [queue.streak, *queue.workers.values()]):
                streak.reason = ""

    def _before_ack(self, meta: Meta, queue: QueueStreaks, ack: Ack) -> None:
        """End the runs of failed jobs of the queue and of the acking worker.

        An ack counts even if its lease has expired, because it still shows that the job succeeded.
        """
        name = self._state.partitioned.get(queue.key)
        if ack.queue != queue.key and (name is None or ack.queue not in name.queues):
            return  # the receipts were sent to another queue, to which the client's permission may be limited
        ends_outage = queue.streak is not None and queue.streak.span_ms >= SPAN_MS_MIN
        queue.streak = None
        for receipts in ack.leases:
            lease_id = receipts.lease_id
            if not 0 < lease_id <= self._state.cluster.last_lease:
                continue
            queue.acked += len(receipts.slots)
            worker, _ = self._worker_of(ack.queue_number, lease_id)
            if not worker:
                worker = next((key for key, item in queue.workers.items() if lease_id in item.expired_leases), "")
            if worker in queue.workers and ends_outage:
                # The whole queue was failing and has recovered, so forget the failures of the other workers too.
                self._remove(queue)
                return
            if worker in queue.workers:
                queue.failed_between_acks += self._remove_worker(queue, worker).jobs
        while queue.workers and meta.wall_ms - next(iter(queue.workers.values())).last_ms >= WORKER_IDLE_MS:
            self._remove_worker(queue, next(iter(queue.workers)))
        if not queue.workers:
            self._remove(queue)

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
        # A release without a delay says nothing about the job: workers release prefetched messages, and when they stop.
        if not ranges or (outcome == "released" and self._delaying_command != (meta.index, meta.position)):
            return
        try:
            self._add_jobs(meta.wall_ms, queue, ranges, lease_id, outcome, reason)
        except OBSERVER_BUGS as error:
            self._on_bug(error)

    def _add_jobs(
        self,
        now_ms: int,
        queue: QueueRecord,
        ranges: list[MessageRange],
        lease_id: int,
        outcome: AttemptOutcome,
        reason: str,
    ) -> None:
        record = self._record_of(queue, now_ms)
        worker, began_ms = self._worker_of(queue.number, lease_id)
        is_partial = (outcome == "released" or ranges[0].deliveries > 1) and now_ms - self._started_ms < _WARM_UP_MS
        start = now_ms, now_ms, is_partial, record.acked, record.failed_between_acks
        record.streak = record.streak or Streak(*start)
        streaks = [record.streak]
        if worker:
            record.workers[worker] = self._remove_worker(record, worker) if worker in record.workers else Streak(*start)
            self._size += 1
            streaks.append(record.workers[worker])
        for streak in streaks:
            streak.add(queue.number, ranges, outcome, reason)
            streak.longest_gap_ms = max(streak.longest_gap_ms, now_ms - streak.last_ms)
            streak.last_ms = now_ms
            streak.span_ms = max(streak.span_ms, (began_ms or now_ms) - streak.since_ms)
            streak.acked_meanwhile = record.acked - streak.acked_before
            streak.reason = reason[:_REASON_CHARACTERS_MAX] or streak.reason
            if outcome == "expired" and len(streak.expired_leases) < _SAMPLES_MAX:
                streak.expired_leases.append(lease_id)
        if len(record.workers) > WORKERS_MAX:
            self._remove_worker(record, next(iter(record.workers)))
        while self._size > STREAKS_MAX:
            self._remove(next(iter(self.by_key.values())))

    @override
    def before_clear(self, queue: QueueRecord) -> None:
        try:
            if queue.number in self.by_number:
                self._remove(self.by_number[queue.number])
        except OBSERVER_BUGS as error:
            self._on_bug(error)

    def _record_of(self, queue: QueueRecord, now_ms: int) -> QueueStreaks:
        """Return the record to which a failure in this queue is added, and create it if necessary."""
        record = self.by_number.get(queue.number)
        if record is not None and (record.streak is None or now_ms - record.streak.last_ms < QUEUE_IDLE_MS):
            self.by_key.move_to_end(record.key)
            return record
        key = queue.key
        numbers = [queue.number]
        name = self._state.partitioned.get(parent := key.rpartition(".")[0])
        if name is not None and key in name.queues:
            key = parent
            numbers = [item.number for item in map(self._state.queues.peek, name.queues) if item]
        for outdated in (key, *(name.queues if name is not None and key == parent else ())):
            if outdated in self.by_key:
                self._remove(self.by_key[outdated])
        record = self.by_key[key] = QueueStreaks(key, numbers)
        self.by_number.update(dict.fromkeys(numbers, record))
        self._size += 1
        return record

    def _remove(self, queue: QueueStreaks) -> None:
        del self.by_key[queue.key]
        for number in queue.numbers:
            self.by_number.pop(number, None)
        self._size -= 1 + len(queue.workers)

    def _remove_worker(self, queue: QueueStreaks, worker: str) -> Streak:
        self._size -= 1
        return queue.workers.pop(worker)

    def _worker_of(self, queue_number: int, lease_id: int) -> tuple[str, int]:
        """Return the worker and the start time of a lease, or "" and 0 if they are not known."""
        if lease_id not in self._leases:
            value = self._state.txn.get(keys.lease(queue_number, lease_id))
            lease = None if value is None else records.decode_lease(value)
            if not isinstance(lease, WorkerLeaseRecord):
                return "", 0
            if len(self._leases) >= _LEASES_CACHED_MAX:
                self._leases.clear()
            self._leases[lease_id] = lease.worker, lease.since_ms
        return self._leases[lease_id]


class FailureReads(Reads):
    """The queries with which `raftq why` finds queues and workers whose jobs keep failing."""

    __slots__ = ()

    def __init__(self, view: Reads) -> None:
        super().__init__(view._state)

    def failure_streaks(self) -> Mapping[str, QueueStreaks]:
        """Return queue key -> streaks, for each queue that has a worker whose last job failed."""
        return self._state.component(FailureStreaks).by_key

    def waiting_count(self, key: str) -> int:
        """Return the number of ready and delayed messages of a queue, or of all its partitions."""
        return sum(queue.ready + queue.delayed for queue in self._queue_records(key))

    def failure_reason(self, key: str) -> str:
        """Return the nack reason of one message of a queue or its partitions, or "" if a small sample has none."""
        queues = [queue for queue in self._queue_records(key) if queue.nacked][:_PARTITIONS_MAX]
        messages = (diagnose(self._state, queue, None, None, 1).failing for queue in queues)
        return next((message.reason for message in messages if message is not None and message.reason), "")
