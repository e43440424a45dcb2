"""The route that says what a new retention would do to the messages that are already stored.

`raftq apply`, `raftq queues set` and the dashboard all ask for a confirmation by its response. Only a node knows which
dead-letter queues follow a retention, and it needs no grant to read the ages of their messages.
"""

from collections.abc import Iterator
from functools import partial
from time import monotonic
from typing import Final, Literal, NamedTuple

from raftq.api.http import identifiers
from raftq.api.http.request_schemas import milliseconds
from raftq.api.http.response_schemas import ResponseStruct
from raftq.api.http.responses import Response
from raftq.api.request.context import RequestContext
from raftq.api.request.reads import requested_view, seconds_parameter
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.common.queue_names import implicit_key
from raftq.queues.views.view import QueueInfo, View
from raftq.requests import RETENTION_SECONDS_MAX

#: How long a request searches for old retries. Those that it has not seen by then count as too old.
SEARCH_SECONDS_MAX = 3.0

type RetryState = Literal["delayed", "leased"]

#: The states from which a delivered message can become ready again, and what one and several such messages are called.
_RETRY_NOUNS: Final[dict[RetryState, tuple[str, str]]] = {
    "delayed": ("delayed retry", "delayed retries"),
    "leased": ("leased message that is not acked", "leased messages that are not acked"),
}


class RetentionEffect(ResponseStruct):
    """What the retention would do to the messages of one queue."""

    queue: str
    #: Whether the queue would discard messages that are already too old, or whose age could not be read.
    discards: bool
    #: Continues the sentence "The retention ...", as in `discards up to 2 dead letters in jobs.dead`.
    summary: str


class RetentionPreview(ResponseStruct):
    """What a retention would do to stored messages."""

    #: Whether any of the `effects` discards messages.
    discards: bool
    #: The queue itself, and then the dead-letter queues that follow its retention. Unaffected ones are left out.
    effects: list[RetentionEffect]


class _StricterRetention(NamedTuple):
    """A queue that would keep its messages for less time, or would no longer keep the expired ones."""

    info: QueueInfo
    retention_ms: int
    #: The key of the queue that would get the expired messages. None if they are discarded.
    dead_letter_queue: str | None


async def preview(ctx: RequestContext) -> Response:
    """GET /v1/queues/{queue}/retention?retention_seconds=&dead_letter_queue=: Say what these two settings would do to
    the stored messages and dead letters. An omitted parameter means that the queue would lack that setting. The request
    changes nothing, and the queue need not exist.
    """
    seconds = seconds_parameter(ctx, "retention_seconds", minimum=1, maximum=RETENTION_SECONDS_MAX)
    retention_ms = None if seconds is None else milliseconds(seconds)
    name = ctx.query.get("dead_letter_queue")
    dead_letter_queue = identifiers.queue_key(name, "query.dead_letter_queue") if name else None

    view = await requested_view(ctx)
    stricter = list(_stricter_retentions(view, ctx.queue, retention_ms, dead_letter_queue))

    deadline = monotonic() + SEARCH_SECONDS_MAX
    with ctx.shared.scanner.permit(ctx):
        found = [await _effect(ctx, retention, deadline) for retention in stricter]

    effects = [effect for effect in found if effect is not None]
    return ctx.respond(RetentionPreview(any(effect.discards for effect in effects), effects))


def _stricter_retentions(
    view: View, key: str, retention_ms: int | None, dead_letter_queue: str | None
) -> Iterator[_StricterRetention]:
    if retention_ms is None:  # an implicit dead-letter queue then follows its source again
        inheritance = view.inheritance(key)
        retention_ms = None if inheritance is None else inheritance.retention_ms
    if retention_ms is None:
        return

    if (info := view.queue(key)) is not None:
        before_ms = view.retention_ms(key, info.settings)
        is_shorter = before_ms is None or retention_ms < before_ms
        loses_dead_letter_queue = dead_letter_queue is None and info.settings.dead_letter_queue is not None
        if is_shorter or loses_dead_letter_queue:
            yield _StricterRetention(info, retention_ms, dead_letter_queue)

    heir = implicit_key(key)
    inheritance = view.inheritance(heir)
    settings = view.settings(heir)
    is_implicit = inheritance is not None and inheritance.source == key and heir != dead_letter_queue
    if is_implicit and settings is not None and settings.retention_ms is None:
        yield from _stricter_retentions(view, heir, retention_ms, settings.dead_letter_queue)


