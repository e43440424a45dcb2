"""Requests that ack one message and lease the next share a round, and each acts as it would alone."""

import asyncio
from random import Random

import msgspec
import pytest

from raftq.api.http import token_format
from raftq.api.http.responses import SMALL_BYTES
from raftq.api.interfaces import Limits
from raftq.queues import commands, replies
from raftq.queues.commands import AckSingles, Grant, LeaseSingles
from tests.api.coalescing.helpers import accepted_connections, post, send_together
from tests.api.routes.messages.helpers import LEASE, proposed
from tests.api.token_helpers import header
from tests.support.waiting import until

pytestmark = pytest.mark.sweep

WORKERS = 8
TOKENS = [token_format.new() for _ in range(WORKERS)]
SETTINGS = [
    {},
    {"result_seconds": 60},
    {"fair": True},
    {"rate_limit": 1000},
    {"max_leased": 100},
    {"max_failures": 1, "dead_letter_queue": "dead"},
]


def request(worker, headers=(), **fields):
    sent = {"Content-Type": "application/json", "Raftq-Worker": str(worker), **header(TOKENS[worker]), **dict(headers)}
    return post(LEASE, sent, msgspec.json.encode(fields))


def content(response):
    return response.status, (msgspec.msgpack if b"msgpack" in response.head else msgspec.json).decode(response.body)


def queue(client):
    return client.replica.stale().queue("default/jobs")


async def prepared(client, connect, bodies, settings=()):
    """Return a connection and a receipt for each worker."""
    assert (await client("PUT", "/v1/queues/jobs", dict(settings))).status < 300
    await client.enqueue(*range(WORKERS), *bodies)
    held = [(await client.lease())[0]["receipt"] for _ in range(WORKERS)]
    connections = await accepted_connections(client, connect, WORKERS)
    for at, token in enumerate(TOKENS):
        digest = token_format.digest(token.secret)
        client.replica.apply(commands.CreateToken(token.id, digest, f"w{at}", "*", [Grant("consume", "*")]))
    client.node.tokens_required = client.node.api.shared.job_rounds.is_crowded = True
    return connections, held


def record_order(client):
    """Return a list that receives the workers in the order in which they get new leases."""
    order, apply = [], client.replica.apply

    def recording(proposal):
        committed = apply(proposal)
        command, reply = getattr(proposal, "command", proposal), committed.reply
        if type(reply) is replies.SinglesLeased:
            order.extend(map(int, command.workers[: len(reply.replies)]))
        elif type(reply) is replies.Leased and reply.ranges and not reply.repeated:
            order.append(int(command.worker))
        return committed

    client.replica.apply = recording
    return order


def random_request(random, worker, receipt, name):
    fields, headers = {"ack": [receipt], "request_id": name}, {"Rq-Attempt": f"0-{worker:016x}-0"}
    variants = [{"lease_seconds": 1}, {"request_id": None}, {"request_seconds": 100}, {"max": 2}]
    variants += [{"ack": ["1.999.0"]}, {"ack": ["7.1.0"]}, {"ack": ["nonsense"]}]
    if random.random() < 0.3:
        fields |= random.choice(variants)
    if random.random() < 0.3:
        headers = random.choice([{}, {"Accept": "application/msgpack"}, {"Raftq-Namespace": "other"}])
    return request(worker, headers, **fields)


@pytest.mark.parametrize("seed", range(12))
async def test_a_round_acts_like_the_same_requests_sent_one_by_one(serve, connect, seed):
    random, together, alone = Random(seed), await serve(), await serve()
    bodies = [random.choice([at, {"n": at}, "x" * 3000]) for at in range(45)]
    connections, held = await prepared(together, connect, bodies, SETTINGS[seed % len(SETTINGS)])
    [connection, *_], _ = await prepared(alone, connect, bodies, SETTINGS[seed % len(SETTINGS)])
    alone.node.api.shared.job_rounds.join = lambda *_: None
    order, requests = record_order(together), [b""] * WORKERS
    for burst in range(10):
        for worker in range(WORKERS):
            if not burst or random.random() < 0.9:  # the others repeat their request
                requests[worker] = random_request(random, worker, held[worker], f"{burst}-{worker}")
        order.clear()
        responses = [content(response) for response in await send_together(connections, requests)]
        for worker in dict.fromkeys([*order, *range(WORKERS)]):
            assert responses[worker] == content(await connection.ask(requests[worker])), requests[worker]
            for message in responses[worker][1].get("messages", ()):
                held[worker] = message["receipt"]
        assert together.replica.stale().sums() == alone.replica.stale().sums()
        worker, seconds = random.randrange(WORKERS), random.choice([0, 0, 2])
        revocations = {
            3: commands.RevokeToken(TOKENS[worker].id),
            6: commands.CheckAttempts([commands.Attempt(0, worker, 1)]),
        }
        for client in (together, alone):
            client.replica.later(seconds)
            if burst in revocations:
                client.replica.apply(revocations[burst])
    first, second = (client.node.api.shared for client in (together, alone))
    assert first.counters.responses == second.counters.responses
    leased = [{each.worker: each.leased for each in one.consumers.for_queue("default/jobs")} for one in (first, second)]
    assert leased[0] == leased[1]
    assert first.coalescers[commands.LeaseBy].coalesced > 0
    assert not proposed(alone, LeaseSingles)


def next_jobs(held):
    return [request(worker, ack=[receipt]) for worker, receipt in enumerate(held)]


