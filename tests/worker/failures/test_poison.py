"""Only a message whose worker has died while it ran alone is given up."""

import asyncio

import pytest

from raftq import Busy, Delivery, LeaseLost, Refused, Unavailable, Worker
from raftq.client.consuming.delivery import lease_of
from raftq.requests import DIED_ALONE
from raftq.worker.failures.settings_cache import SettingsCache
from tests.client.memory_node import MemoryNode
from tests.worker.failures.poison_helpers import crash
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node


@with_memory_node
async def test_the_count_of_failures_alone_gives_up_no_message(client):
    worker = Worker(client, retries=1, dead_letter_queue="dead")

    @worker.handler(QUEUE)
    async def send() -> None: ...

    await enqueued(client, 1)
    await crash(client, 5)
    await drain(worker)
    assert await dead_bodies(client) == []


@with_memory_node
async def test_a_poison_message_runs_retries_plus_two_times_and_keeps_its_progress(client):
    worker, seen = Worker(client, retries=1, dead_letter_queue="dead"), []

    @worker.handler(QUEUE, lease_seconds=1)
    async def resize(delivery: Delivery) -> None:
        seen.append(delivery.progress)
        await delivery.report(len(seen))
        lease_of(delivery).lose("its lease expires, as after a crash")
        raise LeaseLost("crashed")

    await enqueued(client, 1)
    await drain(worker)
    [dead] = (await client.peek("dead")).messages
    assert seen == [None, 1, 2]
    assert "failed 3 times, and may crash workers" in dead.dead_letter.reason


@with_memory_node
async def test_a_message_that_one_more_crash_would_dead_letter_is_not_held_while_other_jobs_run(client):
    worker, events = Worker(client), []

    @worker.handler("images")
    async def resize() -> None:
        await client.resume(QUEUE)
        await asyncio.sleep(1)
        events.append(("leased mails", (await client.stats(QUEUE))["leased"]))

    @worker.handler(QUEUE)
    async def send() -> None:
        events.append(("leased images", (await client.stats("images"))["leased"]))

    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 2})
    await enqueued(client, 1)
    await crash(client, 1)
    await client.pause(QUEUE)
    await client.queue("images").enqueue(1)
    await drain(worker)
    assert events == [("leased mails", 0), ("leased images", 0)]


@pytest.mark.sweep
@pytest.mark.parametrize("refusal", [Busy(429, {}), Refused(507, {})], ids=["overloaded", "other"])
@with_memory_node
async def test_a_refused_record_of_a_lone_attempt_does_not_give_up_a_good_message(client, refusal, monkeypatch):
    worker, refusals, send_request = Worker(client, retries=1, dead_letter_queue="dead"), [refusal], client._send

    async def refuse_once(queue, verb, fields, request):
        if "expiry_reason" in fields and refusals:
            raise refusals.pop()
        return await send_request(queue, verb, fields, request)

    @worker.handler(QUEUE)
    async def send() -> None: ...

    await enqueued(client, 1)
    await crash(client, 5)
    monkeypatch.setattr(client, "_send", refuse_once)
    await drain(worker)
    assert (refusals, await dead_bodies(client)) == ([], [])


@pytest.mark.sweep
@with_memory_node
async def test_a_bulk_handler_finds_a_poison_message_among_dead_letters_that_keep_their_old_reason(client):
    worker, crashes = Worker(client, retries=1, dead_letter_queue="dead"), []

    @worker.bulk_handler(QUEUE, size=4, lease_seconds=1)
    async def resize(bodies: list[int], deliveries: list[Delivery]) -> None:
        if 0 in bodies:
            crashes.append(bodies)
            for lease in list(client.leases._held):
                lease.lose("its lease expires, as after a crash")
            raise LeaseLost("crashed")

    await client.define_queue("first", {"dead_letter_queue": QUEUE, "max_failures": 1})
    for body in range(4):
        await client.queue("first").enqueue(body)
    await client.nack("first", [each.receipt for each in await client.lease("first", max=4)], reason="old")
    await drain(worker)
    assert (len(crashes), await dead_bodies(client)) == (3, [0])


@with_memory_node
async def test_no_job_starts_until_the_cluster_has_the_ack_of_a_lone_attempt(client, monkeypatch):
    worker, acked = Worker(client, retries=0, dead_letter_queue="dead"), []
    errors, send_request = [Unavailable("no leader")] * 3, client._send

    async def fail_first_acks(queue, verb, fields, request):
        if verb == "ack" and errors:
            raise errors.pop()
        return await send_request(queue, verb, fields, request)

    @worker.handler(QUEUE)
    async def send(body: int) -> None:
        acked.append((await client.stats(QUEUE))["totals"]["acked"])
        if body == 1:
            await client.queue(QUEUE).enqueue(2)

    await enqueued(client, 1)
    await crash(client, 1)
    monkeypatch.setattr(client, "_send", fail_first_acks)
    await drain(worker)
    assert acked == [0, 1]


