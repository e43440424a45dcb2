"""Long polls that wait for the same queue on several nodes."""

import asyncio
import random

import pytest

from raftq.queues import commands
from tests.support.waiting import until

LEASE = "/v1/queues/jobs/lease"
PROXY = {"Raftq-Forward": "proxy"}


@pytest.fixture
async def nodes(serve):
    """A leader and two followers."""
    leader, *followers = [await serve() for _ in range(3)]
    await leader("PUT", "/v1/queues/jobs", {})
    for follower in followers:
        follower.node.follow(leader.node.url, leader.node)
    return [leader, *followers]


async def polls(client, count=1):
    """Start long polls on this node, and return their tasks."""
    waiters = client.node.api.shared.waiters
    before = waiters.waiting()
    found = [asyncio.create_task(client("POST", LEASE, {"wait_seconds": 30}, headers=PROXY)) for _ in range(count)]
    await until(lambda: waiters.waiting() == before + count)
    if client.replica.above is not None:
        await until(lambda: told(client) == before + count)
    return found


def told(follower):
    """Return how many of this follower's long polls the leader knows about."""
    leader = follower.replica.above
    [name] = [name for name, node in leader.replica.below.items() if node is follower.node]
    line = leader.api.shared.waiters.wait_queues.get("default/jobs")
    return line.by_node[name].waiting if line is not None and name in line.by_node else 0


def leases(client):
    return [one for one in client.replica.applied if isinstance(one, commands.Lease)]


async def served(tasks):
    return [(await task).json["messages"][0]["body"] for task in tasks]


async def test_a_lease_that_waits_at_a_follower_gets_the_next_message(nodes):
    leader, follower, _ = nodes
    [poll] = await polls(follower)
    await leader.enqueue("a")
    assert await served([poll]) == ["a"]


async def test_nodes_are_served_in_turn_and_each_its_waiters_in_their_order(nodes):
    there = [await polls(client, 2) for client in nodes]
    for body in range(6):
        before = sum(task.done() for tasks in there for task in tasks)
        await nodes[0].enqueue(body)
        await until(lambda before=before: sum(task.done() for tasks in there for task in tasks) == before + 1)
        if body == 2:
            assert [[task.done() for task in tasks] for tasks in there] == [[True, False]] * 3
    assert sorted([body for tasks in there for body in await served(tasks)]) == list(range(6))


async def test_one_message_wakes_one_waiter_of_all_nodes(nodes):
    waiting = [task for client in nodes for task in await polls(client, 3)]
    before = len(leases(nodes[0]))
    for number in (1, 2):
        await nodes[0].enqueue("a")
        await until(lambda number=number: sum(task.done() for task in waiting) == number)
    assert len(leases(nodes[0])) == before + 2
    await nodes[0].enqueue(*"abcdefg")
    assert len(await served(waiting)) == 9


async def test_the_waiters_of_a_node_that_is_gone_hold_up_no_others(nodes):
    leader, follower, other = nodes
    [lost] = await polls(follower)
    [poll] = await polls(other)
    follower.replica.notify = lambda *_: None
    follower.node.api.on_peer_message = lambda *_: None  # drop all wake-ups for this follower
    await leader.enqueue("a")
    leader.node.api.on_peer_message("below0", {"type": "disconnected"})
    assert await served([poll]) == ["a"]
    lost.cancel()


async def test_lost_messages_between_the_nodes_delay_no_waiter(nodes):
    leader, follower, _ = nodes
    [poll] = await polls(follower)
    leader.replica.notify = lambda *_: None
    await leader.enqueue("a")
    follower.node.api.on_peer_message("n1", {"type": "missed"})
    assert await served([poll]) == ["a"]


async def test_a_short_loss_of_the_connection_to_the_leader_delays_no_waiter(nodes):
    leader, follower, _ = nodes
    [poll] = await polls(follower)
    for there, gone in ((leader, "below0"), (follower, "n1")):
        there.node.api.on_peer_message(gone, {"type": "disconnected"})
    await until(lambda: told(follower) == 1)
    await leader.enqueue("a")
    assert await served([poll]) == ["a"]


async def test_a_wake_up_that_comes_too_late_delays_no_later_lease(nodes):
    """The long poll that the wake-up was meant for has already completed."""
    leader, follower, _ = nodes
    follower.node.api.on_peer_message("n1", {"type": "wake", "queues": {"default/jobs": 1}})
    await asyncio.sleep(0)
    [poll] = await polls(follower)
    await leader.enqueue("a")
    assert await served([poll]) == ["a"]


