import asyncio
from typing import Any

from msgspec.structs import replace

from raftq.replication.network.wire import ReseedRequest
from raftq.replication.replica import Halt, HaltSummary, Status
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.reseed.damaged_node import DamagedNode

DAMAGED = ReseedRequest("checksum", "a flipped bit", uuid="uuid-n3", boot=1, spare_bytes=1 << 40)


def ask(config: ReplicaConfig, reasons: list[str], **request: Any) -> asyncio.Task[None]:
    node = DamagedNode(config, {}, lambda: replace(DAMAGED, **request), reasons.append)
    return asyncio.create_task(asyncio.wait_for(node.wait_for_approval(), 60))


def halted_at_seven(seen: Status, *nodes: str) -> Status:
    """Return the status with a halt of `nodes` at an entry that n1 has passed."""
    summary = HaltSummary(7, "KeyError", "", None, list(nodes), ["n1"], [], "", "", "", "") if nodes else None
    return replace(seen, halt=summary, halts=[Halt(node, 7, "KeyError", "", None) for node in nodes])