async def _effect(ctx: RequestContext, retention: _StricterRetention, deadline: float) -> RetentionEffect | None:
    info = retention.info
    name = identifiers.queue_name(info.key)
    is_heir = info.key != ctx.queue
    place = f" in {name}" if is_heir else ""
    nouns = ("dead letter", "dead letters") if is_heir else ("waiting message", "waiting messages")
    ready = _count(info.ready, *nouns) + place

    # A quarantined queue reports no age.
    age_ms = None if info.oldest_ready_ms is None else ctx.node.replica.wall_ms() - info.oldest_ready_ms
    has_old_ready = info.ready > 0 and (age_ms is None or age_ms >= retention.retention_ms)
    age = "" if age_ms is None else f" (the oldest has waited {age_ms / 1000:,.0f} s)"
    expiring = [f"up to {ready}{age}"] if has_old_ready else []

    if retention.dead_letter_queue is None:
        for state, count in _retry_counts(info):
            is_too_old = await _has_old_retry(ctx, retention, state, deadline)
            if is_too_old is not False:
                doubt = "" if is_too_old else " (their age could not be read)"
                expiring.append(f"up to {_count(count, *_RETRY_NOUNS[state])}{place}{doubt}")

    if expiring and retention.dead_letter_queue is None:
        return RetentionEffect(name, discards=True, summary=f"discards {' and '.join(expiring)}")
    if expiring and retention.dead_letter_queue is not None:
        target = identifiers.queue_name(retention.dead_letter_queue)
        return RetentionEffect(name, discards=False, summary=f"moves to {target} {expiring[0]}")
    if info.ready and retention.dead_letter_queue is None:
        return RetentionEffect(name, discards=False, summary=f"also applies to {ready}, which can expire later")
    return None


def _retry_counts(info: QueueInfo) -> Iterator[tuple[RetryState, int]]:
    if info.delayed:
        yield "delayed", info.delayed
    if info.leased:
        yield "leased", info.leased


async def _has_old_retry(
    ctx: RequestContext, retention: _StricterRetention, state: RetryState, deadline: float
) -> bool | None:
    """Return whether a message will be past the retention when it is ready again, or None if that is unknown."""
    replica = ctx.node.replica
    info = retention.info

    def read(key: str, cursor: str | None) -> tuple[bool | None, str | None]:
        view = replica.stale()
        if view.settings(key) is None or view.queue_quarantine(key) is not None:
            return None, None

        # Retention begins after an initial delay, so only a message that was delivered can be too old.
        if state == "delayed":
            messages, cursor = view.peek_delayed(key, RECORDS_PER_STEP, cursor, retries=True)
        else:
            messages, cursor = view.peek(key, state, RECORDS_PER_STEP, cursor)

        ages_ms = ((message.due_ms or replica.wall_ms()) - message.enqueued_at_ms for message in messages)
        return any(age_ms >= retention.retention_ms for age_ms in ages_ms), cursor

    for key in [f"{info.key}.{index}" for index in range(info.partitions or 0)] or [info.key]:
        is_too_old, cursor = await ctx.shared.scanner.step(partial(read, key, None))
        while is_too_old is False and cursor is not None:
            if monotonic() >= deadline:
                return None
            is_too_old, cursor = await ctx.shared.scanner.step(partial(read, key, cursor))

        if is_too_old is not False:
            return is_too_old
    return False


def _count(count: int, singular: str, plural: str) -> str:
    return f"{count:,} {singular if count == 1 else plural}"
