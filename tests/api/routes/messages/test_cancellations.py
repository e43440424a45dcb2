"""Cancelling a chain over HTTP, the notices for workers, and what a status says afterwards."""

import asyncio
import random

import pytest

from raftq.api.inspection.chains import chain_cancellation
from raftq.api.state import cancellation_notices
from raftq.queues import commands, versions
from raftq.queues.features.batches import follow_up_backlog
from raftq.replication.commands import SetVersion
from raftq.requests import POLLED_QUEUES_MAX
from tests.api.token_helpers import ALL, bearer, guarded
from tests.support.waiting import until

QUEUES = ("jobs", "parcels")


def step(body, *then, queue="jobs", **fields):
    return {"queue": queue, "body": body, **fields, **({"then": then} if then else {})}


async def start(client, *then):
    for queue in QUEUES:
        await client("PUT", f"/v1/queues/{queue}", {"result_seconds": 600})
    return await enqueue(client, **({"then": then} if then else {}))


async def enqueue(client, queue="jobs", **fields):
    reply = await client("POST", f"/v1/queues/{queue}/messages", {"body": "first", **fields})
    return reply.json["messages"][0]["id"]


async def settle(client, message, queue="jobs", verb="ack"):
    reply = await client("POST", f"/v1/queues/{queue}/{verb}", {"receipts": [message["receipt"]]})
    assert reply.status == 200, reply


async def finish_one(client, queue="jobs", verb="ack"):
    [message] = await client.lease(queue)
    await settle(client, message, queue, verb)


async def cancel(client, message_id, query="?chain=true", queue="jobs", **options):
    return await client("POST", f"/v1/queues/{queue}/messages/{message_id}/cancel{query}", {}, **options)


async def story(client, first, **options):
    return (await client("GET", f"/v1/messages/{first}/story", **options)).json


async def bodies(client, queue="jobs"):
    return [message["body"] for message in (await client("GET", f"/v1/queues/{queue}/messages")).json["messages"]]


async def test_the_first_id_cancels_the_steps_of_all_branches_and_queues(client):
    charge = step("charge", step("ship"), step("refund", when="failed"), queue="parcels")
    first = await start(client, charge, step("remind"))
    await finish_one(client)
    [running] = await client.lease("parcels")

    assert (await cancel(client, first)).json == {"state": "leased"}
    await settle(client, running, "parcels")
    assert await bodies(client) == ["refund"]
    status = (await client("GET", f"/v1/queues/jobs/messages/{first}?chain=true")).json
    assert (status["state"], status["cancelled"]) == ("dead", True)


async def test_error_callbacks_and_their_successors_are_spared(client):
    first = await start(client, step("ship"), step("unlock", step("log"), when="always"))
    await finish_one(client)
    assert [(await cancel(client, first)).json["state"] for _ in range(2)] == ["dead", "finished"]
    assert await bodies(client) == ["unlock"]

    await finish_one(client)
    assert ((await cancel(client, first)).json["state"], await bodies(client)) == ("finished", ["log"])


async def test_a_dead_letter_is_spared_until_it_is_redriven(client):
    first = await start(client, step("ship", step("refund", when="failed", queue="parcels")))
    await finish_one(client)
    await finish_one(client, verb="reject")
    assert ((await cancel(client, first)).json["state"], await bodies(client, "jobs.dead")) == ("finished", ["ship"])

    [letter] = (await client("GET", "/v1/queues/jobs.dead/messages")).json["messages"]
    await client("POST", "/v1/queues/jobs.dead/messages/redrive", {"ids": [letter["id"]]})
    assert ((await cancel(client, first)).json["state"], await bodies(client)) == ("dead", [])
    assert await bodies(client, "parcels") == ["refund"]


async def test_a_chain_with_an_unknown_step_is_refused_before_anything_is_cancelled(client):
    first = await start(client, step("ship"), step("log", step("later"), queue="logs"))
    await finish_one(client)
    await finish_one(client, "logs")
    reply = await cancel(client, first)
    assert (reply.status, "result_seconds" in reply.json["detail"]) == (404, True)
    assert await bodies(client) == ["ship", "later"]


