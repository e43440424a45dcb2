"""Proposes a publish. The body filters of a large one are matched first, in steps that do not block the loop."""

import asyncio
from collections.abc import Iterator
from typing import Final

from msgspec.structs import asdict

from raftq.api.http.problems import Problem
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import propose, read_before_change
from raftq.api.request.reads import linearizable_view
from raftq.queues import message_format
from raftq.queues.enqueue import count_per_part
from raftq.queues.features.topics import filters, publishing
from raftq.queues.features.topics.publishing import Publish, Published, PublishMatched
from raftq.queues.features.topics.topics import cached_filter
from raftq.replication.replica import Committed

#: A step parses about this many bytes, or one larger body. The state machine matches a smaller publish itself.
STEP_BYTES: Final = 32 * 1024
#: If the filters change this often during one request, the state machine matches them, so that the request ends.
ROUNDS_MAX: Final = 5


async def propose_publish(ctx: RequestContext, command: Publish) -> tuple[Published, Committed]:
    """Raises like `propose`."""
    is_large = _size(command) > STEP_BYTES
    if is_large:
        texts = read_before_change(ctx, lambda view: view.target_filters(command.topic)) or []
        for _ in range(ROUNDS_MAX):
            matched = PublishMatched(**asdict(command), matches=await _match(ctx, command, texts))
            try:
                return await propose(ctx, matched, Published, command.topic)
            except Problem as problem:
                if problem.fields.get("reason") != publishing.FILTERS_CHANGED:
                    raise
            texts = (await linearizable_view(ctx)).target_filters(command.topic)
    return await propose(ctx, command, Published, command.topic)


def _size(command: Publish) -> int:
    return sum(message_format.plain_blob_size(part.blob) for part in command.parts)


async def _match(ctx: RequestContext, command: Publish, texts: list[bytes]) -> dict[bytes, bytes]:
    """Return `PublishMatched.matches` for the filters `texts`."""
    matches = {text: bytearray() for text in texts if cached_filter(text).reads_body}
    if not matches or _will_be_refused(command, len(texts)):
        return {}
    steps = _match_in_steps(command, matches)
    has_more = True
    while has_more:
        async with ctx.shared.matching_lock:
            if ctx.disconnected:
                raise ConnectionResetError("the client closed the connection")
            has_more = next(steps, False)
            await asyncio.sleep(0)
    return {publishing.filter_digest(text): bytes(found) for text, found in matches.items()}


def _will_be_refused(command: Publish, subscriptions: int) -> bool:
    """The state machine checks these limits before the matches."""
    copies = sum(count_per_part(command.parts)) * subscriptions
    return copies > publishing.COPIES_MAX or _size(command) * subscriptions > publishing.COPIED_BYTES_MAX


def _match_in_steps(command: Publish, matches: dict[bytes, bytearray]) -> Iterator[bool]:
    """Append to the matches of each filter, and yield True after each step."""
    parsed_filters = [(cached_filter(text), found) for text, found in matches.items()]
    step_bytes = 0
    for attributes, message in publishing.filter_inputs(command):
        body = message.body
        parsed_body = filters.parse_body(body)
        for message_filter, found in parsed_filters:
            found.append(message_filter.matches_parsed(attributes, parsed_body))
        del parsed_body  # it is many times as large as the text, and other requests run next
        step_bytes += len(body)
        if step_bytes >= STEP_BYTES:
            step_bytes = 0
            yield True