async def test_a_waiter_for_a_group_is_woken_on_its_node(nodes):
    leader, follower, _ = nodes
    await leader("PATCH", "/v1/queues/jobs", {"max_leased_per_group": 1})
    asked = {"wait_seconds": 30, "groups": ["g"]}
    poll = asyncio.create_task(follower("POST", LEASE, asked, headers=PROXY))
    await until(follower.node.api.shared.waiters.waiting)
    await leader("POST", "/v1/queues/jobs/messages", {"body": "a", "group": "g"})
    assert await served([poll]) == ["a"]


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(5))
async def test_no_message_stays_while_a_lease_waits(nodes, seed):
    """Consumers come and go on all nodes, and messages come in bursts."""
    dice, taken, messages = random.Random(seed), [], 150

    async def consume(client):
        while len(taken) < messages:
            asked = {"wait_seconds": dice.choice((0, 0.01, 30)), "max": dice.choice((1, 1, 3))}
            reply = await client("POST", LEASE, asked, headers=PROXY)
            taken.extend(message["body"] for message in reply.json["messages"])

    consumers = [asyncio.create_task(consume(client)) for client in nodes for _ in range(4)]
    sent = 0
    while sent < messages:
        count = min(dice.choice((1, 1, 2, 5)), messages - sent)
        await dice.choice(nodes[:1]).enqueue(*range(sent, sent + count))
        sent += count
        await asyncio.sleep(dice.choice((0, 0, 0.005)))
    async with asyncio.timeout(20):
        await until(lambda: len(taken) == messages)
    assert sorted(taken) == list(range(messages))
    await nodes[0].enqueue(*["end"] * 100)
    await asyncio.gather(*consumers)


# Early leases


async def early_polls(leader, count=1):
    """Start long polls with request ids on the leader, one after the other."""
    waiters, found = leader.node.api.shared.waiters, []
    for number in range(count):
        found.append(asyncio.create_task(leader("POST", LEASE, {"wait_seconds": 30, "request_id": f"r{number}"})))
        await until(lambda: waiters.waiting() == len(found))
    return found


async def test_the_first_waiters_lease_is_proposed_before_the_enqueue_commits(nodes):
    leader = nodes[0]
    first, second = await early_polls(leader, 2)
    leader.replica.gate = asyncio.Event()
    enqueue = asyncio.create_task(leader.enqueue("a"))
    await until(lambda: len(leader.replica.withheld) == 2)
    assert isinstance(leader.replica.withheld[1], commands.Lease)
    assert not first.done()
    leader.replica.gate.set()
    await enqueue
    assert await served([first]) == ["a"]
    await leader.enqueue("b")
    assert await served([second]) == ["b"]
    assert len(leases(leader)) == 2


async def test_a_waiter_whose_early_lease_finds_nothing_keeps_its_turn(nodes):
    leader = nodes[0]
    duplicate = {"body": "a", "dedup_id": "once"}
    await leader("POST", "/v1/queues/jobs/messages", duplicate)
    await leader.lease()
    waiting = await early_polls(leader, 2)
    await leader("POST", "/v1/queues/jobs/messages", duplicate)
    await until(lambda: len(leases(leader)) == 2 and leader.node.api.shared.waiters.waiting() == 2)
    for body, poll in zip("bc", waiting, strict=True):
        await leader.enqueue(body)
        assert await served([poll]) == [body]


async def test_early_leases_take_no_turn_from_the_waiters_of_other_nodes(nodes):
    leader, follower, _ = nodes
    first, second = await early_polls(leader, 2)
    [remote] = await polls(follower)
    for body, poll in zip("abc", [first, remote, second], strict=True):
        await leader.enqueue(body)
        assert await served([poll]) == [body]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({}, {"delay_seconds": 60}),
        ({}, {"body": "x" * 100_000}),
        ({"delay_seconds": 60}, {}),
        ({"paused": True}, {}),
        ({"max_leased": 5}, {}),
    ],
)
async def test_no_lease_is_proposed_early_for_a_message_that_must_wait_or_is_large(nodes, settings, message):
    leader = nodes[0]
    assert (await leader("PUT", "/v1/queues/jobs", settings)).status == 200
    [poll] = await early_polls(leader)
    leader.replica.gate = asyncio.Event()
    enqueue = asyncio.create_task(leader("POST", "/v1/queues/jobs/messages", {"body": "a"} | message))
    await until(lambda: leader.replica.withheld)
    assert leader.node.api.shared.waiters.waiting() == 1
    leader.replica.gate.set()
    await enqueue
    poll.cancel()
