"""`TaskJob`: one enqueued call of a task, with which its caller awaits the result or cancels it."""

import re
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Protocol, cast, overload

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.connection.event_loop_binding import can_await
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.kinds import KIND
from raftq.client.errors import Forbidden, NotFound, RaftqError, Refused, is_foreign
from raftq.client.models import Job
from raftq.client.producing.watch import JobWatch
from raftq.worker.enqueuing.await_guard import guarded_method
from raftq.worker.enqueuing.worker_client import WorkerClient, refuse_options

if TYPE_CHECKING:  # only programs with tasks need it
    from raftq.worker.tasks.definition import TaskDefinition


_MESSAGE_ID = re.compile(r"[0-9]+-[0-9]-[0-9]+")

#: The names of other task libraries, and of futures -> what to write instead.
_FOREIGN_NAMES = {
    **dict.fromkeys(("state", "get_status"), "job.status().state"),
    **dict.fromkeys(("ready", "done", "is_finished"), "job.status().has_ended"),
    "successful": 'job.status().state == "acked"',
    **dict.fromkeys(("failed", "is_failed"), 'job.status().state == "dead"'),
    **dict.fromkeys(("info", "meta", "progress"), "job.status().progress"),
    "refresh": "job.status()",
    **dict.fromkeys(("get", "wait", "get_result", "return_value"), "job.result(wait_seconds=...)"),
    **dict.fromkeys(("traceback", "exc_info", "log", "logs"), "client.story(job.id, logs=True).logs"),
    **dict.fromkeys(("revoke", "abort"), "job.cancel()"),
    **dict.fromkeys(("task_id", "job_id", "message_id"), "job.id"),
}


class Cancellation(StrEnum):
    """What `job.try_cancel()` has found. Each value equals its lower-case name, and only `removed` is true."""

    #: The job was waiting, and will not run.
    REMOVED = "removed"
    #: The job is running, and is told to stop. It may still succeed, but gets no retry, and starts no ordinary step.
    STOPPING = "stopping"
    #: The job had already succeeded, failed or been cancelled.
    FINISHED = "finished"
    #: There is no such job, or it has finished and its outcome is not stored.
    UNKNOWN = "unknown"

    def __bool__(self) -> bool:
        return self is Cancellation.REMOVED


#: The `state` in a node's response to the cancellation of a chain -> its meaning.
_CHAIN_STATES = {"dead": Cancellation.REMOVED, "leased": Cancellation.STOPPING, "finished": Cancellation.FINISHED}


class _Task(Protocol):
    _own_definition: TaskDefinition


def definition_of(task: _Task) -> TaskDefinition:
    """The only way to a task's definition, since each public name of a task would be a promise to programs."""
    return task._own_definition  # noqa: SLF001 - the only way to it


