"""--then and --when."""

from raftq import AsyncClient
from tests.cli.conftest import Raftq


async def test_when_chooses_the_messages_that_follow(raftq: Raftq) -> None:
    then = ("--then", "next", "ship", "--then", "next", "apologize")
    await raftq("batches", "create", "import", *then, "--when", "succeeded")
    await raftq("enqueue", "parts", "a", "--batch", "import", *then, "--when", "succeeded", "--when", "failed")
    await raftq("batches", "close", "import")
    async with AsyncClient(raftq.node.url) as client:
        await client.reject("parts", [one.receipt for one in await client.lease("parts")])
        assert [one.body for one in await client.lease("next", max=10)] == ["apologize"]
    assert "add --then" in (await raftq("enqueue", "parts", "a", "--when", "failed")).error
    assert "one for each" in (await raftq("enqueue", "parts", "a", *then, *["--when", "failed"] * 3)).error
