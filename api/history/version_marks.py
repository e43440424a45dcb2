"""The marks of a history that show when workers began to run another version of their application."""

from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from raftq.api.history.stats_history import HistoryMark
from raftq.api.http import identifiers
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.api.request.peer_client import query_peers
from raftq.api.trackers.worker_starts import WorkerStart, deployments

PEER_CALL: Final = "worker-starts"
#: The deployments of one version to several queues within this time get one mark.
_SAME_DEPLOYMENT_MS: Final = 300_000
_MARKS_MAX: Final = 100


async def of_queue(ctx: RequestContext) -> list[HistoryMark]:
    """Return the marks of the request's queue. A partition also has those of its partitioned queue."""
    keys = ctx.node.replica.stale().names(ctx.queue)
    per_node = await _query_starts(ctx, keys[-1])
    return list(
        map(_mark, deployments([start for starts in per_node for key in keys for start in starts.get(key, ())]))
    )


async def of_namespace(ctx: RequestContext) -> list[HistoryMark]:
    """Return the marks of all queues in the request's namespace on which the token has a scope."""
    per_node = await _query_starts(ctx, f"{identifiers.namespace()}/")

    def read(keys: Sequence[str]) -> list[tuple[WorkerStart, str]]:
        return [
            (start, key)
            for key in keys
            if ctx.token is None or grants.allows(ctx.node, ctx.token, None, *identifiers.split_key(key))
            for start in deployments([start for starts in per_node for start in starts.get(key, ())])
        ]

    found = await ctx.shared.scanner.map_in_steps(list({key for starts in per_node for key in starts}), read)
    marks: list[HistoryMark] = []
    #: Version -> the time of its latest mark, and the queues that this mark stands for.
    latest: dict[str, tuple[int, set[str]]] = {}
    for start, key in sorted(found):
        at_ms, keys = latest.get(start.version, (None, set()))
        if at_ms is None or start.at_ms - at_ms > _SAME_DEPLOYMENT_MS or key in keys:
            latest[start.version] = start.at_ms, {key}
            marks.append(_mark(start))
        else:
            keys.add(key)
    return marks[-_MARKS_MAX:]


async def _query_starts(ctx: RequestContext, prefix: str) -> list[Mapping[str, Sequence[WorkerStart]]]:
    """Return each node's starts for the queues whose keys have the prefix."""
    responses = await query_peers(ctx.node, PEER_CALL, msgspec.msgpack.encode(prefix))
    others = [msgspec.msgpack.decode(data, type=dict[str, list[WorkerStart]]) for data in responses.payloads]
    return [ctx.shared.consumers.starts(prefix), *others]


def _mark(start: WorkerStart) -> HistoryMark:
    return HistoryMark(start.at_ms, "version", version=start.version)
