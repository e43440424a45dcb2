"""`TaskDefinition`: what a declared task knows, and the messages that its calls become."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from raftq.client.encoding.body_encoding import check_sendable
from raftq.client.encoding.kinds import MARK
from raftq.client.encoding.recipients import addressed
from raftq.client.models import NextMessage, as_copied
from raftq.requests import EXTERNAL_ID
from raftq.worker.arguments.kind_routing import with_kind
from raftq.worker.enqueuing.submission import Submission
from raftq.worker.enqueuing.worker_client import ResultReader, WorkerClient
from raftq.worker.tasks.call_options import merged_options, refuse_early_expiry
from raftq.worker.tasks.handler import CALL_MARKS, CONVERTED, KEEPS_RESULT, RESULT_PARAMETER, TaskHandler
from raftq.worker.tasks.signature import EncodedCall, Misfit, TaskSignature


class TaskDefinition(NamedTuple):
    name: str
    signature: TaskSignature
    #: By queue. Jobs go to the first, unless the caller chooses another.
    handlers: Mapping[str, TaskHandler]
    client: WorkerClient
    #: The options of the decorator that belong to each message, such as `priority`.
    defaults: Mapping[str, Any]

    def add_result_readers(self) -> None:
        """Let the worker convert the result of a chain that ends with this task."""
        for queue, handler in self.handlers.items():
            keeps_results = handler.result_seconds is not None
            reader = ResultReader(queue, lambda: self.name, self.signature.read_result, keeps_results)
            self.client.result_readers.append(reader)

    def with_options(self, earlier: Mapping[str, Any], changes: Mapping[str, Any]) -> dict[str, Any]:
        """Raises TypeError or ValueError."""
        options = merged_options(self.name, earlier, changes)
        if (queue := self.queue_of(options)) not in self.handlers:
            raise ValueError(f"no worker would run {self.name} in {queue!r}: declare queue={[*self.handlers, queue]}")
        return options

    def queue_of(self, options: Mapping[str, Any]) -> str:
        queue: str = options.get("queue", next(iter(self.handlers)))
        return queue

    def submission(self, options: Mapping[str, Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Submission:
        """Build the message for the arguments of `enqueue`. Raises TypeError or ValueError."""
        message = self.message(options, args, kwargs)
        check_sendable(message, message.queue)
        return Submission(message.queue, [message], "outbox" not in options, self.name)

    def bulk_submission(self, options: Mapping[str, Any], messages: Sequence[NextMessage], atomic: bool) -> Submission:
        queue = messages[0].queue if messages else self.queue_of(options)
        return Submission(queue, messages, "outbox" not in options, self.name, is_bulk=True, atomic=atomic)

    def message(self, options: Mapping[str, Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> NextMessage:
        if "dedup_until" in options and "dedup_id" not in options:
            raise ValueError(f"dedup_until needs a key: write {self.name}.using(dedup_id=..., dedup_until=...)")
        return self._build_call(options, self.signature.encode(args, kwargs))

    def message_with_result(self, options: Mapping[str, Any]) -> NextMessage:
        parameter = self.signature.result_parameter()
        if options.get("when") in ("failed", "always"):
            try:
                self.signature.decode({parameter: None})
            except Misfit:
                raise TypeError(
                    f"a step that fails has no result, and {self.name} does not take None: call message(...) instead, "
                    f"or add `| None` to the type of {parameter!r}"
                ) from None
        return self._build(options, {RESULT_PARAMETER: parameter}, takes_result=True)

    def message_of_schedule(self, arguments: Any, **of_schedule: Any) -> NextMessage:
        if not isinstance(arguments, Mapping):
            raise TypeError(
                f'the body of a schedule has the arguments of {self.name} by name, as in body={{"days": 30}}'
            )
        if "expires_seconds" in self.defaults:
            raise ValueError(
                'the job of a schedule cannot expire: to keep ticks from piling up, use dedup_until="leased"'
            )
        return self._build_call({**self.defaults, **of_schedule}, self.signature.encode((), arguments))

    def _build_call(self, options: Mapping[str, Any], call: EncodedCall) -> NextMessage:
        marks = {CONVERTED: " ".join(sorted(call.converted))} if call.converted else {}
        return self._build(options, marks, body=as_copied(call.body))

    def _build(self, options: Mapping[str, Any], marks: Mapping[str, str], **fields: Any) -> NextMessage:
        refuse_early_expiry(options)

        queue = self.queue_of(options)
        own = dict(options.get("attributes", {}))
        for mark in CALL_MARKS:  # a job may pass its attributes on
            own.pop(mark, None)
        if self.handlers[queue].result_seconds is not None:
            own[KEEPS_RESULT] = True
        if "external_id" in options:
            own[EXTERNAL_ID] = options["external_id"]

        attributes = with_kind({**own, **marks}, self.name, queue)
        if attributes.get(MARK) != queue:
            raise ValueError(f"the attributes leave no room for the name of {self.name}: pass fewer or shorter ones")

        fields = {**options, **fields, "queue": queue, "attributes": addressed(attributes, self.client)}
        fields.pop("outbox", None)
        fields.pop("external_id", None)
        return NextMessage(**fields)
