"""A worker raises the limits that no operator has chosen, and lowers none."""

import asyncio
import sys

import pytest

from raftq import Delivery, Worker
from raftq.worker.failures import queue_setup
from tests.worker.helpers import QUEUE
from tests.worker.memory_worker import drain, with_memory_node


async def deploy(client, retries, seconds):
    await queue_setup.ensure_dead_letter_queue(client, QUEUE, "dead", retries)
    await queue_setup.ensure_result_retention(client, QUEUE, seconds)
    settings = await client.queue_settings(QUEUE)
    return settings["max_failures"], settings["result_seconds"]


@pytest.mark.parametrize("partitions", [None, 3])
@with_memory_node
async def test_the_largest_wish_wins_until_an_operator_names_the_setting(client, partitions):
    await client.queue(QUEUE).define(partitions=partitions)
    await asyncio.gather(deploy(client, 50, 600), deploy(client, 30, 60))
    await client.queue(QUEUE).change(lease_seconds=5)
    await client.queue(QUEUE).define(if_missing=True)
    await client.queue(QUEUE).pause()
    assert await deploy(client, 2, 5) == (52, 600)
    assert await deploy(client, 60, 700) == (62, 700)
    await client.queue(QUEUE).change(max_failures=62, result_seconds=700)
    assert await deploy(client, 70, 800) == (62, 700)


@with_memory_node
async def test_the_notes_of_a_worker_keep_no_restored_note_out(client):
    await deploy(client, 30, 60)
    assert "raftq.muted" in await client.initialize_notes(QUEUE, {"raftq.muted": "paused"})


@with_memory_node
async def test_each_raise_logs_the_old_value_and_the_command_that_restores_it(client, caplog):
    await deploy(client, 2, 60)
    await deploy(client, 30, 600)
    await deploy(client, 2, 60)
    assert [record.getMessage() for record in caplog.records if record.levelname == "WARNING"] == [
        f"raised the {name} of {QUEUE} from {old} to {new}; to restore it, and keep workers from raising it: "
        f"raftq queues set {QUEUE} --{name.replace('_', '-')} {old}"
        for name, old, new in [("max_failures", 20, 32), ("result_seconds", 60, 600)]
    ]


@with_memory_node
async def test_a_reset_leaves_the_limits_to_the_workers(client):
    await client.queue(QUEUE).define(dead_letter_queue="dead", max_failures=20, result_seconds=5)
    assert await deploy(client, 30, 60) == (20, 5)
    await client.change_queue(QUEUE, {"max_failures": None, "result_seconds": None})
    assert await deploy(client, 30, 60) == (32, 60)


@with_memory_node
async def test_values_that_no_node_accepts_are_cut(client):
    assert await deploy(client, sys.maxsize, 90 * 86_400) == (2**53 - 1, 30 * 86_400)
    assert (await client.queue_settings(QUEUE))["dead_letter_queue"] == "dead"


@pytest.mark.sweep
@pytest.mark.parametrize(("others", "limit"), [([None], 20), ([None, 30], 32), ([3], 2**53 - 1)])
@with_memory_node
async def test_endless_retries_do_not_spread_to_a_handler_without_retries(client, caplog, others, limit):
    worker = Worker(client, dead_letter_queue="dead")
    for retries in sys.maxsize, *others:

        @worker.handler(QUEUE, kind=str(retries), retries=retries)
        async def handle(delivery: Delivery) -> None: ...

    await drain(worker)
    assert (await client.queue_settings(QUEUE))["max_failures"] == limit
    assert ("does not raise the max_failures" in caplog.text) == (None in others)


@with_memory_node
async def test_a_refused_raise_is_not_reported_as_a_missing_dead_letter_queue(client, caplog):
    await client.queue(QUEUE).define(partitions=2, dead_letter_queue="dead")
    assert await queue_setup.ensure_dead_letter_queue(client, f"{QUEUE}.0", "dead", 30) == "dead"
    assert "allows 20 failures, too few" in caplog.text
