"""Finds out what a new retention does to stored messages, for `raftq apply`, `raftq queues set` and `create`."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

import msgspec

from raftq.client.errors import Forbidden, NotFound, is_missing
from raftq.client.operations.base import queue_path, read_request
from raftq.common.queue_names import implicit_dead_letter_queue

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient

#: The settings whose change can discard messages.
SETTINGS: Final = frozenset({"retention_seconds", "dead_letter_queue"})
#: How long the node may search before it responds.
_SEARCH_SECONDS: Final = 3.0


class Effect(msgspec.Struct):
    """What a retention does to the messages of a queue, or of a dead-letter queue that follows it."""

    queue: str
    discards: bool
    summary: str


class _Preview(msgspec.Struct):
    effects: list[Effect]


async def read_effects(client: AsyncClient, queue: str, settings: Mapping[str, Any]) -> list[Effect]:
    """Return the effects of giving the queue these settings, and no others. The queue need not exist."""
    seconds = settings.get("retention_seconds")
    dead_letter_queue = settings.get("dead_letter_queue")
    request = read_request(
        queue_path(queue, "/retention"), retention_seconds=seconds, dead_letter_queue=dead_letter_queue
    )

    try:
        preview = await client._exchange(request._replace(wait_seconds=_SEARCH_SECONDS, may_lack_route=True), _Preview)
    except NotFound as error:
        if not is_missing(error):  # a proxy has responded
            raise
        return [] if seconds is None else await _estimate(client, queue, seconds, dead_letter_queue)
    return preview.effects


def describe(effects: Iterable[Effect]) -> str:
    """Return the summaries as one text, in which a loss stands out."""
    return "; ".join(
        effect.summary.replace("discards", "DISCARDS", 1) if effect.discards else effect.summary for effect in effects
    )


async def _estimate(client: AsyncClient, queue: str, seconds: float, dead_letter_queue: str | None) -> list[Effect]:
    """Judge by the counts, since a node of the last release lacks the route. A retry of any age counts as too old."""
    implicit = implicit_dead_letter_queue(queue)
    names = [queue] if dead_letter_queue is None else []
    if dead_letter_queue != implicit:
        names.append(implicit)

    effects = []
    for name in names:
        with suppress(NotFound, Forbidden):
            before = await client.queue_settings(name)
            stats = await client.stats(name)

            own_seconds = before["retention_seconds"]
            is_shorter = own_seconds is None or (name == queue and seconds < own_seconds)
            loses_dead_letter_queue = name == queue and before["dead_letter_queue"] is not None
            oldest = stats["oldest_ready_seconds"]
            old_ready = stats["ready"] if oldest is None or oldest >= seconds else 0

            count = old_ready + stats["delayed"] + stats["leased"]
            if count and (is_shorter or loses_dead_letter_queue):
                summary = f"discards up to {count:,} of the messages in {name} (this node is too old to tell how many)"
                effects.append(Effect(name, discards=True, summary=summary))
    return effects
