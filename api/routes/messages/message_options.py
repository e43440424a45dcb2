"""Translates the rarely used message options (such as `batch`, `then` and `expires_seconds`) into commands."""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

import msgspec

from raftq.api.http import identifiers, problems
from raftq.api.http.request_schemas import FollowUpRequest, MessageRequest, milliseconds
from raftq.api.http.responses import JSON, MSGPACK
from raftq.api.request import auth
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages import message_content
from raftq.api.routes.messages.enqueue_blobs import sender_name, split_into_parts
from raftq.queues import commands, message_format
from raftq.queues.commands import (
    BATCH_ATTRIBUTES,
    AppliedOption,
    DeadStep,
    EnqueuePart,
    FollowUp,
    InBatch,
    MessageOption,
    TopicKey,
)
from raftq.queues.features.batches.commands import CHAIN_MAX
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.unique_jobs import HoldsId
from raftq.queues.records import QueueKey

#: Maximum number of follow-up messages in all `then` lists of one request. More would block the event loop too long.
FOLLOW_UPS_MAX = 3_000

_NULL = {JSON: msgspec.Raw(b"null"), MSGPACK: msgspec.Raw(b"\xc0")}


def enqueue_command(
    ctx: RequestContext,
    queue: QueueKey,
    messages: Sequence[MessageRequest],
    parts: list[EnqueuePart],
    request: commands.RequestKey | None,
    auto_create: bool,
) -> commands.Enqueue:
    """Return the command that enqueues the messages with their options. Raises Problem 403, 413 or 422.

    `parts` is the result of `split_into_parts` for the same messages.
    """
    options = _options(ctx, messages)
    if not options:
        return commands.Enqueue(queue, parts, request, auto_create)
    return commands.EnqueueWithOptions(queue, parts, request, auto_create, options)


def publish_command(
    ctx: RequestContext,
    topic: TopicKey,
    messages: Sequence[MessageRequest],
    parts: list[EnqueuePart],
    request: commands.RequestKey | None,
) -> commands.Publish:
    """Return the command that publishes the messages with their options, like `enqueue_command`."""
    refuse_options(messages, "messages[{}]." if len(messages) > 1 else "", "batch", "then", "wait_for")
    options = _options(ctx, messages)
    if not options:
        return commands.Publish(topic, parts, request)
    return commands.PublishWithOptions(topic, parts, request, options=options)


def has_options(messages: Sequence[MessageRequest]) -> bool:
    """Return whether one of the messages has an option. Most have none, so this check must be cheap."""
    for item in messages:  # `any` over a generator takes twice as long
        if item.batch is not None or item.then or item.dedup_until is not None or item.expires_seconds is not None:
            return True
        if item.wait_for is not None:
            return True
    return False


def _options(ctx: RequestContext, messages: Sequence[MessageRequest]) -> list[AppliedOption]:
    if not has_options(messages):
        return []
    check_follow_up_count([item.then for item in messages])
    return [selection for build in _OPTION_BUILDERS for selection in _option_runs(ctx, messages, build)]


def check_follow_up_count(then_lists: Sequence[Sequence[FollowUpRequest] | None]) -> None:
    """Raises Problem 413 if the request has too many follow-up messages, or they are chained too deeply."""
    if sum(map(count_follow_ups, then_lists)) > FOLLOW_UPS_MAX:
        detail = f"A request has at most {FOLLOW_UPS_MAX:,} messages in all `then`, {CHAIN_MAX} after each other"
        raise problems.too_large("then", f"{detail}: send fewer at once.")


def count_follow_ups(then: Sequence[FollowUpRequest] | None, depth: int = 1) -> int:
    """Count the follow-up messages recursively. Return more than FOLLOW_UPS_MAX if they are nested too deeply."""
    if not then:
        return 0
    return (
        FOLLOW_UPS_MAX + 1 if depth > CHAIN_MAX else sum([1 + count_follow_ups(item.then, depth + 1) for item in then])
    )


def _option_runs(ctx: RequestContext, messages: Sequence[MessageRequest], build: _OptionBuilder) -> list[AppliedOption]:
    """Build one option for each run of consecutive messages for which `build` returns an equal option."""
    if len(messages) == 1:
        option = build(ctx, messages[0], "")
        return [] if option is None else [AppliedOption(_raw(option))]
    options = [build(ctx, message, f"messages[{position}].") for position, message in enumerate(messages)]
    runs: list[AppliedOption] = []
    for option, run in groupby(range(len(messages)), options.__getitem__):
        if option is not None:
            positions = list(run)
            runs.append(AppliedOption(_raw(option), None if len(positions) == len(messages) else positions))
    return runs


