"""A request id that is reused for another signal, receipt or message never gets the success of the first request."""

import asyncio
from random import Random

import pytest

from raftq import AsyncClient, Client, OutcomeUnknown, Refused
from raftq.api.routes.messages import bulk_actions
from raftq.queues import versions
from raftq.replication.commands import SetVersion
from raftq.testing import Recorder
from tests.api.token_helpers import ALL, bearer

JOBS = "/v1/queues/jobs"


async def post(client, path, request_id="same", **fields):
    return await client(
        "POST", path if path.startswith("/") else f"{JOBS}/{path}", {"request_id": request_id, **fields}
    )


async def waiting(client, count):
    sent = await post(client, "messages", None, messages=[{"body": at} for at in range(count)])
    return [message["id"] for message in sent.json["messages"]]


async def leased(client, count):
    await waiting(client, count)
    return (await post(client, "lease", None, max=count)).json["messages"]


def transact(client, verb, receipts, request_id="same", body=1):
    operations = [
        {verb: {"queue": "jobs", "receipts": receipts}},
        {"enqueue": {"queue": "next", "messages": [{"body": body}]}},
    ]
    return post(client, "/v1/transactions", request_id, operations=operations)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(10))
async def test_done_is_true_however_request_ids_collide(client, seed):
    rng = Random(seed)
    await client("PUT", JOBS, {"partitions": 2} if seed % 2 else {})
    messages, ids = await leased(client, 12), await waiting(client, 12)

    async def remove(verb, chosen, request_id):
        receipts, named = [messages[at]["receipt"] for at in chosen], [messages[at]["id"] for at in chosen]
        if verb == "delete":
            named = [ids[at] for at in chosen]
            response = await post(client, "messages/delete", request_id, ids=named)
        elif verb == "transact":
            response = await transact(client, "ack", receipts, request_id)
        else:
            response = await post(client, verb, request_id, receipts=receipts)
        if response.status == 409:
            return []
        results = response.json.get("operations", [response.json])[0]["results"]
        return [name for name, result in zip(named, results, strict=True) if result["status"] == "done"]

    done = set()
    for _ in range(8):
        verb = rng.choice(["ack", "ack", "reject", "transact", "delete"])
        calls = [remove(verb, rng.sample(range(12), rng.choice([1, 1, 2])), rng.choice("abc")) for _ in range(4)]
        done.update(*await asyncio.gather(*calls))
        for suffix in (".0", ".1") if seed % 2 else ("",):
            left = (await client("GET", f"{JOBS}{suffix}/messages?state=any&limit=50")).json["messages"]
            assert done.isdisjoint(each["id"] for each in left)
    assert done


@pytest.mark.parametrize(
    ("verb", "field", "values"),
    [
        ("ack", "results", ([1, 1], [2, 2])),
        ("nack", "delay_seconds", (1, 2)),
        ("release", "delay_seconds", (1, 2)),
        ("reject", "reason", "ab"),
        ("extend", "lease_seconds", (10, 20)),
    ],
)
async def test_only_the_receipts_of_a_settlement_must_match(client, verb, field, values):
    a, b, c = (each["receipt"] for each in await leased(client, 3))
    for receipts, value in zip(([a, b], [b, a]), values, strict=True):
        response = await post(client, verb, receipts=receipts, **{field: value})
        assert [each["status"] for each in response.json["results"]] == ["done"] * 2
    refused = await post(client, verb, receipts=[a, c], **{field: value})
    assert (refused.status, refused.json["reason"], refused.json["applied"]) == (409, "request_id_reused", "no")


async def test_reordered_receipts_do_not_get_the_results_of_each_other(client):
    a, b = (each["receipt"] for each in await leased(client, 2))
    await post(client, "release", receipts=[b])
    assert [(await post(client, "ack", receipts=each)).status for each in ([a, b], [b, a], [a, b])] == [200, 409, 200]


async def test_receipts_with_equal_results_may_be_reordered_but_not_exchanged(client):
    a, b, c = (each["receipt"] for each in await leased(client, 3))
    calls = [a, b], [b, a], [a, c], [a, b, c]
    assert [(await post(client, "ack", receipts=each)).status for each in calls] == [200, 200, 409, 409]


