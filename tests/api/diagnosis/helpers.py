from typing import Any

import msgspec

from raftq.api.diagnosis import node_rules
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import PeerStatus, Status
from tests.api.conftest import Client
from tests.api.token_helpers import bearer


async def causes(client: Client) -> list[Any]:
    client.node.forget_causes()
    found = (await client("GET", "/v1/causes")).json["causes"]
    return [one for one in found if one.get("batch") == "import-7"]


async def post(client: Client, path: str, body: Any, **options: Any) -> Any:
    reply = await client("POST", path, body, **options)
    assert reply.status < 300, reply
    return reply.json


async def causes_by_type(client: Client, path: str = "/v1", **options: Any) -> dict[str, Any]:
    client.node.forget_causes()
    return {cause["type"]: cause for cause in (await client("GET", f"{path}/causes", **options)).json["causes"]}


async def redacted(client: Client, kind: str) -> str:
    client.node.tokens_required = True
    cause = (await causes_by_type(client, headers=bearer(client, "produce:jobs")))[kind]
    client.node.tokens_required = False
    return str(cause)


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