@dataclass(unsafe_hash=True)
class TaskJob[R_co]:
    """One enqueued call of a task. `task.job(id)` returns it again, also in another process.

    Example::

        job = export.enqueue(7)
        print(job.id, job.result(wait_seconds=60))
    """

    #: The queue of the job.
    queue: str
    #: The id of the job's message. Ids can be guessed, and all tasks of a queue share them.
    id: str
    #: True if the queue has dropped the call for its `dedup_id`. This object then stands for the earlier job.
    duplicate: bool = field(default=False, compare=False)

    if TYPE_CHECKING:
        #: No field at run time, so that a view can return the job as JSON.
        _task: _Task = field(init=False)

    @property
    def _client(self) -> WorkerClient:
        return definition_of(self._task).client

    @overload
    def result[T](self: TaskJob[Coroutine[Any, Any, T]], *, wait_seconds: float = 0.0) -> T: ...
    @overload
    def result(self, *, wait_seconds: float = 0.0) -> R_co: ...
    @overload
    def result(self, *, wait_seconds: float = 0.0, chain: bool) -> Any: ...
    def result(self, *, wait_seconds: float = 0.0, chain: bool = False, **unknown: Any) -> Any:
        """Return the function's result, as its annotated type. The task needs `result_seconds`.

        Args:
            wait_seconds: Wait up to this long for the job to finish.
            chain: Return the result of the last step of the job's chain, once all steps have succeeded. Each step needs
                `result_seconds`. If this worker does not declare the last task, the result is a plain JSON value.
            **unknown: Any other option, such as `timeout`, raises a TypeError that says what to write instead.

        Raises:
            JobFailed: The job has failed for good, or was cancelled.
            TimeoutError: The job is not done within `wait_seconds`.
            NotFound: The result is no longer stored, or the state of the chain is unknown.
            RuntimeError: The call would block an event loop.
        """
        if can_await() or self._client.is_in_workers_loop:
            raise RuntimeError("result() would block this event loop: write `await job.aresult()`")
        if chain:
            refuse_options("result", unknown)
            return self._chain_result(self._client.run_blocking(self._status_reader(wait_seconds, chain=True)))

        read = self._result_reader()
        return self._client.result_in_a_thread(self.queue, read, self.id, wait_seconds=wait_seconds, **unknown)

    @overload
    async def aresult[T](self: TaskJob[Coroutine[Any, Any, T]], *, wait_seconds: float = 0.0) -> T: ...
    @overload
    async def aresult(self, *, wait_seconds: float = 0.0) -> R_co: ...
    @overload
    async def aresult(self, *, wait_seconds: float = 0.0, chain: bool) -> Any: ...
    async def aresult(self, *, wait_seconds: float = 0.0, chain: bool = False, **unknown: Any) -> Any:
        """Like `result`, with the same `wait_seconds`, `chain` and `unknown`, for async code."""
        if chain:
            refuse_options("result", unknown)
            return self._chain_result(await self._client.with_client(self._status_reader(wait_seconds, chain=True)))

        read = self._result_reader()
        return await self._client.result(self.queue, read, self.id, wait_seconds=wait_seconds, **unknown)

    def _chain_result(self, step: Job) -> Any:
        from raftq.worker.tasks.handler import KEEPS_RESULT  # only programs with tasks need the module

        # The cluster stores the names of later steps only.
        kind = definition_of(self._task).name if step.id == self.id else step.attributes.get(KIND)
        return self._client.chain_result(step, kind, keeps_result=KEEPS_RESULT in step.attributes)

    def status(self, *, chain: bool = False) -> Job:
        """Return the job's state and progress, or its outcome, without waiting. The task needs `result_seconds`.

        Args:
            chain: Return a step of the job's chain instead: a failed step, or else an unfinished step, or else the
                last. Each step needs `result_seconds`.

        Raises:
            NotFound: There is no such job, its outcome is no longer stored, or the state of its chain is unknown.
        """
        self._client.check_blocking_call("job", "status")
        return self._client.run_blocking(self._status_reader(chain=chain))

    @guarded_method
    async def astatus(self, *, chain: bool = False) -> Job:
        """Like `status`, with the same `chain`, for async code."""
        return cast("Job", await self._client.with_client(self._status_reader(chain=chain)))

    def _status_reader(
        self, wait_seconds: float = 0.0, *, chain: bool
    ) -> Callable[[AsyncClient], Coroutine[Any, Any, Job]]:
        if not chain:
            self._result_reader()  # without stored outcomes, a success and a failure would both raise NotFound
        message_id = self.id
        return lambda client: client.job(self.queue, message_id, wait_seconds=wait_seconds, chain=chain)

    def watch(self, *, chain: bool = False, poll_seconds: float = 1.0) -> JobWatch:
        """Yield the `Job` now, and again whenever its state or progress has changed, up to its outcome. Iterate with
        `async for`, or outside an event loop with `for`. The task needs `result_seconds`.

        Args:
            chain: Follow the job's chain, as in `status`.
            poll_seconds: How often to poll for changes other than the outcome. At least 0.05.
        """
        if not chain:
            self._result_reader()
        return self._client.watch(self.queue, self.id, chain=chain, poll_seconds=poll_seconds)

    def _result_reader(self) -> Callable[[Any], Any]:
        definition = definition_of(self._task)
        definition.require_results(self.queue)
        return definition.signature.read_result

    def reschedule(self, *, delay_seconds: float | None = None, eta: datetime | None = None) -> None:
        """Move the delayed job to another time: `delay_seconds` from now, or `eta`. It keeps its id and its follow-ups.

        Raises:
            Refused: The job is not delayed, waits for a signal, or would expire first. See `reschedule_message`.
            NotFound: The job has finished.
            ValueError: The id belongs to another task's job.
        """
        self._client.check_blocking_call("job", "reschedule")
        self._client.run_blocking(partial(self._reschedule, delay_seconds, eta))

    @guarded_method
    async def areschedule(self, *, delay_seconds: float | None = None, eta: datetime | None = None) -> None:
        """Like `reschedule`, with the same `delay_seconds` or `eta`, for async code."""
        await self._client.with_client(partial(self._reschedule, delay_seconds, eta))

    async def _reschedule(self, delay_seconds: float | None, eta: datetime | None, client: AsyncClient) -> None:
        await self._read_own(client)
        await client.reschedule_message(self.queue, self.id, delay_seconds=delay_seconds, eta=eta)

    def cancel(self, *, chain: bool = False) -> bool:
        """Cancel the job. Return True if it was waiting, and so will not run.

        Return False if it has finished, or is running. A running job is told to stop. It may still succeed, but starts
        no ordinary step of its chain. A job that was redriven or edited is found under its new id.

        Args:
            chain: Cancel the steps of the job's chain that wait or run now, except error callbacks. Each finished step
                needs `result_seconds`.

        Raises:
            ValueError: The id belongs to another task's job, or is no message id.
            NotFound: With `chain`: the state of the chain is unknown, so nothing was cancelled.
        """
        self._client.check_blocking_call("job", "cancel")
        return bool(self._client.run_blocking(self._canceller(chain=chain)))

    @guarded_method
    async def acancel(self, *, chain: bool = False) -> bool:
        """Like `cancel`, with the same `chain`, for async code."""
        return bool(await self._client.with_client(self._canceller(chain=chain)))

    def try_cancel(self, *, chain: bool = False) -> Cancellation:
        """Like `cancel`, with the same `chain`, but return `removed`, `stopping`, `finished` or `unknown`."""
        self._client.check_blocking_call("job", "try_cancel")
        return self._client.run_blocking(self._canceller(chain=chain))

    @guarded_method
    async def atry_cancel(self, *, chain: bool = False) -> Cancellation:
        """Like `try_cancel`, with the same `chain`, for async code."""
        return cast("Cancellation", await self._client.with_client(self._canceller(chain=chain)))

    def _canceller(self, *, chain: bool) -> Callable[[AsyncClient], Coroutine[Any, Any, Cancellation]]:
        return self._cancel_chain if chain else self._cancel

    async def _cancel_chain(self, client: AsyncClient) -> Cancellation:
        self._check_id()
        with suppress(NotFound):  # the refusal of the cancellation explains what is unknown
            await self._read_own(client)
        return _CHAIN_STATES[await internals.cancel_chain(client, self.queue, self.id)]

    async def _cancel(self, client: AsyncClient) -> Cancellation:
        self._check_id()
        job = None
        try:
            job = await self._read_own(client)
            if job is not None and job.has_ended:  # a node would also cancel the dead letter of a failed job
                return Cancellation.FINISHED
            return _result_of(job, is_removed=await client.cancel_message(self.queue, self.id))
        except Refused as error:
            if not _has_left(error):
                raise
            has_finished = job is not None or error.status == 409

        if (result := await self._cancel_moved(client)) is not None:
            return result
        return Cancellation.FINISHED if has_finished else Cancellation.UNKNOWN

    def _check_id(self) -> None:
        """Raises ValueError. A node reports any other text as unknown, which would pass for a job that has finished."""
        message_id: str | bytes = self.id  # an id from Redis arrives as bytes
        text = message_id.decode(errors="replace") if isinstance(message_id, bytes) else message_id
        if not _MESSAGE_ID.fullmatch(text):
            raise ValueError(
                f"{text[:60]!r} is no message id, so nothing was cancelled. "
                "If it is an external id, write task.job_by_external_id(id).cancel()"
            )

    async def _cancel_moved(self, client: AsyncClient) -> Cancellation | None:
        """Cancel the job under the id that a redrive or an edit has given it. Only its history knows that id."""
        last_id = self.id
        while (message_id := await self._current_id(client)) and message_id != last_id:
            last_id = message_id
            try:
                if (job := await self._live_here(client, message_id)) is not None:
                    return _result_of(job, is_removed=await client.cancel_message(self.queue, message_id))
            except Forbidden:
                break
            except Refused as error:
                if not _has_left(error):
                    raise
        return None

    async def _current_id(self, client: AsyncClient) -> str | None:
        """Return the id that the job has now, or None if it has finished, or its history cannot be read."""
        if PayloadCodec.is_suspended:  # a Recorder has no histories, and redrives nothing
            return None
        try:
            story = await client.story(self.id)
        except RaftqError:
            return None
        return None if story.state in ("acked", "dead") else story.now_id

    async def _live_here(self, client: AsyncClient, message_id: str) -> Job | None:
        """Return the job if it is known to be one of this task in its queue: unfinished, and no dead letter."""
        try:
            job = await client.job(self.queue, message_id)
        except RaftqError:
            return None
        is_own = job.attributes.get(KIND) == definition_of(self._task).name
        return job if is_own and not job.has_ended and job.dead_letter is None else None

    async def _read_own(self, client: AsyncClient) -> Job | None:
        """Return the job, or None if the token may not read it. Raises ValueError if it is another task's."""
        try:
            job = await client.job(self.queue, self.id)
        except Forbidden:
            return None

        name = definition_of(self._task).name
        if job.attributes.get(KIND, name) != name:
            raise ValueError(f"{self.id} is no job of {name}: call job() on the task that has enqueued it")
        return job

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            advice = f": write {_FOREIGN_NAMES[name]}" if name in _FOREIGN_NAMES else ""
            raise AttributeError(f"a job has no attribute {name!r}{advice}", name=name, obj=self)