async def test_a_waiting_step_needs_no_stored_outcome(client):
    first = await start(client, step("log", queue="logs"))
    await finish_one(client)
    assert ((await cancel(client, first)).json["state"], await bodies(client, "logs")) == ("dead", [])


async def test_a_token_needs_the_scope_on_the_queue_of_each_step(client):
    first = await start(client, step("remind"), step("ship", queue="parcels"))
    await finish_one(client)
    headers = bearer(client, "read:*", "cancel:jobs")
    client.node.tokens_required = True
    assert (await cancel(client, first, headers=headers)).status == 403
    client.node.tokens_required = False
    assert await bodies(client) == ["remind"]


async def test_a_step_that_finishes_during_the_request_does_not_save_its_successor(client, monkeypatch):
    first = await start(client, step("ship"))
    [running] = await client.lease("jobs")
    cancel_steps = chain_cancellation._cancel_steps

    async def after_the_ack(ctx, steps):
        monkeypatch.setattr(chain_cancellation, "_cancel_steps", cancel_steps)
        await settle(client, running)
        return await cancel_steps(ctx, steps)

    monkeypatch.setattr(chain_cancellation, "_cancel_steps", after_the_ack)
    assert ((await cancel(client, first)).json["state"], await bodies(client)) == ("dead", [])


async def test_steps_that_are_still_being_sent_are_not_reported_as_finished(client, monkeypatch):
    monkeypatch.setattr(follow_up_backlog, "FOLLOW_UPS_PER_ENTRY_MAX", 0)
    monkeypatch.setattr(chain_cancellation, "WALKS_MAX", 2)
    first = await start(client, step("ship"))
    await finish_one(client)
    assert (await cancel(client, first)).status == 429

    client.node.replica.apply(commands.Expire())
    assert ((await cancel(client, first)).json["state"], await bodies(client)) == ("dead", [])


@pytest.mark.machine_version(versions.CANCELLED_CHAINS - 1)
async def test_a_step_from_before_the_upgrade_may_be_a_callback_and_is_not_cancelled(client):
    first = await start(client, step("unlock", when="always"))
    await finish_one(client)

    client.node.replica.apply(SetVersion(versions.CANCELLED_CHAINS))
    reply = await cancel(client, first)
    assert (reply.status, "by its own id" in reply.json["detail"], await bodies(client)) == (404, True, ["unlock"])


def random_steps(rng, depth, *, is_spared=False):
    steps = []
    for _ in range(rng.randint(1, 2) if depth else 0):
        when = rng.choice(["succeeded", "succeeded", "failed", "always"])
        is_step_spared = is_spared or when != "succeeded"
        then = random_steps(rng, depth - 1, is_spared=is_step_spared)
        steps.append(step("spared" if is_step_spared else "ordinary", *then, when=when))
    return steps


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
async def test_after_the_cancellation_of_any_chain_only_error_callbacks_and_their_successors_start(client, seed):
    rng = random.Random(seed)
    first = await start(client, *random_steps(rng, 3))
    running = []
    for _ in range(rng.randrange(6)):
        running += await client.lease("jobs")
        if running and rng.random() < 0.7:
            await settle(client, running.pop(rng.randrange(len(running))))
    spared = (await bodies(client)).count("spared")

    assert (await cancel(client, first)).status == 200
    assert (await bodies(client)).count("spared") >= spared
    while running := running + await client.lease("jobs"):
        await settle(client, running.pop())
        assert set(await bodies(client)) <= {"spared"}


async def test_a_status_says_for_good_that_a_job_was_cancelled(client):
    ids = [await start(client), *[await enqueue(client) for _ in range(3)]]
    stopped, acked, untouched = await client.lease("jobs", max=3)
    for message_id in (ids[0], ids[1], ids[3]):
        await cancel(client, message_id, "")
    await settle(client, stopped, verb="release")
    await settle(client, acked)
    await settle(client, untouched)

    single = [(await client("GET", f"/v1/queues/jobs/messages/{each}?wait=0")).json for each in ids]
    listed = (await client("GET", f"/v1/queues/jobs/jobs?ids={','.join(ids)}")).json["jobs"]
    for jobs in (single, listed):
        seen = [(job["state"], job.get("cancelled", False)) for job in jobs]
        assert seen == [("dead", True), ("acked", True), ("acked", False), ("dead", True)]


