"""`TaskFunction`: what `Worker.task` returns. It enqueues calls of the decorated function."""

import asyncio
import inspect
import time
from collections.abc import AsyncIterable, Callable, Iterable, Mapping
from datetime import datetime
from functools import WRAPPER_ASSIGNMENTS, partial, update_wrapper
from typing import TYPE_CHECKING, Any, Generic, Literal, NoReturn, ParamSpec, Protocol, TypedDict, TypeVar, Unpack
from uuid import UUID

from raftq.client import internals
from raftq.client.client import AsyncClient
from raftq.client.encoding.kinds import KIND
from raftq.client.errors import NotFound, is_missing
from raftq.client.models import Attribute, BatchName, EnqueuedMessage, Job, NextMessage, Then
from raftq.client.operations.signals import SignalOutcome
from raftq.client.validation import check_list, check_message_id
from raftq.requests import DedupUntil, When
from raftq.worker.enqueuing.await_guard import guarded_method
from raftq.worker.enqueuing.django_outbox import UnsentMessage
from raftq.worker.enqueuing.submission import Signal
from raftq.worker.task_job import TaskJob, UnsentJob, bound_to, definition_of

if TYPE_CHECKING:  # only programs with tasks need it
    from raftq.worker.tasks.definition import TaskDefinition


P = ParamSpec("P")
#: Declared, because mypy would infer that the classes of this module are invariant.
R_co = TypeVar("R_co", covariant=True)

#: A relay polls its outbox about as often.
_ARRIVAL_POLL_SECONDS = 0.1

#: A method of other libraries or of handlers -> what to write instead.
_FOREIGN_METHODS = {
    **dict.fromkeys(("delay", "send", "defer", "delay_on_commit"), "{}.enqueue(...)"),
    **dict.fromkeys(("apply_async", "send_with_options", "schedule", "configure"), "{}.using(...).enqueue(...)"),
    **dict.fromkeys(("s", "si", "signature"), "{}.message(...)"),
    **dict.fromkeys(("result", "get_result", "AsyncResult"), "{}.job(id).result()"),
    **dict.fromkeys(("apply", "call", "call_local", "run"), "{}(...)"),
    "cancel": "{}.job(id).cancel()",
    "retry": "raise raftq.RetryLater()",
    "request": "raftq.current_delivery()",
}


class CallOptions(TypedDict, total=False):
    """The options of `TaskCaller.using`: all options of `Queue.enqueue`, and four that only tasks have."""

    queue: str | None
    priority: int | None
    delay_seconds: float | None
    eta: datetime | None
    expires_seconds: float | None
    dedup_id: str | int | UUID | None
    dedup_until: DedupUntil | None
    external_id: str | int | UUID | None
    replace_key: str | int | UUID | None
    group: str | int | UUID | None
    wait_for: str | None
    attributes: Mapping[str, Attribute] | None
    batch: BatchName | None
    then: Then | None
    when: When | None
    outbox: Literal[False] | None


