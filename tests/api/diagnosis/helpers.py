from __future__ import annotations

from typing import Any

import msgspec

from raftq.api.diagnosis import node_rules
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import PeerStatus, Status
from tests.api.conftest import Client


async def causes(client: Client) -> list[Any]:
    client.node.forget_causes()
    found = (await client("GET", "/v1/causes")).json["causes"]
    return [one for one in found if one.get("batch") == "import-7"]


RECOVERY = Recovery(cluster_id="new", old_cluster_id="old", node="dr1", at_ms=9000, point_ms=5000, last_entry_ms=4000)

NOW_MS = 1_700_000_000_000


def peer(node: str, silent: float | None = None, **given: Any) -> PeerStatus:
    return PeerStatus(node, f"http://{node}", f"{node}:1", "follower", True, silent is None, 1, 1, "0", silent, **given)


def status(*peers: PeerStatus, leader: str | None = "n1", **given: Any) -> Status:
    known = Status(
        node_id="n1",
        cluster_id="c1",
        role="leader" if leader == "n1" else "follower",
        leader=leader,
        term=1,
        commit_index=1,
        applied_index=1,
        last_index=1,
        first_index=1,
        log_bytes=1,
        ready=leader is not None,
        peers=[peer("n1"), *peers],
        clock_offset_ms=0.0,
    )
    return msgspec.structs.replace(known, **given)


def texts(seen: Status) -> list[str]:
    return [found.cause.text for found in node_rules.find(seen, NOW_MS)]
