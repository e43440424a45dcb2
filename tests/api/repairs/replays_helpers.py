from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq import AsyncClient
from raftq.api.repairs import queue_copy, replay
from raftq.queues import message_format
from tests.api.archive.conftest import Cluster
from tests.api.archive.purges_helpers import JOBS, PATH

REPLAY, UNDO = f"{PATH}/archive/replay", f"{PATH}/archive/undo"


@pytest.fixture
async def library(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AsyncClient]:
    """Start a node with pages of 3 messages, and yield a client of it."""
    monkeypatch.setattr(queue_copy, "PAGE_MESSAGES", 3)
    monkeypatch.setattr(replay, "_COUNT_MESSAGES", 2)
    async with AsyncClient((await cluster.start()).node.url) as client:
        yield client


def live(cluster: Cluster) -> list[Any]:
    copy = cluster.client.replica.stale().copy(JOBS, 0)
    return [] if copy is None else list(copy.messages)


def bodies(cluster: Cluster) -> list[str]:
    return [message_format.unpack_message(copy.message.data).body.decode().strip('"') for copy in live(cluster)]


async def purge(cluster: Cluster, method: str = "POST") -> None:
    assert (await cluster.client(method, f"{PATH}/purge" if method == "POST" else PATH)).status == 200
    cluster.expire()


def bodies_of(messages: list[Any]) -> list[Any]:
    return [message.body for message in messages]
