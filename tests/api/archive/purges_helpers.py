from typing import Any

from raftq.api.archive.reader import ArchiveReader
from raftq.queues.archive.purged_queue import rebuild
from raftq.queues.features.queue_export import QueueCopy
from tests.api.archive.conftest import Cluster

JOBS, PATH = "default/jobs", "/v1/queues/jobs"


async def fill(cluster: Cluster, settings: dict[str, Any]) -> None:
    client = cluster.client
    await client("PUT", PATH, settings)
    await client("PUT", "/v1/topics/news")
    assert (await client("PUT", "/v1/topics/news/subscriptions/jobs")).status == 201
    await client("PUT", "/v1/batches/import", {"then": [{"queue": "other", "body": "all done"}]})
    await client.enqueue("acked", "leased", "cancelled", "retried", "ready")
    for fields in (
        {"delay_seconds": 5},
        {"expires_seconds": 5},
        {"priority": 4, "delay_seconds": 600, "attributes": {"a": 1}},
        {"group": "g"},
        {"group": "g"},
        {"replace_key": "k"},
        {"dedup_id": "unique", "dedup_until": "done"},
        {"then": [{"queue": "other", "body": "next"}]},
        {"batch": "import"},
    ):
        assert (await client("POST", f"{PATH}/messages", {"body": list(fields), **fields})).status == 201
    leased = [(await client.lease(lease_seconds=5))[0] for _ in range(4)]
    await cluster.settle("ack", leased[:1])
    await client("POST", f"{PATH}/messages/{leased[2]['id']}/cancel")
    await cluster.settle("nack", leased[3:], delay_seconds=60, reason="later")
    await client("POST", f"{PATH}/pause")


async def rebuilt(cluster: Cluster, now_ms: int, node: int = 0) -> QueueCopy:
    member = cluster.members[node]
    reader = ArchiveReader(member.client.node, member.archive, member.machine.view(), JOBS)  # type: ignore[arg-type]
    [purge] = await reader.purges(10)
    assert (purge.state, purge.messages) == ("complete", 13)
    return rebuild(JOBS, purge.events, [record async for _, record in reader.remains(purge)], now_ms)


async def states(cluster: Cluster, node: int = 0) -> list[str]:
    reply = await cluster.members[node].client("GET", f"{PATH}/archive/purges")
    return [purge["state"] for purge in reply.json["purges"]]