def _raw(option: MessageOption) -> msgspec.Raw:
    return msgspec.Raw(commands.encode(option))


def _batch_option(ctx: RequestContext, message: MessageRequest, field: str) -> InBatch | None:
    if message.batch is None and not message.then:
        return None
    batch = None if message.batch is None else identifiers.queue_key(message.batch, f"{field}batch")
    kind = DeadStep if getattr(message, "dead_letter_then", None) else InBatch  # only a copy has the field
    return kind(batch, build_follow_ups(ctx, message.then or [], f"{field}then"))


def _expiry_option(_ctx: RequestContext, message: MessageRequest, _field: str) -> Expires | None:
    return None if message.expires_seconds is None else Expires(milliseconds(message.expires_seconds))


def dedup_until_option(_ctx: RequestContext, message: MessageRequest, field: str) -> HoldsId | None:
    """Validate the message's `dedup_until`, and return the command option for it, or None if it is not set.

    The option does not carry the value: `split_into_parts` encodes the value as a prefix of the dedup id.
    """
    if message.dedup_until is None:
        return None
    if message.dedup_id is None:
        raise problems.invalid(f"{field}dedup_until", "needs a dedup_id: pass one, or leave out dedup_until")
    if message.replace_key is not None:
        raise problems.invalid(f"{field}dedup_until", "keeps the first message, and replace_key the last: give one")
    return HoldsId()


def _wait_option(_ctx: RequestContext, message: MessageRequest, _field: str) -> commands.Waits | None:
    return None if message.wait_for is None else commands.Waits()


#: Returns one option of a message, or None if it is not set. The string is the message's path, for error messages.
_OptionBuilder = Callable[[RequestContext, MessageRequest, str], MessageOption | None]
_OPTION_BUILDERS: tuple[_OptionBuilder, ...] = (_batch_option, _expiry_option, dedup_until_option, _wait_option)


def refuse_options(messages: Sequence[MessageRequest], field: str, *options: str) -> None:
    """Raises Problem 422 if one of the messages sets one of the fields named in `options`.

    `field` is a format string for the message's path in the error, such as `messages[{}].`.
    """
    for position, message in enumerate(messages):
        for name in options:
            if getattr(message, name) is not None:
                raise problems.invalid(f"{field.format(position)}{name}", "is only for messages that are enqueued")


def target_queues(messages: Sequence[MessageRequest]) -> Iterator[str]:
    """Yield the target queue of each follow-up of these messages, at any depth."""
    pending = [later for item in messages if item.then for later in item.then]
    for message in pending:
        yield message.queue
        pending += message.then or ()


def build_follow_ups(ctx: RequestContext, messages: Sequence[FollowUpRequest], field: str) -> list[FollowUp]:
    """Validate and pack the follow-up messages of a batch or a message. Raises Problem 403, 413 or 422."""
    return [_build_follow_up(ctx, message, f"{field}[{position}].") for position, message in enumerate(messages)]


def _build_follow_up(ctx: RequestContext, message: FollowUpRequest, field: str) -> FollowUp:
    queue = identifiers.queue_key(message.queue, f"{field}queue")
    auth.require(ctx, "produce", message.queue)
    for name in ("dedup_id", "replace_key"):
        if getattr(message, name) is not None:
            raise problems.invalid(f"{field}{name}", "leave it out: this message is sent exactly once")
    if message.takes_result:
        if len(message.body):
            raise problems.invalid(f"{field}body", "leave it out: the body is the result")
        message = msgspec.structs.replace(message, body=_NULL[ctx.content_type], encoding=None)
    packed = message_content.pack(message, ctx.content_type, field, ctx.node.limits)
    attributes = message_format.unpack_message(packed).attributes if message.attributes is not msgspec.UNSET else b""
    for name in BATCH_ATTRIBUTES if attributes else ():
        if name in msgspec.json.decode(attributes):
            raise problems.invalid(f"{field}attributes", f"{name} is set when it is sent: choose another name")
    [part] = split_into_parts([message], [packed], sender_name(ctx))
    options = [option for build in _OPTION_BUILDERS if (option := build(ctx, message, field)) is not None]
    if message.when is not None:
        options.append(SendCondition(message.when))
    return FollowUp(queue, part, [_raw(option) for option in options], message.takes_result)