FOLLOW_UP = {"queue": "after", "body": 0}
#: The queue's settings, and the options of message n. The test of pairs cannot force a round on its real node.
FEATURES = {
    "ordered groups": ({"max_leased_per_group": 1}, lambda n: {"group": str(n % WORKERS)}),
    "full limits": ({"max_leased": WORKERS, "max_messages": 2 * WORKERS}, lambda n: {}),
    "priority": ({}, lambda n: {"priority": n % 2}),
    "expiry": ({}, lambda n: {"expires_seconds": 900}),
    "unique job": ({}, lambda n: {"dedup_id": str(n), "dedup_until": "done"}),
    "replace key": ({}, lambda n: {"replace_key": str(n)}),
    "follow-up": ({}, lambda n: {"then": [FOLLOW_UP]}),
    "batch part": ({}, lambda n: {"batch": "b"}),
}


@pytest.mark.parametrize("feature", FEATURES)
async def test_each_job_completes_once_with_a_round_and_background_acks(client, connect, feature):
    settings, options = FEATURES[feature]
    assert (await client("PUT", "/v1/queues/jobs", settings)).status < 300
    assert (await client("PUT", "/v1/batches/b", {"then": [FOLLOW_UP]})).status < 300
    messages = {"messages": [{"body": n, **options(n)} for n in range(2 * WORKERS)]}
    assert (await client("POST", "/v1/queues/jobs/messages", messages)).status < 300
    assert (await client("POST", "/v1/batches/b/close", {})).status < 300
    first = [(await client.lease())[0] for _ in range(WORKERS)]
    connections = await accepted_connections(client, connect, WORKERS)
    client.node.api.shared.job_rounds.is_crowded = True
    responses = await send_together(connections, next_jobs(message["receipt"] for message in first))
    second = [content(response)[1]["messages"][0] for response in responses]
    assert sorted(message["body"] for message in first + second) == list(range(2 * WORKERS))
    assert max(len(command.leases) for command in proposed(client, AckSingles)) > 1
    headers = {"Content-Type": "application/json", "Rq-Background": "1"}
    acks = [msgspec.json.encode({"receipts": [message["receipt"]]}) for message in second]
    await send_together(connections, [post("/v1/queues/jobs/ack", headers, ack) for ack in acks])
    view = client.replica.stale()
    assert (queue(client).acked, view.message_count("default/jobs")) == (2 * WORKERS, 0)
    assert view.message_count("default/after") == 1 + 2 * WORKERS * (feature == "follow-up")
    if feature == "unique job":
        await client("POST", "/v1/queues/jobs/messages", messages)
        assert queue(client).ready == 2 * WORKERS


async def test_concurrent_workers_share_one_ack_and_one_lease(client, connect):
    connections, held = await prepared(client, connect, range(WORKERS))
    client.replica.applied.clear()
    await send_together(connections, next_jobs(held))
    assert [type(command) for command in client.replica.applied] == [AckSingles, LeaseSingles]
    assert (queue(client).acked, queue(client).leased) == (WORKERS, WORKERS)


@pytest.mark.parametrize("revoked", [0, 3])
async def test_a_token_that_is_revoked_while_its_round_gathers_neither_acks_nor_leases(client, connect, revoked):
    connections, held = await prepared(client, connect, range(WORKERS))
    rounds = client.node.api.shared.job_rounds

    def revoke_after(ack, lease, *others, join=rounds.join):
        joined = join(ack, lease, *others)
        if lease.worker == str(revoked):
            client.replica.apply(commands.RevokeToken(TOKENS[revoked].id))
        return joined

    rounds.join = revoke_after
    responses = await send_together(connections, next_jobs(held))
    assert [response.status for response in responses] == [401 if at == revoked else 200 for at in range(WORKERS)]
    assert (queue(client).acked, queue(client).ready) == (WORKERS - 1, 1)


async def test_large_messages_are_charged_to_the_memory_budget_before_they_are_leased(serve, connect):
    client = await serve(Limits(held_bytes=5 * SMALL_BYTES))
    connections, held = await prepared(client, connect, ["x" * 2 * SMALL_BYTES] * 10 + [0] * 900)
    statuses = [response.status for response in await send_together(connections, next_jobs(held))]
    assert 0 < queue(client).leased == statuses.count(200) < statuses.count(429)


async def test_only_the_message_of_a_worker_that_has_left_is_released(client, connect):
    connections, held = await prepared(client, connect, range(WORKERS))
    client.replica.gate, counters = asyncio.Event(), client.node.api.shared.counters
    for raw, data in zip(connections, next_jobs(held), strict=True):
        raw.writer.write(data)
    await until(lambda: sum(getattr(command, "max", 0) for command in client.replica.withheld) == WORKERS)
    before = counters.connections
    connections.pop().writer.close()
    await until(lambda: counters.connections < before)
    client.replica.gate.set()
    assert {(await raw.answer()).status for raw in connections} == {200}
    await until(lambda: queue(client).ready == 1)
    assert (queue(client).acked, queue(client).leased) == (WORKERS, WORKERS - 1)


async def test_rounds_end_for_a_lone_worker_and_begin_again_for_many(client, connect):
    connections, held = await prepared(client, connect, range(3 * WORKERS))
    for data in next_jobs(held)[:3]:
        await connections[0].ask(data)
    assert len(proposed(client, LeaseSingles)) == 1
    await send_together(connections, next_jobs(held))
    assert client.node.api.shared.job_rounds.is_crowded