class TaskCaller(Generic[P, R_co]):  # noqa: UP046
    """A task with options, as `using` returns it. It is not callable, so a forgotten `enqueue` runs nothing here."""

    def __init__(self, task: TaskFunction[P, R_co], options: Mapping[str, Any]) -> None:
        self._task = task
        self._options = options

    @property
    def _definition(self) -> TaskDefinition:
        """Only the task stores its definition, so that a caller can be pickled."""
        return definition_of(self._task)

    @property
    def name(self) -> str:
        """The name by which a worker finds the task."""
        return self._definition.name

    @property
    def queue(self) -> str:
        """The queue to which the calls go."""
        return self._definition.queue_of(self._options)

    def using(self, **options: Unpack[CallOptions]) -> TaskCaller[P, R_co]:
        """Return the task with message options that override the decorator's defaults. None removes an option.

        Args:
            **options: The options of `Queue.enqueue`, `when` for a follow-up message, and one of the task's queues as
                `queue`. A `dedup_id` or a `replace_key` gets the prefix `NAME:`, so it belongs to this task.
                `outbox=False` sends the call at once, even in a Django transaction. `external_id` is your own id of
                the job, for `job_by_external_id`. It is only a name, and prevents no duplicates.

        Example::

            welcome.using(delay_seconds=60, dedup_id=7).enqueue(7)
        """
        return TaskCaller(self._task, self._definition.with_options(self._options, options))

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskJob[R_co]:
        """Enqueue a call with these `args` and `kwargs`. When this returns, a majority of the nodes has it on disk.

        It always blocks, also for an async function. In async code, await `aenqueue` instead.

        In a Django transaction, the call waits in the outbox until the commit. Without an outbox, it raises Django's
        TransactionManagementError, and nothing is sent.

        Raises:
            TypeError: The function would not get these arguments. Nothing was sent.
        """
        submission = self._definition.submission(self._options, args, kwargs)
        [result] = self._definition.client.submit(submission)
        return self._job(submission.messages[0], result)

    @guarded_method
    async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskJob[R_co]:
        """Like `enqueue`, with the same `args` and `kwargs`, for async code."""
        submission = self._definition.submission(self._options, args, kwargs)
        [result] = await self._definition.client.asubmit(submission)
        return self._job(submission.messages[0], result)

    def enqueue_many(self, messages: Iterable[NextMessage], *, atomic: bool = True) -> list[TaskJob[R_co]]:
        """Enqueue many calls in one request: all or none.

        Args:
            messages: Results of this task's `message`, for one queue. By default, nodes accept up to 1,000.
            atomic: If False, any number is sent, in several requests.

        Example::

            welcome.enqueue_many(welcome.message(user) for user in users)
        """
        submission = self._definition.bulk_submission(self._options, self._own_messages(messages), atomic)
        results = self._definition.client.submit(submission)
        return list(map(self._job, submission.messages, results, strict=False))

    @guarded_method
    async def aenqueue_many(self, messages: Iterable[NextMessage], *, atomic: bool = True) -> list[TaskJob[R_co]]:
        """Like `enqueue_many`, with the same `messages` and `atomic`, for async code."""
        submission = self._definition.bulk_submission(self._options, self._own_messages(messages), atomic)
        results = await self._definition.client.asubmit(submission)
        return list(map(self._job, submission.messages, results, strict=False))

    def message(self, /, *args: P.args, **kwargs: P.kwargs) -> NextMessage:
        """Return a call with these `args` and `kwargs` without sending it: for `then`, the outbox, a schedule, a
        transaction or `enqueue_many`.
        """
        if "outbox" in self._options:
            raise TypeError("a message has no option `outbox`: write task.using(outbox=False).enqueue_many(messages)")
        return self._definition.message(self._options, args, kwargs)

    def with_result(self) -> NextMessage:
        """Return a call for `then`, whose first argument will be the result of the preceding job."""
        return self._definition.message_with_result(self._options)

    def job(self, job_id: str, /) -> TaskJob[R_co]:
        """Return the job with this `job_id`, without a request.

        Raises:
            ValueError: The task has several queues, and `using` has named none.
        """
        check_message_id(job_id)
        return bound_to(self._task, TaskJob(self._queue_of_earlier_jobs(), job_id))

    def job_by_key(
        self, *, dedup_id: str | int | UUID | None = None, replace_key: str | int | UUID | None = None
    ) -> TaskJob[R_co] | None:
        """Return this task's unfinished job that holds the `dedup_id` or the `replace_key`, or None.

        A running job may hold no key any more: see the client's `job_by_key`.
        """
        client = self._definition.client
        client.check_blocking_call(self.name, "job_by_key")
        return client.run_blocking(partial(self._find_by_key, dedup_id, replace_key))

    @guarded_method
    async def ajob_by_key(
        self, *, dedup_id: str | int | UUID | None = None, replace_key: str | int | UUID | None = None
    ) -> TaskJob[R_co] | None:
        """Like `job_by_key`, with the same `dedup_id` or `replace_key`, for async code."""
        job: TaskJob[R_co] | None = await self._send(partial(self._find_by_key, dedup_id, replace_key))
        return job

    async def _find_by_key(
        self, dedup_id: str | int | UUID | None, replace_key: str | int | UUID | None, client: AsyncClient
    ) -> TaskJob[R_co] | None:
        keys = self._definition.with_options({}, {"dedup_id": dedup_id, "replace_key": replace_key})
        try:
            found = await client.job_by_key(self._queue_of_earlier_jobs(), **keys)
        except NotFound as error:
            if not is_missing(error):
                raise
            return None  # the first enqueue creates the queue
        return None if found is None else self.job(found.id)

    def job_by_external_id(self, external_id: str | int | UUID, /, *, wait_seconds: float = 0.0) -> TaskJob[R_co]:
        """Return this task's newest job with the `external_id`, in any state. A finished job needs `result_seconds`.

        Args:
            wait_seconds: Wait up to this long for the job to arrive, as from the outbox.

        Raises:
            NotFound: The job is not stored yet, was never sent, or is forgotten. It need not be done.
        """
        client = self._definition.client
        client.check_blocking_call(self.name, "job_by_external_id")
        return client.run_blocking(partial(self._find_by_external_id, external_id, wait_seconds))

    @guarded_method
    async def ajob_by_external_id(
        self, external_id: str | int | UUID, /, *, wait_seconds: float = 0.0
    ) -> TaskJob[R_co]:
        """Like `job_by_external_id`, with the same `external_id` and `wait_seconds`, for async code."""
        job: TaskJob[R_co] = await self._send(partial(self._find_by_external_id, external_id, wait_seconds))
        return job

    async def _find_by_external_id(
        self, external_id: str | int | UUID, wait_seconds: float, client: AsyncClient
    ) -> TaskJob[R_co]:
        text = self._definition.external_id_text(external_id)
        if not wait_seconds >= 0:  # also NaN
            raise ValueError(f"wait_seconds must be at least 0, not {wait_seconds}")

        deadline = time.monotonic() + wait_seconds
        while True:
            try:
                return await self._newest_with_external_id(text, client)
            except NotFound as error:
                if not is_missing(error) or time.monotonic() >= deadline:
                    raise
            await asyncio.sleep(_ARRIVAL_POLL_SECONDS)

    async def _newest_with_external_id(self, external_id: str, client: AsyncClient) -> TaskJob[R_co]:
        """Raises NotFound."""
        found: list[tuple[int, str, str]] = []
        errors: list[NotFound] = []
        for queue in self._searched_queues():
            try:
                job = await internals.job_by_external_id(client, queue, external_id, self.name)
            except NotFound as error:  # also for the queue, which the first enqueue creates
                if not is_missing(error):
                    raise
                errors.append(error)
            else:
                found.append((job.enqueued_at_ms, queue, job.id))

        if not found:
            raise errors[0]
        _, queue, job_id = max(found)
        return bound_to(self._task, TaskJob(queue, job_id))

    def statuses[K: str | int | UUID](self, *, external_ids: Iterable[K]) -> dict[K, Job]:
        """Return `job_by_external_id(id).status()` for each of the `external_ids`, without the bodies. The task needs
        `result_seconds`.

        The keys are your own values, in your order. An unknown id is left out, which does not mean that its job is
        done. Each request reads up to 100 ids in one queue, so the result is no snapshot.

        Example::

            statuses = export.statuses(external_ids=[order.id for order in page])
        """
        client = self._definition.client
        client.check_blocking_call(self.name, "statuses")
        check_list("external_ids", external_ids, "[order.id]")
        listed = list(external_ids)  # in this thread, since a query set uses its database connection
        return client.run_blocking(partial(self._find_statuses, listed))

    @guarded_method
    async def astatuses[K: str | int | UUID](self, *, external_ids: Iterable[K] | AsyncIterable[K]) -> dict[K, Job]:
        """Like `statuses`, with the same `external_ids`, for async code."""
        check_list("external_ids", external_ids, "[order.id]")
        if isinstance(external_ids, AsyncIterable):  # like a query set, which `list` cannot read in an event loop
            listed = [each async for each in external_ids]
        else:
            listed = list(external_ids)

        statuses: dict[K, Job] = await self._send(partial(self._find_statuses, listed))
        return statuses

    async def _find_statuses[K](self, external_ids: list[K], client: AsyncClient) -> dict[K, Job]:
        texts = [self._definition.external_id_text(each) for each in external_ids]
        distinct_texts = list(dict.fromkeys(texts))
        queues = sorted(self._searched_queues())
        for queue in queues:
            self._definition.require_results(queue)

        # As in `job_by_external_id`, the last queue by name wins among jobs of the same millisecond.
        newest: dict[str, Job] = {}
        for queue in queues:
            for text, job in (await internals.statuses(client, queue, distinct_texts, self.name)).items():
                if text not in newest or job.enqueued_at_ms >= newest[text].enqueued_at_ms:
                    newest[text] = job

        return {key: newest[text] for key, text in zip(external_ids, texts, strict=True) if text in newest}

    def _searched_queues(self) -> Iterable[str]:
        """Return the queue that `using` has named, or else each queue of the task."""
        return [self.queue] if "queue" in self._options else self._definition.handlers

    def signal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome:
        """Call the client's `signal` for the task's queue, with the same `name`, `value`, `keep_seconds` and
        `request_id`. All tasks of a queue share the names of signals.

        In Django's `atomic()`, the signal is sent after the commit, and comparing its outcome raises RuntimeError.
        """
        signal = self._signal_of(name, value, keep_seconds, request_id)
        client = self._definition.client
        client.check_blocking_call(self.name, "signal")
        outcome: SignalOutcome = client.signal(signal, follows_transaction="outbox" not in self._options)
        return outcome

    @guarded_method
    async def asignal(
        self, name: str, value: Any = True, *, keep_seconds: float | None = None, request_id: str | None = None
    ) -> SignalOutcome:
        """Like `signal`, with the same `name`, `value`, `keep_seconds` and `request_id`, for async code."""
        signal = self._signal_of(name, value, keep_seconds, request_id)
        client = self._definition.client
        outcome: SignalOutcome = await client.asignal(signal, follows_transaction="outbox" not in self._options)
        return outcome

    def _signal_of(self, name: str, value: Any, keep_seconds: float | None, request_id: str | None) -> Signal:
        options = {"keep_seconds": keep_seconds, "request_id": request_id}
        return Signal(self._queue_of_earlier_jobs(), name, value, options)

    def _queue_of_earlier_jobs(self) -> str:
        """In a wrong queue, a waiting job would pass for a finished one."""
        if "queue" not in self._options and len(self._definition.handlers) > 1:
            raise ValueError(f"{self.name} has several queues: name the job's with {self.name}.using(queue=job.queue)")
        return self.queue

    def _own_messages(self, messages: Iterable[Any]) -> list[NextMessage]:
        calls = list(messages)
        are_own = all(isinstance(each, NextMessage) and each.attributes.get(KIND) == self.name for each in calls)
        has_options = {**self._options, "outbox": False} != {**self._definition.defaults, "outbox": False}
        if not are_own or has_options:
            raise TypeError(
                f"enqueue_many() takes messages of {self.name}, which carry their own options: "
                "write task.enqueue_many(task.using(...).message(item) for item in items)"
            )
        return calls

    async def _send(self, operation: Callable[[Any], Any]) -> Any:
        return await self._definition.client.with_client(operation)

    def _job(self, message: NextMessage, result: EnqueuedMessage | UnsentMessage) -> TaskJob[Any]:
        if isinstance(result, UnsentMessage):
            return bound_to(self._task, UnsentJob(message.queue))
        return bound_to(self._task, TaskJob(message.queue, result.id, result.duplicate))

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> NoReturn:
            advice = f": write {_FOREIGN_METHODS[name].format(self.name)}" if name in _FOREIGN_METHODS else ""
            raise AttributeError(f"a task has no attribute {name!r}{advice}", name=name, obj=self)


