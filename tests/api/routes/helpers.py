from typing import Any

from raftq.replication.commands import Void
from tests.api.conftest import Client

BATCH = "/v1/batches/import"
JOBS = "/v1/queues/jobs"


async def work(client: Client, queue: str = "jobs", **fields: Any) -> list[dict[str, Any]]:
    """Lease all messages, and ack them."""
    leased = (await client("POST", f"/v1/queues/{queue}/lease", {"max": 100})).json["messages"]
    receipts = [message["receipt"] for message in leased]
    reply = await client("POST", f"/v1/queues/{queue}/ack", {"receipts": receipts, **fields})
    assert reply.status == 200, reply.json
    return leased


LIFT = "/v1/quarantines/queue/jobs"


def quarantine(client: Client, owner: str = "queue default/jobs") -> None:
    client.replica.apply(Void(48, owner, "KeyError", "leases.py:7", "0.5.0"))


SCHEDULE = "/v1/schedules/minutely"
GIVEN: dict[str, Any] = {"interval_seconds": 60, "queue": "jobs", "message": {"body": {"report": 1}, "priority": 3}}


async def put(client: Client, **fields: Any) -> Any:
    reply = await client("PUT", SCHEDULE, GIVEN | fields)
    assert reply.status in (200, 201), reply.json
    return reply.json
