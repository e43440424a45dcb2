"""An in-memory simulation of the cluster for `Recorder.work`: delays, dead letters, chains and batches.

This module never calls handlers. The rules for `when` are the same as in the state machine
(`queues/features/batches/`), and a test compares them with a real node.
"""

import math
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Literal, get_args

from msgspec import structs

from raftq.client.consuming.delivery import lease_of
from raftq.client.models import Attribute, DeadLetter, FailedPart
from raftq.requests import DROPPED_RESULT_REASON, FAILURE_ATTRIBUTE, When
from raftq.testing.message_index import MessageIndex
from raftq.testing.recorded_message import RecordedLease, RecordedMessage
from raftq.testing.simulated_names import SimulatedNames
from raftq.testing.simulated_namespaces import Key, SimulatedNamespaces
from raftq.testing.simulated_pauses import SimulatedPauses
from raftq.testing.simulated_topics import SimulatedTopics
from raftq.testing.unsimulated import Unsimulated
from raftq.worker.declaring.declared_queue import missing_settings

JobOutcome = Literal["acked", "cancelled", "lost"]

#: The default of a batch's `open_seconds`.
_OPEN_SECONDS = 3600


@dataclass(eq=False)
class Job:
    """The simulated state of a recorded message, or of a follow-up message that has not been sent yet."""

    message: RecordedMessage
    then: list[Job]
    #: Simulated time at which the message becomes ready. While the message waits, only `_move_due_time` changes it.
    due_seconds: float = 0.0
    #: Simulated time at which the message was stored in its queue.
    stored_seconds: float = 0.0
    #: The length of the first delay, once the job has been rescheduled in its present queue.
    rescheduled_delay_seconds: float | None = None
    #: For a follow-up message: the attributes that the cluster adds, and the results of the batch that it follows.
    attributes: dict[str, Attribute] = field(default_factory=dict)
    batch_results: list[Any] | None = None
    deliveries: int = 0
    failures: int = 0
    #: How many deliveries in a row have left the job to another release.
    unfit_releases: int = 0
    nack_reason: str | None = None
    progress: Any = None
    dead_letter: DeadLetter | None = None
    #: The attribute for the job's error callbacks, once the job has failed.
    failure: dict[str, Attribute] = field(default_factory=dict)
    #: The job's outcome, as its follow-up messages and its batch see it: "acked" for success, "cancelled", and "lost"
    #: for any other end. None while they are still waiting for the job.
    outcome: JobOutcome | None = None
    result: Any = None
    #: True if the message was cancelled while it was leased. It is removed when the lease ends without an ack.
    is_cancelled: bool = False
    #: The value of the signal that has ended the message's wait.
    signal: Any = None
    #: The previous step of the job's chain.
    previous: Job | None = field(default=None, repr=False)
    #: The follow-up jobs that the job's end has sent.
    sent: list[Job] = field(default_factory=list)
    #: True if the job was acked, and a cancellation has stopped its chain all the same.
    has_cancelled_step: bool = False

    @property
    def awaited_dead_letter(self) -> Job | None:
        """The dead letter for which a batch with this part waits: the job itself, or an earlier step of its chain."""
        if self.outcome is not None:
            return None
        return self if self.dead_letter else self.previous and self.previous.awaited_dead_letter

    @property
    def has_failure_message(self) -> bool:
        return _has_error_callback(self.then)


@dataclass
class SimulatedBatch:
    #: The batch's follow-up jobs. None until the batch is created.
    then: list[Job] | None = None
    counts_dead: bool = False
    #: Whether the first failed part cancels the batch.
    fails_fast: bool = False
    #: The failure that has cancelled the batch, and the attribute that tells the error callbacks about it.
    failed_part: FailedPart | None = None
    failure: dict[str, Attribute] = field(default_factory=dict)
    keeps_results: bool = True
    is_closed: bool = False
    is_cancelled: bool = False
    #: The simulated time at which the batch fails unless it is closed.
    fails_seconds: float = math.inf
    has_failed: bool = False
    created_at_ms: int = 0
    ended_at_ms: int | None = None
    parts: list[Job] = field(default_factory=list)

    @property
    def is_complete(self) -> bool:
        if self.has_failed:
            has_waited = all(part.outcome or part.awaited_dead_letter for part in self.parts)
            return has_waited or self.ended_at_ms is not None or not _has_error_callback(self.then or ())
        return self.is_closed and all(part.outcome for part in self.parts)


