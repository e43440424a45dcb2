"""Whatever concurrent commands ask for, each gets the outcome that it would have got alone."""

import asyncio

import pytest
from msgspec.structs import replace

from raftq.queues import commands as c
from raftq.replication.replica import NotLeader, OutcomeUnknown
from tests.api.fake_node import LocalNode
from tests.queues.conftest import QUEUE, blob
from tests.support.waiting import until

PART = c.EnqueuePart(0, None, blob(b"1"))
ENQUEUE = c.Enqueue(QUEUE, [PART])
LEASE = c.LeaseBy(QUEUE, 1, worker="worker")


def enqueue(**fields):
    return c.Enqueue(QUEUE, [replace(PART, **fields)])


def ack(*slots):
    return c.Ack(QUEUE, 1, [c.Slots(lease_id, each) for lease_id, each in enumerate(slots, 1)])


def started(body=b"1"):
    """Return a node with two leases of two messages, and three ready messages."""
    node = LocalNode()
    for command in enqueue(blob=blob(*[body] * 7)), c.Lease(QUEUE, 2), c.Lease(QUEUE, 2):
        node.replica.apply(command)
    node.replica.applied.clear()
    return node


def propose(node, commands):
    return [node.api.shared.coalescers[type(command)].propose(command, "client", None) for command in commands]


@pytest.mark.sweep
@pytest.mark.parametrize("has_ids", [False, True])
@pytest.mark.parametrize(
    ("command", "is_shared"),
    [
        (ENQUEUE, True),
        (enqueue(priority=3, delay_ms=500), True),
        (enqueue(dedup_ids=["a"]), True),
        (enqueue(replace_keys=["a"], delay_ms=500), False),
        (enqueue(blob=blob(b"1", b"2")), False),
        (enqueue(blob=blob(b"1" * 10_000)), False),
        (c.Enqueue(QUEUE, [PART, PART]), False),
        (LEASE, True),
        (replace(LEASE, lease_ms=700), True),
        (replace(LEASE, max=2), False),
        (replace(LEASE, settle=True), False),
        (replace(LEASE, groups=["a"]), False),
        (replace(LEASE, replay_only=True), False),
        (replace(LEASE, queue="default/missing"), False),
        (ack([1]), True),
        (ack([0, 1]), False),
        (ack([0], [0]), False),
    ],
)
async def test_commands_and_their_retries_get_the_outcomes_of_separate_commands(command, is_shared, has_ids):
    together, alone = started(), started()
    commands = [replace(command, request=c.RequestKey(name, 5000) if has_ids else None) for name in "abcde"]
    outcomes = await asyncio.gather(*propose(together, commands))
    assert len(together.replica.applied) == (2 if is_shared else 5)
    assert together.api.shared.coalescers[type(command)].coalesced == (4 if is_shared else 0)
    if is_shared:
        assert {outcome.index for outcome in outcomes[1:]} == {together.replica.index}
    expected = list(map(alone.replica.apply, commands))
    for node in together, alone:
        node.replica.later(0.1)
    outcomes += await asyncio.gather(*propose(together, commands))
    expected += map(alone.replica.apply, commands)
    assert [replace(each, index=0) for each in outcomes] == [replace(each, index=0) for each in expected]
    assert together.replica.stale().ready(QUEUE) == alone.replica.stale().ready(QUEUE)


@pytest.mark.parametrize("command", [ENQUEUE, LEASE, ack([0])])
async def test_each_command_gets_its_own_outcome_if_its_queue_is_deleted_while_it_gathers(command):
    together, alone = started(), started()
    futures = propose(together, [command] * 3)
    await asyncio.sleep(0)
    alone.replica.apply(command)
    for node in together, alone:
        node.replica.apply(c.DeleteQueue(QUEUE))
    assert [(await each).reply for each in futures[1:]] == [alone.replica.apply(command).reply for _ in range(2)]


async def test_large_messages_are_leased_one_by_one():
    node = started(b"1" * 10_000)
    await asyncio.gather(*propose(node, [LEASE] * 3))
    assert node.replica.applied == [LEASE] * 3


async def test_nothing_is_shared_for_a_partitioned_queue():
    node = LocalNode()
    node.replica.apply(c.DefineQueue(QUEUE, c.QueueSettings(), partitions=2))
    await asyncio.gather(*propose(node, [ENQUEUE] * 3))
    assert node.replica.applied[1:] == [ENQUEUE] * 3


@pytest.mark.parametrize("command", [ENQUEUE, c.Enqueue(QUEUE, [PART, PART])])
async def test_a_node_that_cannot_read_its_tables_passes_each_command_on_with_its_sender(command):
    def refuse():
        raise NotLeader(None)

    node, proposed = started(), []
    node.replica.stale = refuse
    node.replica.propose = lambda *arguments: proposed.append(arguments) or asyncio.Future()
    for _ in range(3):
        node.api.shared.coalescers[c.Enqueue].propose(command, "client", "token")
    assert proposed == [(command, "client", "token")] * 3


async def test_the_coalescer_is_busy_while_a_command_is_pending_and_after_a_crowd():
    node = started()
    coalescer = node.api.shared.coalescers[c.Enqueue]
    assert not coalescer.is_busy()
    for count in 1, 3, 2, 1:
        futures = propose(node, [ENQUEUE] * count)
        assert coalescer.is_busy()
        await asyncio.gather(*futures)
        assert coalescer.is_busy() == (count > 1)
    assert coalescer.coalesced == 4


async def test_clients_that_send_again_at_once_join_the_waiting_group(monkeypatch):
    monkeypatch.setattr("raftq.api.coalescing.coalescer._WAIT_SECONDS_MAX", 3600)
    node = started()
    node.replica.gate = asyncio.Event()
    crowd = propose(node, [ENQUEUE] * 6)
    await until(lambda: len(node.replica.withheld) == 2)
    later = propose(node, [ENQUEUE])
    node.replica.gate.set()
    await crowd[-1]
    for _ in range(5):
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        later += propose(node, [ENQUEUE])
    await asyncio.gather(*later)
    assert [len(command.request_ids) for command in node.replica.applied[1:]] == [5, 6]
    await asyncio.gather(*propose(node, [ENQUEUE]))  # nothing is in flight, so it waits for nothing


async def test_a_cancelled_request_does_not_keep_an_unknown_outcome_from_the_others():
    node = started()
    node.replica.unsure = OutcomeUnknown()
    futures = propose(node, [ENQUEUE] * 3)
    futures.pop(1).cancel()
    assert await asyncio.gather(*futures, return_exceptions=True) == [node.replica.unsure] * 2