@pytest.mark.sweep
@pytest.mark.parametrize("is_leased_again", [False, True])
@pytest.mark.parametrize("end", ["ack", "lost lease", "timeout in ack"])
@with_memory_node
async def test_no_job_starts_while_the_cluster_holds_the_lease_of_a_lone_attempt(
    client, monkeypatch, end, is_leased_again
):
    worker, is_early, began, send_request = Worker(client, retries=0), [], [], client._send
    now = asyncio.get_running_loop().time

    async def fail_for_a_while(queue, verb, fields, request):
        if queue == QUEUE and began and now() < began[0] + 5:
            await asyncio.sleep(1)
            raise Unavailable("no leader")
        return await send_request(queue, verb, fields, request)

    @worker.handler("images")
    async def resize(body: int) -> None:
        if body == 1:
            await client.resume(QUEUE)
            await asyncio.sleep(1)
        else:
            is_early.append(now() < began[0] + 5)

    @worker.handler(QUEUE, lease_seconds=3, timeout_seconds=0.5 if end == "timeout in ack" else None)
    async def send(delivery: Delivery) -> None:
        if not began:
            # In an outage, the lease does not expire in the cluster.
            await client.extend(QUEUE, [delivery.receipt], lease_seconds=20)
            began.append(now())
            await client.queue("images").enqueue(2)
            if end != "ack":
                await (asyncio.sleep(10) if end == "lost lease" else delivery.ack())

    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 2 if is_leased_again else 20})
    await enqueued(client, 1)
    await crash(client, 1)
    await client.pause(QUEUE)
    await client.queue("images").enqueue(1)
    monkeypatch.setattr(client, "_send", fail_for_a_while)
    await drain(worker)
    assert (is_early, await dead_bodies(client)) == ([False], [])


@with_memory_node
async def test_a_plain_http_worker_gets_the_reason_of_a_crashed_lone_attempt(client, monkeypatch):
    reason = DIED_ALONE + QUEUE
    send = MemoryNode.send

    async def drop_headers(node, exchange):
        headers = {name: value for name, value in exchange.headers.items() if name not in ("Prefer", "Rq-Attempt")}
        return await send(node, exchange._replace(headers=headers))

    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    await client._settle(QUEUE, "extend", [message.receipt], {"lease_seconds": 1, "expiry_reason": reason})
    monkeypatch.setattr(MemoryNode, "send", drop_headers)
    [message] = await client.lease(QUEUE, wait_seconds=2)
    assert (message.failures, message.nack_reason) == (1, reason)


@with_memory_node
async def test_a_proven_poison_message_does_not_run_again_if_a_worker_dies_before_giving_it_up(client):
    worker, calls = Worker(client, retries=0, dead_letter_queue="dead"), []

    @worker.handler(QUEUE)
    async def resize(body: int) -> None:
        calls.append(body)

    await enqueued(client, 1)
    await crash(client, 1)
    [message] = await client.lease(QUEUE)
    await client._settle(QUEUE, "extend", [message.receipt], {"lease_seconds": 1, "expiry_reason": DIED_ALONE + QUEUE})
    await asyncio.sleep(1.1)
    await crash(client, 1)
    await drain(worker)
    assert (calls, await dead_bodies(client)) == ([], [1])


@with_memory_node
async def test_an_outage_while_a_message_is_given_up_keeps_the_record_of_its_lone_attempt(client, monkeypatch):
    worker, calls, read = Worker(client, retries=0, dead_letter_queue="dead"), [], SettingsCache.read
    errors = [None, Unavailable("no leader")]

    async def fail_before_the_reject(cache, *arguments):
        if errors and (error := errors.pop(0)):
            raise error
        return await read(cache, *arguments)

    @worker.handler(QUEUE)
    async def resize(body: int) -> None:
        calls.append(body)

    await enqueued(client, 1)
    [message] = await client.lease(QUEUE)
    await client._settle(QUEUE, "extend", [message.receipt], {"lease_seconds": 1, "expiry_reason": DIED_ALONE + QUEUE})
    await asyncio.sleep(1.1)
    monkeypatch.setattr(SettingsCache, "read", fail_before_the_reject)
    await drain(worker)
    assert (errors, calls, await dead_bodies(client)) == ([], [], [1])