class SimulatedCluster:
    """The simulated queues and batches. Methods that enqueue messages return them, and the caller records them."""

    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        self.now_seconds = 0.0
        self._start_seconds = time.time()
        self.names = SimulatedNamespaces()
        #: The jobs that a handler is running.
        self.leases: dict[Job, RecordedLease] = {}
        #: Settings of the queues that the program has defined.
        self.settings: dict[Key, dict[str, Any]] = {}
        #: The queues that a message, a subscription, a worker or another queue's definition has created.
        self.created_queues: set[Key] = set()
        #: The queues to which a worker has given `result_seconds`.
        self.result_queues: set[Key] = set()
        self.topics = SimulatedTopics(new_id)
        self.index = MessageIndex(self.topics, self._due_seconds_of)
        self.external_ids = SimulatedNames(self)
        self.unsimulated = Unsimulated()
        #: The number of `SimulatedWorker`s that are running jobs.
        self.running_workers = 0
        #: (queue, group key) -> id of the message of this group that was leased last.
        self._last_leased: dict[tuple[Key, str | None], str] = {}
        self.pauses = SimulatedPauses(self.settings)
        #: (queue, name) -> (simulated time at which the signal expires, its value).
        self._signals: dict[tuple[Key, str | None], tuple[float, Any]] = {}
        #: Jobs by message id. A dead letter gets a new id, but remains the same job.
        self._jobs: dict[str, Job] = {}
        #: Message id -> final state of each completed message, in the API's format.
        self._final_states: dict[str, dict[str, Any]] = {}
        #: Message id -> whether the transaction that has put the message into the outbox was rolled back.
        self.rollback_checks: dict[str, Callable[[], bool]] = {}
        #: The batches that a failure has just cancelled. They still have their parts.
        self._failed_fast: list[SimulatedBatch] = []
        self._batches: dict[Key, SimulatedBatch] = defaultdict(lambda: SimulatedBatch(created_at_ms=self.wall_ms()))

    def wall_ms(self, seconds: float | None = None) -> int:
        """Convert a simulated time, by default the current one, to milliseconds since the Unix epoch."""
        return round((self._start_seconds + (self.now_seconds if seconds is None else seconds)) * 1000)

    def define_queue(self, queue: Key, settings: Mapping[str, Any], *, if_missing: bool) -> Mapping[str, Any]:
        if if_missing and (queue in self.settings or queue in self.created_queues):
            return self.settings.get(queue, {})
        if settings.get("paused") is False:
            self.pauses.replace(queue, None, 0.0)
        settings = _with_strict_order(settings, self.settings.get(queue, {}))
        had_limit = bool(self.settings.get(queue, {}).get("max_leased_per_group"))
        has_limit = bool(settings.get("max_leased_per_group"))
        if had_limit and not has_limit and self._has_messages(queue):
            detail = "max_leased_per_group can be removed only while the queue is empty"
            self.unsimulated.refuse(f"the settings of {queue.name}", detail)
        if has_limit and not had_limit and any(self.names.queue_of(job.message) == queue for job in self.leases):
            detail = "max_leased_per_group can be added only while no message is leased"
            self.unsimulated.refuse(f"the settings of {queue.name}", detail)
        self.settings[queue] = dict(settings)
        if dead_letter_queue := settings.get("dead_letter_queue"):
            self.created_queues.add(self.names.key(queue.namespace, dead_letter_queue))
        self.unsimulated.check_settings(queue.name, settings)
        return settings

    def change_queue(self, queue: Key, changes: Mapping[str, Any]) -> Mapping[str, Any]:
        """None restores a default."""
        settings = {**self.settings.get(queue, {})}
        if not settings.get("paused"):
            settings.pop("paused", None)  # only this change may resume the queue
        settings.update(changes)
        if "strict_order" in changes:
            settings["strict_order"] = bool(changes["strict_order"])
        settings = {name: value for name, value in settings.items() if value is not None}
        return self.define_queue(queue, settings, if_missing=False)

    def declare_settings(self, queue: Key, declared: Mapping[str, Any]) -> None:
        """Give the queue the settings that a worker's code declares. A value that the test has set wins."""
        settings = self.settings.get(queue, {})
        missing = {name: declared[name] for name in missing_settings(declared, settings)}
        if "rate_limit" in missing:
            missing["rate_seconds"] = declared["rate_seconds"]
        if missing:
            self.change_queue(queue, missing)

    def _has_messages(self, queue: Key) -> bool:
        messages = (job.message for job in self._jobs.values() if job.message.id not in self._final_states)
        return queue in map(self.names.queue_of, messages)

    def settings_of(self, message: RecordedMessage) -> Mapping[str, Any]:
        return self.settings.get(self.names.queue_of(message), {})

    def group_of(self, message: RecordedMessage) -> tuple[Key, str | None]:
        return self.names.queue_of(message), message.group

    def batch_of(self, message: RecordedMessage) -> SimulatedBatch | None:
        if message.batch is None:
            return None
        return self.find_batch(self.names.key(message.namespace, message.batch))

    def group_limit(self, message: RecordedMessage) -> float:
        """Return how many messages of the message's group can be leased at once."""
        limit = self.settings_of(message).get("max_leased_per_group")
        return limit if limit and message.group is not None else math.inf

    def leasable_seconds(self, job: Job) -> float:
        """Return when the job's delay, its pauses, and the delay of a retry in its ordered group have all ended."""
        message = job.message
        head = self._started_head(message)
        retry_seconds = 0.0 if head is None else head.due_seconds
        return max(job.due_seconds, self.pauses.until_seconds(*self.group_of(message)), retry_seconds)

    def is_behind_retry(self, job: Job) -> bool:
        """Return whether the job's ordered group waits for a job that has failed."""
        head = self._started_head(job.message)
        return head is not None and head.failures > 0

    def _started_head(self, message: RecordedMessage) -> Job | None:
        """Return the job of the message's ordered group that has been leased, and has not ended."""
        last = self._last_leased.get(self.group_of(message)) if self.group_limit(message) == 1 else None
        return None if last is None or last in self._final_states else self._jobs[last]

    def lease(self, job: Job, lease: RecordedLease) -> None:
        job.deliveries += 1
        self.leases[job] = lease
        self._last_leased[self.group_of(job.message)] = job.message.id
        self.unsimulated.check_message(job.message)

    def _delay_seconds(self, job: Job) -> float:
        if job.rescheduled_delay_seconds is not None:
            return job.rescheduled_delay_seconds
        if job.message.delay_seconds is None and job.dead_letter is None:
            return self.settings_of(job.message).get("delay_seconds") or 0.0
        return job.message.delay_seconds or 0.0

    def expires_at_ms(self, job: Job) -> int | None:
        """Return when a node would expire the message. The simulation itself expires nothing."""
        message = job.message
        times = []
        if message.expires_seconds is not None and job.dead_letter is None:
            times.append(message.expires_seconds)
        if retention_seconds := self.settings_of(message).get("retention_seconds"):
            times.append(self._delay_seconds(job) + retention_seconds)
        return self.wall_ms(job.stored_seconds + min(times)) if times else None

    def reschedule(self, job: Job, delay_seconds: float) -> bool:
        """Give a delayed job a new delay. Return False instead if a node would expire the job by then."""
        due_seconds = self.now_seconds + delay_seconds
        first_delay_seconds = self._delay_seconds(job) if job.deliveries else due_seconds - job.stored_seconds
        expires_at_ms = self.expires_at_ms(replace(job, rescheduled_delay_seconds=first_delay_seconds))
        if expires_at_ms is not None and expires_at_ms <= self.wall_ms(due_seconds):
            return False

        self._move_due_time(job, due_seconds)
        job.rescheduled_delay_seconds = first_delay_seconds
        return True

    def _move_due_time(self, job: Job, due_seconds: float) -> None:
        job.due_seconds = due_seconds
        self.index.on_new_due_time(job.message.id)

    def _due_seconds_of(self, message: RecordedMessage) -> float | None:
        job = self.pending(message)
        return None if job is None else job.due_seconds

    def pending(self, message: RecordedMessage) -> Job | None:
        """Return the job of a message, or None if the message has completed.

        The first call for a message creates its job, and starts its delay in simulated time.
        """
        if message.id in self._final_states:
            return None
        if message.id not in self._jobs:
            self._store(self._new_job(message))
        return self._jobs[message.id]

    def is_rolled_back(self, job: Job) -> bool:
        check = self.rollback_checks.get(job.message.id)
        return check is not None and not job.deliveries and check()

    def status(self, message_id: str) -> dict[str, Any]:
        """Return the state or the outcome of a message, in the API's format."""
        if message_id in self._final_states:
            final = self._final_states[message_id]
            is_cancelled = final.get("reason") == "cancelled" or self._jobs[message_id].is_cancelled
            return {"id": message_id, "cancelled": is_cancelled, **final}
        job = self._jobs[message_id]
        message = job.message
        lease = self.leases.get(job)
        is_delayed = job.due_seconds > self.now_seconds
        waiting_state = "delayed" if is_delayed else "ready"
        return {
            **{name: getattr(message, name) for name in ("id", "body", "group", "priority", "batch")},
            **{name: getattr(job, name) for name in ("deliveries", "failures", "nack_reason", "dead_letter")},
            "attributes": message.attributes | job.attributes,
            "wait_for": message.wait_for,
            "waiting": self._is_waiting(job),
            "signal": job.signal,
            "state": waiting_state if lease is None else "leased",
            "progress": job.progress if lease is None else lease.progress,
            "cancelled": job.is_cancelled,
            "enqueued_at_ms": self.wall_ms(job.stored_seconds),
            "due_ms": self.wall_ms(job.due_seconds) if is_delayed else None,
            "expires_at_ms": self.expires_at_ms(job),
        }

    def job(self, message_id: str) -> Job:
        """Return the job of a message that `pending` has seen, even if it has completed or become a dead letter."""
        return self._jobs[message_id]

    def signal(self, queue: Key, name: str, value: Any, keep_seconds: float) -> str:
        """Store a signal, wake the jobs that wait for it, and return the outcome."""
        if self._signals.get((queue, name), (0.0, None))[0] > self.now_seconds:
            return "duplicate"
        self._signals[queue, name] = self.now_seconds + keep_seconds, value
        self.created_queues.add(queue)
        waiting = [job for job in self._jobs.values() if self._is_waiting(job)]
        for job in waiting:
            self._wake_if_signalled(job)
        return "stored" if all(map(self._is_waiting, waiting)) else "delivered"

    def signal_of(self, message: RecordedMessage) -> Any:
        """Return the value that the message has got, or that a follow-up message would get now. Otherwise None."""
        if message.id in self._jobs:
            return self._jobs[message.id].signal
        expires_seconds, value = self._signals.get((self.names.queue_of(message), message.wait_for), (0.0, None))
        return value if expires_seconds > self.now_seconds else None

    def _is_waiting(self, job: Job) -> bool:
        is_new = not job.deliveries and job.dead_letter is None and job.message.id not in self._final_states
        return job.message.wait_for is not None and is_new and job.due_seconds > self.now_seconds

    def _wake_if_signalled(self, job: Job) -> None:
        queue = self.names.queue_of(job.message)
        expires_seconds, value = self._signals.get((queue, job.message.wait_for), (0.0, None))
        if expires_seconds > self.now_seconds and job.dead_letter is None:
            job.signal = value
            self._move_due_time(job, self.now_seconds)

    def find_batch(self, key: Key) -> SimulatedBatch | None:
        return self._batches.get(key)

    def cancel(self, job: Job) -> list[RecordedMessage]:
        """Remove a waiting message or a dead letter. A leased message is only marked, and its handler may still ack."""
        if job in self.leases:
            job.is_cancelled = True
            if (delivery := self.leases[job].delivery) is not None:
                lease_of(delivery).on_cancelled(self.now_seconds)
            return []
        if job.message.id not in self._final_states:
            self.mark_dead(job, "cancelled")
            if job.dead_letter is not None:  # the id from before the move reports the cancellation too
                self._final_states[job.dead_letter.id]["reason"] = "cancelled"
        return self._complete(job, "cancelled")

    def store_messages(self, messages: list[RecordedMessage]) -> None:
        """Create the jobs of the recorded messages that have none yet."""
        self.index.update(messages)
        for message in self.index.take_new():
            self.pending(message)

    def end_leases(self, messages: list[RecordedMessage]) -> list[RecordedMessage]:
        """End all leases, and remove the messages that were cancelled during their lease and not acked.

        Also remove the parts of the batches that a failure has cancelled. `messages` are all recorded messages.
        """
        jobs = self.leases
        self.leases = {}
        sent = [message for job in jobs if job.is_cancelled for message in self.cancel(job)]

        if self._failed_fast:
            self.store_messages(messages)  # the call may have added parts
        return sent + self._cancel_parts_after_failures()

    def _cancel_parts_after_failures(self) -> list[RecordedMessage]:
        sent = []
        while self._failed_fast:
            sent += self._cancel_parts(self._failed_fast.pop())
        return sent

    def needs_result(self, job: Job) -> bool:
        batch = self.batch_of(job.message)
        is_kept = batch is not None and batch.keeps_results
        return job.dead_letter is None and (is_kept or any(follower.message.takes_result for follower in job.then))

    def part_passes_result(self, job: Job) -> bool:
        steps = (follower.message for follower in job.then)
        has_reader = any(step.takes_result and step.when != "failed" for step in steps)
        return has_reader and job.dead_letter is None and self.batch_of(job.message) is not None

    def create_batch(self, key: Key, then: Sequence[RecordedMessage], fields: Mapping[str, Any]) -> None:
        """Create the batch, unless it exists. `fields` is the body of the request."""
        batch = self._batches[key]
        if batch.then is None:
            batch.then = [self._new_job(message) for message in then]
            batch.counts_dead = fields.get("dead") in ("count", "cancel")
            batch.fails_fast = fields.get("dead") == "cancel"
            batch.keeps_results = fields.get("result_seconds") != 0
            batch.fails_seconds = self.now_seconds + (fields.get("open_seconds") or _OPEN_SECONDS)

    def next_batch_failure_seconds(self) -> float:
        return min((batch.fails_seconds for batch in self._batches.values() if not batch.is_closed), default=math.inf)

    def extend_open_batches(self, seconds: float) -> None:
        for batch in self._batches.values():
            if not batch.is_closed:
                batch.fails_seconds += seconds

    def advance_to(self, seconds: float) -> None:
        """Set the simulated time, and fail the batches that were not closed by then."""
        self.now_seconds = seconds
        for batch in self._batches.values():
            if not batch.is_closed and batch.fails_seconds <= seconds:
                batch.is_closed = batch.has_failed = True

    def close_batch(self, key: Key) -> None:
        self._batches[key].is_closed = True

    def cancel_batch(self, key: Key) -> list[RecordedMessage]:
        """Close the batch, rule out its success, and cancel its parts. A batch that is done stays as it is."""
        batch = self._batches[key]
        if batch.ended_at_ms is not None and not batch.has_failed:
            return []

        batch.is_closed = batch.is_cancelled = True
        return self._cancel_parts(batch)

    def _cancel_parts(self, batch: SimulatedBatch) -> list[RecordedMessage]:
        sent = []
        for job in batch.parts:
            if job.outcome is None and self._jobs.get(job.message.id) is job:
                sent += self.cancel(job)
        return sent

    def is_batch_cancelled(self, message: RecordedMessage) -> bool:
        batch = self.batch_of(message)
        return batch is not None and batch.is_cancelled

    def ack(self, job: Job, result: Any, *, is_dropped: bool = False) -> list[RecordedMessage]:
        self._final_states[job.message.id] = {"state": "acked", "result": result, **self._last_run(job)}
        if is_dropped:
            self._final_states[job.message.id]["reason"] = DROPPED_RESULT_REASON
        if job.dead_letter is not None:
            return self._complete(job, "lost")
        job.result = result
        return self._complete(job, "acked")

    def mark_dead(self, job: Job, reason: str) -> None:
        """Record the message's final state as dead, without triggering its follow-up messages or
        completing its batch.
        """
        if reason != "cancelled" and not job.is_cancelled:
            self.pauses.on_failure(*self.group_of(job.message), job.message.id)

        why = f"{reason}: {job.nack_reason}" if reason == "max_failures" and job.nack_reason else reason
        job.failure = {FAILURE_ATTRIBUTE: f"{job.message.queue} {job.message.id} {why}"}
        self._final_states[job.message.id] = {
            "state": "dead",
            "reason": reason,
            "nack_reason": job.nack_reason,
            **self._last_run(job),
        }

    def _last_run(self, job: Job) -> dict[str, int]:
        """Return the fields that each outcome has."""
        enqueued_at_ms = self.wall_ms(job.stored_seconds)
        counts = {"deliveries": job.deliveries, "failures": job.failures}
        return counts | {"enqueued_at_ms": enqueued_at_ms, "ended_at_ms": self.wall_ms()}

    def give_up(
        self, job: Job, reason: str, dead_letter_queue: str, traceback: str | None = None
    ) -> list[RecordedMessage]:
        """Move the message to its dead-letter queue."""
        self.mark_dead(job, reason)
        if job.outcome is None:
            self._fail_fast(job.failure, self._lost_parts(job))

        old = job.message
        job.dead_letter = DeadLetter(
            queue=old.queue or "",
            id=old.id,
            reason=reason,
            failures=job.failures,
            deliveries=job.deliveries,
            traceback=traceback,
        )
        self._final_states[old.id] |= {"dead_letter": job.dead_letter, "progress": job.progress}
        job.deliveries = job.failures = 0
        dead_letter = self._send(job, queue=dead_letter_queue, delay_seconds=None)
        if job.has_failure_message or self._counts_dead(job):
            return [dead_letter, *self._complete(job, "lost")]
        return [dead_letter]

    def fails_fast(self, job: Job) -> bool:
        """Return whether a running batch with `dead="cancel"` loses a part if this job fails for good."""
        return job.outcome is None and any(map(self._fail_fast_batch_of, self._lost_parts(job)))

    def _lost_parts(self, failed: Job) -> list[Job]:
        return [failed, *self._dropped_steps(failed.then)]

    def _fail_fast_batch_of(self, part: Job) -> SimulatedBatch | None:
        batch = self.batch_of(part.message)
        return batch if batch is not None and batch.fails_fast and not batch.is_complete else None

    def _fail_fast(self, failure: dict[str, Attribute], lost_parts: list[Job]) -> None:
        """Cancel each batch with `dead="cancel"` that loses one of these jobs through the failure."""
        queue, message_id, reason = str(failure[FAILURE_ATTRIBUTE]).split(" ", 2)
        for part in lost_parts:
            batch = self._fail_fast_batch_of(part)
            if batch is None:
                continue

            if not batch.is_cancelled:
                batch.is_closed = batch.is_cancelled = True
                batch.failed_part = FailedPart(queue=queue, id=message_id, reason=reason)
                batch.failure = failure
                self._failed_fast.append(batch)
            is_dropped_step = part.failure is not failure
            if is_dropped_step and batch.failure is failure:
                part.outcome = "lost"

    def _dropped_steps(self, then: Sequence[Job]) -> Iterator[Job]:
        """Yield the follow-up jobs, at any depth, that a failure drops."""
        for step in then:
            if step.message.when in (None, "succeeded") or self.is_batch_cancelled(step.message):
                yield step
                yield from self._dropped_steps(step.then)

    def _counts_dead(self, job: Job) -> bool:
        """Return whether the job, or a later step of its chain, is a part of a batch that waits for no dead letter."""
        batch = self.batch_of(job.message)
        return (batch is not None and batch.counts_dead) or any(map(self._counts_dead, job.then))

    def complete_batches(self) -> list[RecordedMessage]:
        """Complete each closed batch whose parts have all completed, and return the follow-up messages."""
        sent = []
        while due := [key for key, batch in self._batches.items() if batch.ended_at_ms is None and batch.is_complete]:
            for key in due:  # a dropped follow-up may be the last part of another batch
                sent += self._complete_batch(key)
        return sent

    def _complete_batch(self, key: Key) -> list[RecordedMessage]:
        batch = self._batches[key]
        batch.ended_at_ms = self.wall_ms()
        if batch.failure:
            self._fail_fast(batch.failure, list(self._dropped_steps(batch.then or ())))

        is_stopped = batch.is_cancelled or batch.has_failed
        succeeded = not is_stopped and all(part.outcome == "acked" for part in batch.parts)
        default: When = "succeeded" if is_stopped else "always"
        sent = []
        for follower in self._select_followers(batch.then or (), default, succeeded=succeeded):
            follower.attributes = {"batch": key.name, **_counts(batch.parts), **batch.failure}
            follower.batch_results = None if batch.has_failed else [part.result for part in batch.parts]
            sent.append(self._send(follower))
        return sent + self._cancel_parts_after_failures()

    def _new_job(self, message: RecordedMessage) -> Job:
        """Create the job and its follow-up jobs.

        A follow-up job that belongs to a batch is added to it now, before it is sent, so that the batch waits for it.
        """
        job = Job(message, [])
        if message.batch is not None:
            self._batches[self.names.key(message.namespace, message.batch)].parts.append(job)
        job.then = [self._new_job(follower) for follower in message.then]
        for step in job.then:
            step.previous = job
        return job

    def _store(self, job: Job) -> None:
        job.stored_seconds = self.now_seconds
        job.rescheduled_delay_seconds = None
        job.due_seconds = self.now_seconds + self._delay_seconds(job)
        self.created_queues.add(self.names.queue_of(job.message))
        self._jobs[job.message.id] = job
        if job.dead_letter is None:
            self.external_ids.on_store(job.message)
        self._wake_if_signalled(job)

    def _send(self, job: Job, **changes: Any) -> RecordedMessage:
        job.message = structs.replace(job.message, id=self._new_id(), **changes)
        self._store(job)
        return job.message

    def _complete(self, job: Job, outcome: JobOutcome) -> list[RecordedMessage]:
        # The job's follow-up messages were already sent or dropped when the job was dead-lettered.
        if job.outcome is not None:
            return []
        job.outcome = outcome
        sent = []
        succeeded = outcome == "acked" and not self.is_batch_cancelled(job.message)
        has_ordinary_step = any(follower.message.when in (None, "succeeded") for follower in job.then)
        if succeeded and job.is_cancelled and has_ordinary_step:
            succeeded = False
            job.failure = {FAILURE_ATTRIBUTE: f"{job.message.queue} {job.message.id} cancelled"}

        job.sent = list(self._select_followers(job.then, "succeeded", succeeded=succeeded))
        is_complete = all(follower in job.sent for follower in job.then if follower.message.when != "failed")
        job.has_cancelled_step = bool(job.then) and outcome == "acked" and not (succeeded and is_complete)

        for follower in job.sent:
            follower.attributes = _counts([job]) | job.failure
            sent.append(
                self._send(follower, body=job.result if follower.message.takes_result else follower.message.body)
            )
        return sent

    def _select_followers(self, then: Sequence[Job], default: When, *, succeeded: bool) -> Iterator[Job]:
        """Yield the follow-up jobs whose `when` matches the outcome, and drop the others.

        After a failure, each dropped job counts as failed too, so its own error callbacks are also yielded. The same
        applies to a part of a cancelled batch, which is always dropped.

        default: the `when` of a follow-up job that has none.
        """
        for follower in then:
            when = follower.message.when or default
            is_cancelled = self.is_batch_cancelled(follower.message)
            is_due = when == "always" or (when == "succeeded") == succeeded
            if is_due and not is_cancelled:
                yield follower
            elif succeeded and not is_due:
                self._drop(follower)
            else:
                follower.outcome = follower.outcome or ("cancelled" if is_cancelled else "lost")
                yield from self._select_followers(follower.then, "succeeded", succeeded=False)

    def _drop(self, job: Job) -> None:
        job.outcome = "cancelled" if self.is_batch_cancelled(job.message) else "lost"
        for follower in job.then:
            self._drop(follower)


def _has_error_callback(then: Sequence[Job]) -> bool:
    return any(follower.message.when in ("failed", "always") or follower.has_failure_message for follower in then)


def _with_strict_order(settings: Mapping[str, Any], before: Mapping[str, Any]) -> Mapping[str, Any]:
    """A definition keeps `strict_order` unless it says False, and the setting implies its limit."""
    is_strict = before.get("strict_order") if settings.get("strict_order") is None else settings["strict_order"]
    return {**settings, "strict_order": True, "max_leased_per_group": 1} if is_strict else settings


def _counts(parts: Sequence[Job]) -> dict[str, Attribute]:
    outcomes = [part.outcome or "lost" for part in parts]  # a failed batch does not wait for dead letters
    return {f"batch_{outcome}": outcomes.count(outcome) for outcome in get_args(JobOutcome)}
