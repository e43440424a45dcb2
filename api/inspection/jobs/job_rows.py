"""The short description of a job that lists show, for a message in its queue and for one in the archive."""

from typing import Any, Final, Literal

import msgspec

from raftq.api.http import identifiers
from raftq.api.http.response_schemas import Count, Milliseconds, ResponseStruct
from raftq.api.routes.messages.failure_reasons import failure_reason
from raftq.queues import message_format
from raftq.queues.archive import queries
from raftq.queues.archive.records import Messages
from raftq.queues.blocks import Block
from raftq.queues.message_format import UnpackedMessage
from raftq.queues.views.handler_names import HANDLER_CHARACTERS_MAX, handler_of
from raftq.queues.views.view import PeekedMessage, View
from raftq.requests import ArchiveOutcome

StateName = Literal["running", "ready", "retrying", "waiting", "scheduled", "dead", "finished"]

_PREVIEW_BYTES: Final = 200


class ListedJob(ResponseStruct, kw_only=True, omit_defaults=True):
    """A job in a list. Fields that do not apply to its state are omitted."""

    #: The queue or partition that holds the message, or from which it was archived.
    queue: str
    id: str
    state: StateName
    #: The first 200 bytes of the body, as JSON text. Omitted for a binary body, and if the archive keeps no bodies.
    preview: str | None = None
    #: The message's attribute `kind`, or its Celery or Django task, or else the only handler of its queue.
    handler: str | None = None
    #: How often a worker got the message. For a dead letter, these are the attempts in its queue of origin.
    attempts: Count
    #: The reason of the last failure.
    error: str | None = None
    #: A worker has released the job, so its `error` may be outdated.
    released: bool = False
    enqueued_at_ms: Milliseconds
    #: The worker of a running or finished job, and when it leased the message.
    worker: str | None = None
    started_at_ms: Milliseconds | None = None
    #: The name of the signal for which the job waits.
    wait_for: str | None = None
    #: After a wait: the name of the signal, and either the first 200 bytes of its value as JSON text, or `timed_out`.
    #: An archive without bodies keeps only the name.
    waited_for: str | None = None
    signal: str | None = None
    timed_out: bool = False
    #: When a retry or a scheduled job becomes ready, or a wait times out.
    due_ms: Milliseconds | None = None
    #: When the job finished, or became a dead letter.
    ended_at_ms: Milliseconds | None = None
    #: How a finished job left its queue.
    outcome: ArchiveOutcome | None = None
    #: The queue that a dead letter came from.
    origin: str | None = None
    #: The schedule that sent the message, and the time of its tick.
    schedule: str | None = None
    tick_at_ms: Milliseconds | None = None


def live_job(view: View, key: str, peeked: PeekedMessage, state: StateName) -> ListedJob:
    queue_number = view.number_of(key)
    message = message_format.unpack_message(peeked.data)
    dead = message.extension.dead
    ended = dead if state == "dead" else None
    return ListedJob(
        queue=identifiers.queue_name(key),
        id=identifiers.message_id(queue_number, peeked.priority, peeked.number),
        state=state,
        attempts=(ended or peeked).deliveries,
        error=failure_reason(peeked),
        released=ended is None and _is_released(view, queue_number, peeked),
        enqueued_at_ms=(ended or peeked).enqueued_at_ms,
        worker=peeked.worker,
        started_at_ms=peeked.leased_at_ms,
        wait_for=message.extension.awaited_name,
        due_ms=peeked.due_ms,
        ended_at_ms=None if ended is None else ended.dead_at_ms,
        origin=None if dead is None else identifiers.queue_name(dead.queue),
        **_content_fields(message),
    )


def _is_released(view: View, queue_number: int, peeked: PeekedMessage) -> bool:
    if peeked.state == "ready":  # it does not show whether its release or its failure came last
        return peeked.nack_reason is not None and peeked.deliveries > peeked.failures
    return view.is_released_after_failure(queue_number, peeked)


def finished_job(key: str, record: Messages) -> ListedJob:
    """Describe an archive record with exactly one message. `key` is the queue under which it is archived."""
    block = Block(record.block)
    name = identifiers.queue_name(key)
    [data] = block.messages(0, 1)
    worker, started_at_ms = queries.last_lease_of(record, record.first)
    errors = [attempt.error for attempt in queries.attempts_of(record, record.first) if attempt.error]
    return ListedJob(
        queue=name if record.partition is None else f"{name}.{record.partition}",
        id=identifiers.message_id(record.queue_number, record.priority, record.first),
        state="finished",
        attempts=record.deliveries,
        error=None if record.outcome == "acked" else _final_error(record.reason, errors),
        enqueued_at_ms=block.enqueued_at_ms,
        worker=worker or None,
        started_at_ms=started_at_ms,
        ended_at_ms=record.at_ms,
        outcome=record.outcome,
        **_content_fields(message_format.unpack_message(data), has_body=record.has_bodies),
    )


def _final_error(reason: str, attempt_errors: list[str]) -> str | None:
    """Choose the same text as `failure_reason` does for the dead letter."""
    if reason.startswith("rejected: "):
        return reason.removeprefix("rejected: ")
    return attempt_errors[-1] if attempt_errors else reason or None


def _content_fields(message: UnpackedMessage, *, has_body: bool = True) -> dict[str, Any]:
    fields = _signal_fields(message.extension, has_body=has_body)
    if has_body and message.kind == message_format.JSON:
        fields["preview"] = message.body[:_PREVIEW_BYTES].decode(errors="ignore")
    fields["handler"] = handler_of(message)
    attributes = _decode_attributes(message.attributes)
    schedule = attributes.get("schedule")
    tick_at_ms = attributes.get("tick_at_ms")
    if isinstance(schedule, str) and type(tick_at_ms) is int and 0 <= tick_at_ms < 10**13:
        fields["schedule"] = schedule[:HANDLER_CHARACTERS_MAX]
        fields["tick_at_ms"] = tick_at_ms
    return fields


def _signal_fields(extension: message_format.Extension, *, has_body: bool) -> dict[str, Any]:
    if extension.signal is None:
        return {}
    if not has_body:  # the archive has replaced any value with the mark of a timeout
        return {"waited_for": extension.wait_for}
    if extension.signal == message_format.TIMED_OUT:
        return {"waited_for": extension.wait_for, "timed_out": True}
    return {"waited_for": extension.wait_for, "signal": extension.signal[:_PREVIEW_BYTES].decode(errors="ignore")}


def _decode_attributes(text: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(text, type=dict[str, Any]) if text else {}
    except msgspec.DecodeError:  # a number is out of range
        return {}
