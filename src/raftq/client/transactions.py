"""The operations of an atomic transaction: `client.transact([Ack("orders", [receipt]), Enqueue("invoices",
[message])])`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

import msgspec

from raftq.client.encoding.body_encoding import as_new_message, prepare_messages
from raftq.client.models import NewMessage, NextMessage
from raftq.common.url_secrets import hidden_failure_fields
from raftq.requests import NackOperation, RejectOperation, ReleaseOperation, SettleOperation


class Enqueue(msgspec.Struct, frozen=True):
    """Enqueue messages into a queue."""

    queue: str
    messages: Sequence[NewMessage]


class Ack(SettleOperation, frozen=True):
    """Ack messages: their work is done. `results` has the job results, one JSON value per receipt. Queues with
    `result_seconds` store them.
    """

    results: Sequence[Any] | None = None


class Nack(NackOperation, frozen=True):
    """Return messages to the queue and count a failure."""


class Release(ReleaseOperation, frozen=True):
    """Return messages to the queue without counting a failure. They become ready after `delay_seconds`.
    `pause_seconds` also pauses the queue, for at most an hour.
    """


class _RejectMeta(msgspec.StructMeta):
    """Celery's exception is called `Reject`, so ported tasks call this operation with that exception's arguments."""

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        try:
            return super().__call__(*arguments, **keywords)
        except TypeError as error:
            advice = "Reject is an operation of a transaction. To reject a job, raise raftq.Rejected(reason)"
            raise TypeError(f"{error}. {advice}") from None


class Reject(RejectOperation, frozen=True, metaclass=_RejectMeta):
    """Dead-letter messages at once, in a transaction. A job raises `Rejected` instead."""


#: An operation of a transaction: one of the classes above, a mapping with the API's field names (`{"ack": {"queue":
#: "orders", "receipts": [...]}}`), or a message from `handler.message(body)`, which is enqueued.
Operation = Enqueue | Ack | Nack | Release | Reject | NextMessage | Mapping[str, Any]


def to_api_operation(operation: Operation) -> Mapping[str, Any]:
    """Return the operation in the API's format: a mapping from its name, such as `ack`, to its fields."""
    if isinstance(operation, Mapping):
        return {verb: _without_secrets(fields) for verb, fields in operation.items()}
    if isinstance(operation, NextMessage):
        if operation.when is not None:
            raise ValueError("a transaction enqueues this message at once: leave out when, or pass the message in then")
        operation = Enqueue(operation.queue, [operation])
    if isinstance(operation, Enqueue):
        operation = Enqueue(
            operation.queue,
            prepare_messages([as_new_message(message, operation.queue) for message in operation.messages]),
        )
    return {type(operation).__name__.lower(): _without_secrets(operation)}


def _without_secrets(fields: Any) -> Any:
    if isinstance(fields, NackOperation | ReleaseOperation | RejectOperation):
        return msgspec.structs.replace(fields, **hidden_failure_fields(msgspec.structs.asdict(fields)))
    if isinstance(fields, Mapping) and (hidden := hidden_failure_fields(fields)):
        return {**fields, **hidden}
    return fields


def receipts_in(fields: Any) -> Collection[Any]:
    """Return the receipts of a settlement, which is a mapping or an object. Invalid ones are left to the node."""
    receipts = fields.get("receipts") if isinstance(fields, Mapping) else getattr(fields, "receipts", None)
    return receipts if isinstance(receipts, Collection) else ()


def receipts_of(operation: Mapping[str, Any]) -> list[Any]:
    """Return the receipts of an operation of a transaction."""
    return [receipt for fields in operation.values() for receipt in receipts_in(fields)]