@pytest.mark.parametrize("partitions", [1, 2])
async def test_a_waiting_request_learns_of_the_cancellation_of_a_leased_message(client, partitions):
    await client("PUT", "/v1/queues/jobs", {"partitions": partitions})
    ids = [await enqueue(client, group="ada") for _ in range(3)]
    await client.lease("jobs", max=2)
    admission = client.node.api.shared.admission
    poll = asyncio.ensure_future(client("GET", "/v1/queues/jobs/cancellations?wait=600"))
    await until(client.node.api.shared.cancellations.waiters.has_waiters)
    assert (admission.cancellation_watches.used, admission.long_polls.used) == (1, 0)

    await cancel(client, ids[2], "")  # a waiting message has no worker to tell
    await cancel(client, ids[0], "")
    notices = (await poll).json
    assert (notices["ids"], admission.cancellation_watches.used) == ([ids[0]], 0)

    await cancel(client, ids[1], "")
    later = (await client("GET", f"/v1/queues/jobs/cancellations?wait=600&after={notices['cursor']}")).json
    assert later["ids"] == [ids[1]]
    assert (await client("GET", f"/v1/queues/jobs/cancellations?after={10**12}")).json == {"ids": [], "cursor": 10**12}


async def cancel_leased(client, queue, headers=None):
    """Enqueue, lease and cancel a message, and return its id."""
    path, headers = f"/v1/queues/{queue}", headers or {}
    message_id = (await client("POST", f"{path}/messages", {"body": 1}, headers=headers)).json["messages"][0]["id"]
    await client("POST", f"{path}/lease", {}, headers=headers)
    assert (await client("POST", f"{path}/messages/{message_id}/cancel", headers=headers)).json["state"] == "leased"
    return message_id


async def start_poll(client, cursors, headers=None):
    poll = asyncio.ensure_future(client("GET", f"/v1/cancellations?wait=600&cursors={cursors}", headers=headers))
    await until(lambda: client.node.api.shared.cancellations.waiting_requests)
    return poll


def ids_by_queue(reply):
    return {each["queue"]: each["ids"] for each in reply.json["queues"]}


async def test_one_request_waits_for_several_queues_with_a_cursor_for_each(client):
    poll = await start_poll(client, "jobs:0,parcels:0,missing:0")
    await cancel_leased(client, "other")
    await cancel_leased(client, "jobs", {"Raftq-Namespace": "shop"})
    first = await cancel_leased(client, "parcels")
    [notices] = (await poll).json["queues"]
    assert (notices["queue"], notices["ids"], notices["incomplete"]) == ("parcels", [first], False)

    later = {queue: [await cancel_leased(client, queue)] for queue in QUEUES}
    reply = await client("GET", f"/v1/cancellations?wait=600&cursors=jobs:0,parcels:{notices['cursor']}")
    assert ids_by_queue(reply) == later
    assert not client.node.api.shared.cancellations.waiters.has_waiters()


async def test_a_forbidden_queue_is_omitted_and_ends_no_wait(serve):
    client = await guarded(serve)
    admin = bearer(client, *ALL)
    await cancel_leased(client, "parcels", admin)
    poll = await start_poll(client, "jobs.1:0,jobs:0,parcels:0", bearer(client, "consume:jobs", "produce:parcels"))
    await cancel_leased(client, "parcels", admin)
    await cancel_leased(client, "jobs.1", admin)  # no partition of `jobs`

    allowed = await cancel_leased(client, "jobs", admin)
    assert ids_by_queue(await poll) == {"jobs": [allowed]}


