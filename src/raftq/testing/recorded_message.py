"""`RecordedMessage`: a message that the test `Recorder` has captured, and its delivery to a handler without a node."""

import sys
from collections.abc import Callable, Coroutine, Mapping, Sequence
from copy import deepcopy
from typing import Any, ClassVar, NoReturn, cast

import msgspec

from raftq.client.connection.event_loop_binding import can_await
from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.lease import Lease, LeaseKeeper
from raftq.client.encoding.body_encoding import encode
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.encoding.recipients import check_namespaces, named_namespaces
from raftq.client.models import Attribute, LeasedMessage, Transacted
from raftq.client.transactions import to_api_operation
from raftq.requests import MessageFields, When
from raftq.testing.simulated_checkpoints import call_as_job
from raftq.worker.arguments.parameters import BULK_MARK, Parameters
from raftq.worker.bulk.signature import BulkParameters
from raftq.worker.delivery import HandlerDelivery
from raftq.worker.job_state import attach_job
from raftq.worker.task_function import TaskFunction
from raftq.worker.worker_loop import WorkerLoop

NEEDS_A_NODE = "use the fixture raftq_server or raftq.testing.Server, which start a node"


class RecordedMessage(MessageFields, kw_only=True, forbid_unknown_fields=True):
    """A recorded message, as a worker would receive it. Either `queue` or `topic` is set."""

    queue: str | None = None
    topic: str | None = None
    #: The namespace in which the message was sent. None if the program has not named one.
    namespace: str | None = None
    #: The message id. Empty for a follow-up message (in `then`) of another message or of a batch.
    id: str = ""
    #: Bytes, or a JSON value after serialization: a dataclass has become a dict, and a date a string.
    body: Any = None
    attributes: dict[str, Attribute] = msgspec.field(default_factory=dict)
    batch: str | None = None
    then: list[RecordedMessage] = msgspec.field(default_factory=list)
    #: If true, the body will be the result of the preceding job.
    takes_result: bool = False
    #: Which outcome of the preceding message or batch triggers this message. None: "succeeded" after a message, and
    #: "always" after a batch, unless it was cancelled or not closed in time.
    when: When | None = None

    def run[T](
        self,
        handler: Callable[..., T],
        *,
        progress: Any = None,
        results: Sequence[Any] | None = None,
        signal: Any = None,
    ) -> T:
        """Call a handler with the message, in this thread and without middlewares, and return its result. For an
        async handler, await the result. The handler's errors propagate. A bulk handler gets a list of one.

        Args:
            handler: The handler or the task to call.
            progress: The progress that an earlier attempt reported.
            results: The results of the parts of the batch that the message follows.
            signal: The value of the signal for which the message has waited. By default, it is the value that the
                recorder has delivered to the message. Without one, the wait has timed out.

        Raises:
            Rejected: The body does not match the type of the handler's parameter.
        """
        if signal is None and self.wait_for is not None and RecordedLease.find_signal is not None:
            signal = RecordedLease.find_signal(self)
        ended: dict[str, Attribute] = {} if results is None else {"batch": "recorded", "batch_acked": len(results)}
        delivery = self.delivery(
            RecordedLease(results, self.namespace), attributes=self.attributes | ended, progress=progress, signal=signal
        )
        if isinstance(handler, TaskFunction):
            return cast("T", call_as_job(handler._definition.handlers[handler.queue].call, delivery))

        parameters = BulkParameters if getattr(handler, BULK_MARK, False) is True else Parameters
        return handler(*parameters(handler, sys._getframe(1).f_locals).arguments(delivery))

    def delivery(self, leases: RecordedLease, progress: Any = None, **fields: Any) -> HandlerDelivery:
        """Build a delivery of this message. `fields` override the `LeasedMessage` fields of a first delivery."""
        own = {name: getattr(self, name) for name in ("id", "attributes", "group", "priority", "batch", "wait_for")}
        fields = {**own, "deliveries": 1, "progress": progress, **fields}
        message = LeasedMessage(**fields, body=deepcopy(self.body), receipt="", fence=1)
        lease = Lease(message, cast("LeaseKeeper", leases), self.queue or "", 0.0, 0.0)
        delivery = Delivery(message, lease)
        attach_job(delivery)
        return HandlerDelivery(delivery, _InlineLoop())


class RecordedLease:
    """A fake `LeaseKeeper`, for one delivery in a test.

    It records transactions and progress reports. A plain ack, nack, release or reject raises RuntimeError.

    batch_results: the results of the batch that the message follows.
    namespace: the namespace of the message, if the program has named one.
    """

    #: Callback that records the messages of a transaction. None while no recorder is active.
    record_transaction: ClassVar[Callable[[Sequence[dict[str, Any]], str | None], Transacted] | None] = None
    #: Callback that warns of a call that a node refuses, with the reason. None while no recorder is active.
    refuse: ClassVar[Callable[[str, str], None] | None] = None
    #: Callback that returns the value of the signal that a message has got. None while no recorder is active.
    find_signal: ClassVar[Callable[[RecordedMessage], Any] | None] = None

    def __init__(self, batch_results: Sequence[Any] | None, namespace: str | None) -> None:
        self._batch_results = batch_results
        self._namespace = namespace
        self.coding = PayloadCodec()
        #: How the message was settled: the verb (ack, nack, release or reject) and its options. None if it is
        #: unsettled.
        self.settlement: tuple[str, Mapping[str, Any]] | None = None
        #: The last progress that the handler reported.
        self.progress: Any = None
        #: The delivery that a simulated worker has given to a handler.
        self.delivery: HandlerDelivery | None = None

    async def results(self, _batch: str) -> list[Any]:
        return list(self._batch_results or ())

    async def transact(self, operations: Sequence[Any]) -> Transacted:
        if RecordedLease.record_transaction is None:
            raise RuntimeError("the recorder has ended: call the handler within its block")
        if self.settlement is not None and RecordedLease.refuse is not None:
            RecordedLease.refuse("delivery.transact()", "the message is already settled: use one transaction")
        request = [to_api_operation(operation) for operation in operations]
        named = named_namespaces(request)
        namespace = self._namespace or min(named, default=None)
        check_namespaces(named, namespace or "default")
        ack, *others = msgspec.msgpack.decode(encode(request))
        done = RecordedLease.record_transaction(others, namespace)
        self.settlement = "ack", {"result": ack["ack"].get("results", [None])[0]}
        return done

    async def extend(self, _leases: Sequence[Lease], progress: bytes | None = None) -> None:
        if progress is not None:
            self.progress = msgspec.msgpack.decode(progress)

    def drop(self, _lease: Lease) -> None: ...

    def __getattr__(self, name: str) -> NoReturn:
        raise RuntimeError(
            f"a recorded message has no lease, so its handler cannot settle it: call recorder.work(), or {NEEDS_A_NODE}"
        )


class _InlineLoop(WorkerLoop):
    """Runs a delivery's coroutines inline, in the calling thread. Without a node they never suspend."""

    def __init__(self) -> None: ...

    @property
    def is_current_thread(self) -> bool:
        """True in async code, which awaits the delivery's methods itself."""
        return can_await()

    def run(self, coroutine: Coroutine[Any, Any, Any], _on_unclaimed: object = None) -> Any:
        try:
            coroutine.send(None)
        except StopIteration as done:
            return done.value
        raise AssertionError("it has waited")
