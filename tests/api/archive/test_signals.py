"""Undos, replays and searches of messages that wait for a signal, or have got one."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage
from raftq.queues.features import signals
from tests.api.archive.conftest import Cluster
from tests.api.archive.purges_helpers import PATH
from tests.api.repairs.replays_helpers import REPLAY, UNDO, purge

WAITING = NewMessage(body=1, wait_for="paid-ada", delay_seconds=60)


@pytest.fixture
async def library(cluster: Cluster) -> AsyncIterator[AsyncClient]:
    async with AsyncClient((await cluster.start()).node.url) as client:
        yield client


async def undo(cluster: Cluster) -> None:
    while not (reply := await cluster.client("POST", UNDO, {})).json["done"]:
        assert reply.status == 200


async def outcomes(library: AsyncClient) -> list[Any]:
    return [message.signal for message in await library.lease("jobs", max=100)]


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_an_undo_keeps_a_signal_that_was_still_waking_its_messages(cluster, library, monkeypatch, method) -> None:
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    await library.enqueue("jobs", [WAITING] * 3)
    assert await library.signal("jobs", "paid-ada", "yes", keep_seconds=1) == "delivered"
    await purge(cluster, method)
    cluster.client.replica.clock_ms += 2000
    await undo(cluster)
    assert await outcomes(library) == ["yes"] * 3


@pytest.mark.parametrize(("seconds", "outcome"), [(59, "yes"), (61, None)])
async def test_the_copy_of_a_wait_takes_a_signal_only_before_its_timeout(cluster, library, seconds, outcome) -> None:
    await library.enqueue("jobs", [WAITING])
    await purge(cluster)
    cluster.client.replica.clock_ms += seconds * 1000
    assert await library.signal("jobs", "paid-ada", "yes") == "stored"
    await undo(cluster)
    assert await outcomes(library) == [outcome]


async def test_a_replay_reports_an_unfinished_wait_instead_of_timing_it_out(cluster, library) -> None:
    [first, _] = (await library.enqueue("jobs", [WAITING] * 2)).messages
    await library.cancel_message("jobs", first.id)
    await purge(cluster)
    reply = await cluster.client("POST", REPLAY, {"outcomes": ["cancelled", "purged"], "since_ms": 0})
    assert {kind: item["count"] for kind, item in reply.json["left_out"].items()} == {"wait": 2}
    assert await outcomes(library) == [] == (await library.peek("jobs", state="delayed")).messages


@pytest.mark.sweep
@pytest.mark.parametrize(("text", "count"), [("paid-ada", 1), ("lovelace", 1), ("null", 0)])
async def test_a_search_finds_the_name_and_the_value_of_a_signal(cluster, library, text, count) -> None:
    await library.enqueue("jobs", [WAITING, NewMessage(body=2, wait_for="other", delay_seconds=1)])
    await library.signal("jobs", "paid-ada", {"by": "Lovelace"})
    cluster.client.replica.clock_ms += 1000
    cluster.expire()
    assert len((await library.peek("jobs", text=text)).messages) == count
    await library.ack("jobs", [message.receipt for message in await library.lease("jobs", max=2)])
    assert len((await cluster.client("GET", f"{PATH}/archive/messages?text={text}")).json["messages"]) == count
