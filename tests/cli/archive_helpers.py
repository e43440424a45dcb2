from collections.abc import AsyncIterator
from typing import Any, cast

import pytest

from raftq import AsyncClient, NewMessage
from raftq.queues.commands import VERSION_MAX
from raftq.replication.commands import SetVersion
from tests.api.archive.conftest import BUDGET, Cluster, Member
from tests.api.conftest import Client
from tests.cli.conftest import Raftq


@pytest.fixture
async def archived(raftq: Raftq) -> AsyncIterator[list[str]]:
    """Give the node an archive, ack two messages of `mails` and one of `other`, and yield the ids of the first two."""
    cluster, budget = Cluster(cast("Any", None), raftq.folder), BUDGET._replace(purged_bytes=100_000)
    cluster.members = [Member(Client(raftq.node, cast("Any", None)), raftq.folder, budget)]
    raftq.node.replica.apply = cluster.apply  # type: ignore[method-assign]
    cluster.apply(SetVersion(VERSION_MAX))
    async with AsyncClient(raftq.node.url) as client:
        for queue, bodies in (("other", ["x"]), ("mails", ["ada@example.org", "bob@example.org"])):
            await client.enqueue(queue, [NewMessage(body=body) for body in bodies])
            leased = await client.lease(queue, max=2)
            await client.ack(queue, [message.receipt for message in leased])
    yield [message.id for message in leased]
    await cluster.members[0].archive.close()
