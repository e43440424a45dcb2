"""`raftq stress`: its results, and the ledger of missing messages."""

import asyncio
import signal

import pytest

from raftq.cli.testing.stress import Ledger, Load, Stress, histogram
from raftq.client.client import AsyncClient
from raftq.queues.commands import Enqueue
from tests.cli.conftest import Raftq
from tests.cli.pseudo_terminal import Terminal


@pytest.mark.sweep
async def test_every_acknowledged_message_is_delivered_and_the_queue_is_deleted(raftq: Raftq) -> None:
    load = ("--producers", "2", "--consumers", "2", "--batch", "5", "--seconds", "0.3", "--size", "50")
    told = (await raftq("stress", *load, "--json")).json
    assert told["acknowledged"] == told["acked"] > 0
    assert (told["missing"], told["delivered_again"], told["errors"]) == (0, 0, {})
    assert list(told["milliseconds"]) == ["enqueue", "ack", "through the queue"]
    assert sum(count for _, count in told["histogram"]) * 5 == told["acknowledged"]
    assert (await raftq("queues", "list", "--json")).json == {"queues": []}


@pytest.mark.sweep
async def test_it_keeps_to_a_rate(raftq: Raftq) -> None:
    load = ("--rate", "100", "--batch", "1", "--seconds", "0.5", "--consumers", "0")
    told = (await raftq("stress", *load, "--json")).json
    assert 0 < told["acknowledged"] <= 50
    assert told["missing"] is None


@pytest.mark.slow
async def test_ctrl_c_leaves_no_queue_behind(raftq: Raftq) -> None:
    """Even if the cluster is slow with the last enqueue, which would create the queue again after its deletion."""
    replica = raftq.node.replica
    async with Terminal(raftq, "stress", "--seconds", "60") as terminal:
        await terminal.shows("acked in the last second")
        slow = replica.gate = asyncio.Event()
        while not any(isinstance(command, Enqueue) for command in replica.withheld):
            await asyncio.sleep(0.01)
        replica.gate = None
        terminal.process.send_signal(signal.SIGINT)
        asyncio.get_running_loop().call_later(0.5, slow.set)
        assert await terminal.process.wait() == 130
        await slow.wait()
    assert (await raftq("queues", "list", "--json")).json == {"queues": []}


async def test_a_second_ctrl_c_does_not_wait_for_the_cluster(raftq: Raftq) -> None:
    replica = raftq.node.replica
    async with AsyncClient(raftq.node.url) as client:
        before = asyncio.all_tasks()
        load = Load(producers=1, consumers=0, size=50, batch=1, seconds=600, rate=None)
        running = asyncio.create_task(Stress(client, load).run())
        while not (await client.stats())["totals"]["enqueued"]:
            await asyncio.sleep(0.01)
        replica.gate = asyncio.Event()
        while not any(isinstance(command, Enqueue) for command in replica.withheld):
            await asyncio.sleep(0.01)
        running.cancel()
        await asyncio.sleep(0)
        for task in asyncio.all_tasks() - before:  # as `asyncio.run` does after a second Ctrl-C
            task.cancel()
        ended, _ = await asyncio.wait([running], timeout=20)  # the client itself gives up after 30 s
        assert ended
        replica.gate.set()


def test_the_ledger_counts_missing_messages() -> None:
    ledger = Ledger(2)
    assert (ledger.reserve_numbers(1, 3), ledger.reserve_numbers(1, 2), ledger.reserve_numbers(0, 1)) == (0, 3, 0)
    ledger.acknowledge(1, 0, 3)
    for number in (0, 1, 1, 4):  # the last one was delivered without being acknowledged
        ledger.deliver(1, number)
    assert (ledger.acknowledged, ledger.missing, ledger.delivered_again) == (3, 1, 1)
    ledger.deliver(1, 2)
    assert ledger.missing == 0
    ledger.settle("done")
    ledger.settle("gone")
    assert (ledger.acked, dict(ledger.errors)) == (1, {"receipt gone": 1})


def test_a_histogram_has_no_gaps() -> None:
    assert histogram([0.0009, 0.001, 0.004, 0.04]) == [(1, 2), (2, 0), (5, 1), (10, 0), (20, 0), (50, 1)]
    assert histogram([]) == []
