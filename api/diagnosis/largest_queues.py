"""Adds the largest queues to the advice of the cause `disk`. Each client learns only of the queues that it may see."""

from collections.abc import Sequence
from functools import partial
from heapq import nlargest
from typing import Final

from msgspec.structs import replace

from raftq.api.diagnosis.cause_types import Cause, format_list
from raftq.api.http import identifiers
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.state.incremental_scans import RECORDS_PER_STEP
from raftq.queues.counters import COUNTS
from raftq.replication.replica import NotLeader

_QUEUES_MAX: Final = 3
_BYTES: Final = COUNTS.index("bytes")
_MIB: Final = 1024 * 1024


async def add_to(ctx: RequestContext, causes: list[Cause]) -> list[Cause]:
    """Return the causes with the longer advice."""
    if not any(cause.type == "disk" for cause in causes):
        return causes

    try:
        sizes = await ctx.shared.scanner.share(ctx, _read_sizes, partial(_read_sizes, ctx))
        visible = await ctx.shared.scanner.map_in_steps(list(sizes.items()), partial(_largest_visible, ctx))
    except NotLeader:  # a node that cannot read its tables still reports the causes
        return causes
    if not visible:
        return causes

    named = format_list([_describe(size, key) for size, key in nlargest(_QUEUES_MAX, visible)])
    advice = f" The most bytes of messages are in {named}."
    return [replace(cause, help=cause.help + advice) if cause.type == "disk" else cause for cause in causes]


async def _read_sizes(ctx: RequestContext) -> dict[str, int]:
    """Return the bytes of each queue that has any, in all namespaces. A partitioned queue counts as a whole."""
    sizes: dict[str, int] = {}

    def read_page(cursor: str | None) -> str | None:
        view = ctx.node.replica.stale()
        page, next_cursor = view.counters_page(None, "", RECORDS_PER_STEP, cursor, oldest=False)
        for queue in page:
            if size := queue.values[_BYTES]:
                key = view.names(queue.key)[-1]
                sizes[key] = sizes.get(key, 0) + size
        return next_cursor

    cursor = await ctx.shared.scanner.step(partial(read_page, None))
    while cursor is not None:
        cursor = await ctx.shared.scanner.step(partial(read_page, cursor))
    return sizes


def _largest_visible(ctx: RequestContext, sizes: Sequence[tuple[str, int]]) -> list[tuple[int, str]]:
    token = ctx.token
    visible = [
        (size, key)
        for key, size in sizes
        if token is None or grants.allows(ctx.node, token, None, *identifiers.split_key(key))
    ]
    return nlargest(_QUEUES_MAX, visible)


def _describe(size: int, key: str) -> str:
    namespace, name = identifiers.split_key(key)
    place = "" if namespace == identifiers.namespace() else f" of the namespace `{namespace}`"
    amount = f"{size // _MIB:,} MiB" if size >= _MIB else f"{size:,} bytes"
    return f"`{name}`{place} ({amount})"
