"""Collects from all nodes which handlers and versions the workers of some queues have named."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import msgspec

from raftq.api.diagnosis.cause_types import format_time
from raftq.api.history.version_marks import PEER_CALL as STARTS_CALL
from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.api.trackers.consumer_records import HANDLERS_CALL, ConsumerTracker
from raftq.api.trackers.worker_starts import WorkerStart, deployments

#: These names only add detail, so a node that hangs must not delay the diagnosis for long.
_TIMEOUT_SECONDS = 0.5


class Application(NamedTuple):
    """The handler and the application versions of one queue's workers."""

    only_handler: str | None = None
    #: The oldest is first.
    deployments: Sequence[WorkerStart] = ()

    def describe_version(self, at_ms: int, now_ms: int) -> str:
        """Return a sentence that names the newest version at the start of an incident, or "" if it is unknown."""
        earlier = [start for start in self.deployments if start.at_ms <= at_ms]
        if not earlier:
            return ""
        return (
            f" This began under version `{earlier[-1].version}`, deployed at {format_time(earlier[-1].at_ms, now_ms)}."
        )


def _common_prefix(keys: Sequence[str]) -> str:
    prefix = min(keys, default="")
    last = max(keys, default="")
    while not last.startswith(prefix):
        prefix = prefix[:-1]
    return prefix


async def query_applications(node: Node, consumers: ConsumerTracker, keys: Sequence[str]) -> dict[str, Application]:
    prefix = _common_prefix(keys)
    request = msgspec.msgpack.encode(prefix)
    peer_starts, peer_handlers = await asyncio.gather(
        query_peers(node, STARTS_CALL, request, seconds=_TIMEOUT_SECONDS),
        query_peers(node, HANDLERS_CALL, request, seconds=_TIMEOUT_SECONDS),
    )
    starts: list[Mapping[str, Sequence[WorkerStart]]] = [consumers.starts(prefix)]
    starts += [msgspec.msgpack.decode(data, type=dict[str, list[WorkerStart]]) for data in peer_starts.payloads]
    handlers: dict[str, str] = {}
    for data in peer_handlers.payloads:
        handlers |= msgspec.msgpack.decode(data, type=dict[str, str])
    handlers |= consumers.handlers(prefix)
    return {
        key: Application(handlers.get(key), deployments(start for known in starts for start in known.get(key, ())))
        for key in keys
    }
