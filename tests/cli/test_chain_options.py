"""--then and --when."""

from __future__ import annotations

import pytest

from raftq import AsyncClient
from raftq.queues.commands import VERSION_MAX
from raftq.replication.commands import SetVersion
from tests.cli.conftest import Raftq


@pytest.fixture
def raftq(raftq: Raftq) -> Raftq:
    raftq.node.replica.apply(SetVersion(VERSION_MAX))
    return raftq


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