async def test_only_the_settlements_of_a_transaction_must_match(client):
    a, b = ([each["receipt"]] for each in await leased(client, 2))
    calls = ("nack", a), ("nack", a, "same", 2), ("nack", b), ("ack", a)
    assert [(await transact(client, *each)).status for each in calls] == [200, 200, 409, 409]


async def test_only_the_name_of_a_signal_must_match(client):
    for value in 1, 2:
        assert (await post(client, "signals", name="a", value=value, keep_seconds=value)).json["outcome"] == "stored"
    assert (await post(client, "signals", name="b")).status == 409


def test_the_recorder_refuses_the_id_of_another_signal():
    with Recorder(), Client() as client:
        assert [client.signal("jobs", "a", value, request_id="same") for value in (1, 2)] == ["stored"] * 2
        with pytest.raises(Refused, match="used before"):
            client.signal("jobs", "b", request_id="same")


async def test_an_edit_or_an_action_must_name_the_same_message(client):
    a, b = await waiting(client, 2)
    edits = [await post(client, f"messages/{name}/edit", body=at) for at, name in enumerate((a, a, b))]
    assert [each.status for each in edits] == [200, 200, 409]
    assert [(await post(client, f"messages/{verb}", ids=[b])).status for verb in ("redrive", "delete")] == [200, 409]


@pytest.mark.parametrize("limits", [(1, 1 << 30), (1 << 30, 1)])
async def test_a_retried_action_may_be_split_differently(client, monkeypatch, limits):
    ids = (await waiting(client, 8))[:3]
    for limit in limits:
        monkeypatch.setattr(bulk_actions, "_READ_BYTES_MAX", limit)
        response = await post(client, "messages/delete", ids=ids)
        assert [each["status"] for each in response.json["results"]] == ["done"] * 3
    assert (await post(client, "messages/delete", ids=ids[1:])).status == 409


@pytest.mark.machine_version(versions.REQUEST_SUBJECTS - 1)
async def test_a_reply_from_before_the_upgrade_keeps_its_rule(client):
    ids = await waiting(client, 2)
    await post(client, "messages/delete", ids=ids)
    await post(client, "signals", name="a")
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    assert [(await post(client, "signals", name=name)).json["outcome"] for name in "ab"] == ["stored"] * 2
    assert (await post(client, "messages/delete", ids=ids[:1])).status == 409


async def test_a_reused_id_that_has_settled_another_partition_is_not_called_refused(client):
    await client("PUT", JOBS, {"partitions": 2})
    first, *others = (each["receipt"] for each in await leased(client, 3) + await leased(client, 1))
    async with AsyncClient(client.node.url) as library:
        await library.ack("jobs", [first], request_id="same")
        with pytest.raises(Refused):
            await library.ack("jobs", others[:2], request_id="same")
        with pytest.raises(OutcomeUnknown, match="used before"):
            await library.ack("jobs", others, request_id="same")
        assert (await library.stats("jobs"))["leased"] == 2


async def test_a_transaction_with_the_id_sdk_takes_effect_once(client):
    client.node.tokens_required = True
    body = {"request_id": "sdk", "operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1}]}}]}
    headers = bearer(client, *ALL)
    first, retry = [await client("POST", "/v1/transactions", body, headers=headers) for _ in range(2)]
    assert first.json["operations"] == retry.json["operations"]


@pytest.mark.parametrize("purged", ["", ".0", ".1"])
async def test_a_retried_action_after_the_purge_of_a_partition_is_no_reuse(client, purged):
    await client("PUT", JOBS, {"partitions": 2})
    ids = [*await waiting(client, 1), *await waiting(client, 1)][::-1]
    await post(client, "messages/delete", ids=ids)
    await waiting(client, 1)
    await waiting(client, 1)
    assert (await post(client, f"{JOBS}{purged}/purge")).status == 200
    response = await post(client, "messages/delete", ids=ids)
    expected = {"": ["gone", "gone"], ".0": ["done", "done"], ".1": ["gone", "done"]}[purged]
    assert [each["status"] for each in response.json["results"]] == expected


async def test_a_move_to_another_queue_does_not_get_the_reply_of_the_first_move(client):
    await waiting(client, 1)
    assert [(await post(client, "move", to=to)).status for to in ("one", "one", "other")] == [200, 200, 409]
