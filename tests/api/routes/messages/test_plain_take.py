"""A take without `lease` delivers a message at most once, and keeps it unless it has acked it for a waiting client."""

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from raftq.api.routes.messages import plain_take
from raftq.queues import commands
from raftq.replication.replica import NotLeader, OutcomeUnknown, Overloaded, TokenRefused
from tests.api.conftest import Client
from tests.api.routes.messages.helpers import Raw
from tests.support.waiting import until

TAKE = "/q/jobs/take"


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plain_take, "_RETRY_SECONDS", 0)


def before_each_command(client: Client, hook: Callable[[Any], object]) -> None:
    """Call `hook` with each proposal. It may apply the command itself, and raise what the proposal is to raise."""
    propose = client.replica.propose

    def hooked(command: Any, *arguments: Any) -> Any:
        hook(command)
        return propose(command, *arguments)

    client.replica.propose = hooked  # type: ignore[assignment, method-assign]


def before_acks(client: Client, *hooks: Callable[[Any], object]) -> None:
    pending = list(hooks)
    before_each_command(client, lambda command: type(command) is commands.Ack and pending and pending.pop(0)(command))


def failing(client: Client, error: Exception, *, is_applied: bool = False) -> Callable[[Any], None]:
    def fail(command: Any) -> None:
        if is_applied:
            client.replica.apply(command)
        raise error

    return fail


async def counts(client: Client) -> tuple[int, int, int]:
    stats = (await client("GET", "/v1/queues/jobs/stats")).json
    return stats["ready"], stats["leased"], stats["totals"]["acked"]


async def test_a_loop_of_takes_empties_an_ordered_queue_for_good(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {"max_leased_per_group": 1, "lease_seconds": 1})
    await client("POST", "/v1/queues/jobs/messages", {"messages": [{"body": n, "group": "a"} for n in range(5)]})
    assert [(await client("POST", TAKE)).data for _ in range(6)] == [b"0", b"1", b"2", b"3", b"4", b""]
    client.replica.later(60)
    assert await counts(client) == (0, 0, 5)


async def test_a_client_that_leaves_before_the_commit_loses_no_message(client: Client) -> None:
    await client.enqueue("a")
    client.replica.gate = asyncio.Event()
    raw = Raw(client)
    await raw.send(TAKE, {})
    await until(lambda: client.replica.withheld)
    await raw.vanish()
    client.replica.gate.set()
    await until(lambda: any(type(command) is commands.Release for command in client.replica.applied))
    assert await counts(client) == (1, 0, 0)


async def test_a_client_that_leaves_during_an_election_loses_no_message(client: Client) -> None:
    await client.enqueue("a")
    refused_acks = []

    def refuse_acks(command: Any) -> None:
        if type(command) is commands.Ack:
            refused_acks.append(command)
            raise OutcomeUnknown

    before_each_command(client, refuse_acks)
    raw = Raw(client)
    await raw.send(TAKE, {})
    await until(lambda: refused_acks)
    await raw.vanish()
    await until(lambda: client.replica.stale().ready("default/jobs"))


@pytest.mark.parametrize("is_applied", [False, True])
async def test_an_ack_with_an_unknown_outcome_is_repeated(client: Client, is_applied: bool) -> None:
    await client.enqueue("a")
    before_acks(client, failing(client, OutcomeUnknown(), is_applied=is_applied))
    assert (await client("POST", TAKE)).data == b'"a"'
    assert await counts(client) == (0, 0, 1)


async def test_a_message_is_not_delivered_if_another_client_may_have_got_it(client: Client) -> None:
    await client.enqueue("a")
    before_acks(client, failing(client, OutcomeUnknown()), lambda _: client.replica.later(60))
    reply = await client("POST", TAKE)
    assert (reply.status, reply.json["applied"]) == (503, "unknown")
    assert await counts(client) == (1, 0, 0)


async def test_a_take_whose_lease_has_expired_leases_again(client: Client) -> None:
    await client.enqueue("a")
    before_acks(client, lambda _: client.replica.later(60))
    reply = await client("POST", TAKE)
    assert (reply.data, reply.headers["Raftq-Deliveries"]) == (b'"a"', "2")


async def test_a_take_gives_up_if_its_leases_keep_expiring(client: Client) -> None:
    await client.enqueue("a")
    before_acks(client, *[lambda _: client.replica.later(60)] * 10)
    reply = await client("POST", TAKE)
    assert (reply.json["type"].rpartition("/")[2], reply.json["applied"]) == ("overloaded", "no")
    assert await counts(client) == (1, 0, 0)


async def test_a_refused_ack_releases_the_message(client: Client) -> None:
    await client.enqueue("a")
    before_acks(client, failing(client, TokenRefused()))
    assert (await client("POST", TAKE)).status != 200
    await until(lambda: client.replica.stale().ready("default/jobs"))


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(3))
async def test_each_message_arrives_once_whatever_happens_to_the_commands(client: Client, seed: int) -> None:
    await client.enqueue(*range(30))
    generator = random.Random(seed)
    faults = [
        failing(client, OutcomeUnknown(), is_applied=True),
        *[failing(client, error) for error in (OutcomeUnknown(), NotLeader(None), Overloaded())],
    ]
    before_each_command(client, lambda command: generator.random() < 0.4 and generator.choice(faults)(command))
    taken = []
    while (reply := await client("POST", TAKE)).status != 204:
        taken += [reply.json] if reply.status == 200 else []
        client.replica.later(plain_take.LEASE_SECONDS + 1)
    assert sorted(taken) == list(range(30))
