import pytest

from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound, Refused
from raftq.client.models import NewMessage
from raftq.client.settings import Schedule
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node


async def test_a_schedule_ticks(node: Node, client: AsyncClient) -> None:
    given = {"interval_seconds": 60, "queue": "jobs", "message": NewMessage(body=b"\0", attributes={"kind": "daily"})}
    defined = await client.define_schedule("minutely", given)
    assert await client.schedule("minutely") == defined
    node.replica.later(61)
    [leased] = await client.lease("jobs")
    assert leased.body == b"\0"
    at_ms = defined["next_at_ms"]
    assert leased.attributes == {"kind": "daily", "schedule": "minutely", "tick": 1, "tick_at_ms": at_ms}
    assert (await client.schedule("minutely"))["ticks"] == 1
    ran = await client.run_schedule("minutely")
    assert [message.id for message in await client.lease("jobs")] == [ran["id"]]
    await client.delete_schedule("minutely")
    with pytest.raises(NotFound):
        await client.schedule("minutely")
    with pytest.raises(Refused, match="cron: '60 \\* \\* \\* \\*' has a bad minute"):
        await client.define_schedule("bad", given | {"interval_seconds": None, "cron": "60 * * * *"})


async def test_a_schedule_enqueues_for_a_handler(client: AsyncClient) -> None:
    worker, done = Worker(client), list[str]()

    @worker.handler("reports", kind="daily")
    async def report() -> None:
        done.append("report")

    @worker.handler("reports", kind="other")
    async def other() -> None: ...

    await client.define_schedule("nightly", Schedule(cron="30 2 * * *", message=report.message()))
    await client.run_schedule("nightly")
    await worker.run(until_empty=True)
    assert done == ["report"]
    with pytest.raises(ValueError, match="the message names the queue reports"):
        Schedule(interval_seconds=1, queue="others", message=report.message())