async def test_a_grant_covers_a_partition_that_the_node_learns_of_while_the_request_waits(serve):
    client = await guarded(serve)
    admin = bearer(client, *ALL)
    poll = await start_poll(client, "jobs.0:0,jobs.1:0", bearer(client, "consume:jobs"))
    await client("PUT", "/v1/queues/jobs", {"partitions": 2}, headers=admin)
    cancelled = await cancel_leased(client, "jobs.1", admin)
    assert ids_by_queue(await poll) == {"jobs.1": [cancelled]}


async def test_a_response_with_too_many_ids_names_each_queue_and_says_which_are_incomplete(client, monkeypatch):
    monkeypatch.setattr(cancellation_notices, "NOTICES_PER_QUEUE_MAX", 3)
    for queue in "aabbcc":
        await cancel_leased(client, queue)

    found = (await client("GET", "/v1/cancellations?cursors=a:0,b:0,c:0")).json["queues"]
    assert [(len(each["ids"]), each["incomplete"]) for each in found] == [(2, False), (1, True), (1, True)]
    cursors = ",".join(f"{each['queue']}:{each['cursor']}" for each in found)
    assert (await client("GET", f"/v1/cancellations?cursors={cursors}")).json == {"queues": []}


async def test_a_waiting_request_counts_by_its_queues_until_its_client_leaves(client):
    shared = client.node.api.shared
    poll = await start_poll(client, ",".join(f"q{number}:0" for number in range(POLLED_QUEUES_MAX)))
    assert (shared.admission.cancellation_watches.used, shared.admission.requests.used) == (10, 0)

    poll.cancel()
    await until(lambda: not shared.cancellations.waiting_requests)
    assert (shared.admission.cancellation_watches.used, shared.cancellations.waiters.has_waiters()) == (0, False)


async def test_a_node_that_stops_ends_the_waiting_requests(client):
    poll = await start_poll(client, "jobs:0,parcels:0")
    client.node.stopping = True
    assert await client.node.api.drain(60)
    assert (await poll).json == {"queues": []}


@pytest.mark.parametrize(
    "cursors", ["", "jobs", "jobs:", "jobs:-1", "jobs:0,", "a/b:0", "a:" + "9" * 17, "a:0," * 500 + "b:0"]
)
async def test_invalid_cursors_are_refused(client, cursors):
    reply = await client("GET", f"/v1/cancellations?cursors={cursors}")
    assert reply.status == 422
    assert "query.cursors" in reply.json["detail"]


@pytest.mark.parametrize(("limit", "value"), [("QUEUES_MAX", 2), ("NOTICES_MAX", 3)])
def test_the_notices_of_a_node_are_bounded(monkeypatch, limit, value):
    monkeypatch.setattr(cancellation_notices, limit, value)
    monkeypatch.setattr(cancellation_notices, "NOTICES_PER_QUEUE_MAX", 2)
    notices = cancellation_notices.CancellationNotices()
    notices.on_cancelled((index, key, (1, 0, index)) for index, key in enumerate("abaac", 1))
    assert [[notice.log_index for notice in notices.after(key, 0, 9)] for key in "abc"] == [[4, 3], [], [5]]


async def test_a_step_that_succeeds_although_it_was_cancelled_is_listed_as_acked_with_its_result(client):
    first = await start(client, step("charge", step("ship")))
    await finish_one(client)
    [running] = await client.lease("jobs")
    await cancel(client, first)
    await client("POST", "/v1/queues/jobs/ack", {"receipts": [running["receipt"]], "results": ["paid"]})

    [listed] = (await story(client, first))["chain"]
    assert (listed["state"], listed["result"], "batch" in listed["text"]) == ("acked", "paid", False)
    assert (await client("GET", f"/v1/queues/jobs/messages/{first}?chain=true")).json["state"] == "dead"


@pytest.mark.parametrize("then", [[], [step("ship")]])
async def test_the_refusal_to_cancel_an_acked_job_names_the_option_for_its_later_steps(client, then):
    first = await start(client, *then)
    await finish_one(client)
    reply = await cancel(client, first, query="")
    assert (reply.status, "--chain" in reply.json["detail"]) == (409, bool(then))