def bound_to[J: TaskJob[Any]](task: _Task, job: J) -> J:
    """Return the job, which now reaches the cluster through this task."""
    job._task = task  # noqa: SLF001 - a class of this file
    return job


def _result_of(job: Job | None, *, is_removed: bool) -> Cancellation:
    """A job that was read as running may fail before its cancellation arrives, and is then removed too."""
    if not is_removed:
        return Cancellation.STOPPING
    was_running = job is not None and job.state == "leased"
    return Cancellation.FINISHED if was_running else Cancellation.REMOVED


def _has_left(error: Refused) -> bool:
    """Return whether a node has refused a request because the message has finished, or has another id now."""
    return error.status in (404, 409) and not is_foreign(error)


class UnsentJob(TaskJob[Any]):
    """A call that waits in the outbox. Only the cluster knows its id, and whether it is a duplicate."""

    def __init__(self, queue: str) -> None:
        self.queue = queue

    def _refuse(self) -> NoReturn:
        raise RuntimeError(
            "the job has no id, since it takes the outbox: it was enqueued in a transaction, or its task has "
            "strict_order. To find it later, give it your own id with task.using(external_id=...), and call "
            "task.job_by_external_id(...). To send it at once, write task.using(outbox=False).enqueue(...). Without "
            "strict_order, you can also enqueue it in transaction.on_commit()"
        )

    id = duplicate = cast("Any", property(_refuse))
    __eq__ = object.__eq__
    __hash__ = object.__hash__

    def __repr__(self) -> str:
        return f"<job of {self.queue} in the outbox>"