class TaskFunction(TaskCaller[P, R_co]):
    """A function that `Worker.task` has decorated, with the methods of `TaskCaller`. A direct call runs it here.

    Example::

        welcome.enqueue(7, language="de")
        await welcome.using(delay_seconds=60).aenqueue(7)
    """

    __name__: str
    __qualname__: str

    def __init__(
        self,
        function: Callable[P, R_co],
        definition: "TaskDefinition",  # noqa: UP037 - for `inspect.signature`
        defaults: Mapping[str, Any],
    ) -> None:
        super().__init__(self, defaults)
        self._function = function
        self._own_definition = definition
        definition.add_result_readers()

        # With these attributes, `inspect` and frameworks know that they must await a direct call.
        of_coroutines = ("__code__", "__defaults__", "__kwdefaults__") if inspect.iscoroutinefunction(function) else ()
        self.__name__ = self.__qualname__ = definition.name
        update_wrapper(self, function, assigned=(*WRAPPER_ASSIGNMENTS, *of_coroutines), updated=())

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co:
        return self._function(*args, **kwargs)

    def __reduce__(self) -> str:
        """Like a function, a task is pickled by its name."""
        return self.__qualname__

    def __repr__(self) -> str:
        return f"<task {self.name}>"


class TaskDecorator(Protocol):
    def __call__[**P, R](self, function: Callable[P, R], /) -> TaskFunction[P, R]: ...
