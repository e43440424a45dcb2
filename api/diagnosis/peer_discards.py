"""Collects the records of discarded messages from all nodes, because a node that has restarted has lost its own."""

from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from raftq.api.interfaces import Node
from raftq.api.request.peer_client import query_peers
from raftq.queues.views.trackers.discards import EPISODE_GAP_MS, QueueDiscards
from raftq.queues.views.trackers.incidents import IncidentReads

PEER_CALL: Final = "discards"
#: A node that hangs must not delay the diagnosis for long.
_TIMEOUT_SECONDS: Final = 0.5


def _local_discards(node: Node, keys: Sequence[str] | None) -> dict[str, QueueDiscards]:
    records = IncidentReads(node.replica.stale()).discards()
    return {key: records[key] for key in (records if keys is None else keys) if key in records and records[key].count}


def answer_peer(node: Node, data: bytes) -> bytes:
    """The reasons are left out, because this node may lag behind a command that erases them."""
    records = _local_discards(node, msgspec.msgpack.decode(data, type=list[str] | None))
    return msgspec.msgpack.encode({key: replace(record, reason="") for key, record in records.items()})


async def query_discards(node: Node, keys: Sequence[str] | None) -> dict[str, QueueDiscards]:
    """Return the most complete record of the latest discards of each of these queues, or of all queues."""
    responses = await query_peers(node, PEER_CALL, msgspec.msgpack.encode(keys), seconds=_TIMEOUT_SECONDS)
    records = _local_discards(node, keys)
    for data in responses.payloads:
        for key, record in msgspec.msgpack.decode(data, type=dict[str, QueueDiscards]).items():
            known = records.get(key)
            if known is None or record.since_ms - known.last_ms >= EPISODE_GAP_MS:
                records[key] = record
            elif record.since_ms < known.since_ms < record.last_ms + EPISODE_GAP_MS:
                records[key] = replace(record, reason=known.reason) if record.last_ms == known.last_ms else record
    return records
