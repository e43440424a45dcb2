"""Messages that wait for signals."""

import pytest
from structlog.testing import capture_logs

from raftq.queues import versions
from raftq.queues.commands import Expire
from raftq.queues.features import signals
from raftq.replication.commands import SetVersion
from tests.api.token_helpers import bearer, guarded

JOBS = "/v1/queues/jobs"
WAITING = {"body": 1, "wait_for": "paid", "delay_seconds": 60}


async def send(client, value=True, queue=JOBS, **more):
    reply = await client("POST", f"{queue}/signals", {"name": "paid", "value": value} | more)
    assert reply.status == 200, reply.json
    return reply.json["outcome"]


async def outcomes(client, queue=JOBS):
    leased = await client("POST", f"{queue}/lease", {"max": 100})
    return [message["signal"] for message in leased.json["messages"]]


async def test_the_first_signal_wakes_all_that_wait_now_or_later_and_a_repeated_request_gets_its_first_result(client):
    await client("POST", f"{JOBS}/messages", {"messages": [WAITING, WAITING, WAITING | {"wait_for": "other"}]})
    [peeked, *_] = (await client("GET", f"{JOBS}/messages?state=delayed")).json["messages"]
    assert (peeked["wait_for"], peeked["waiting"], peeked["signal"]) == ("paid", True, None)
    assert await outcomes(client) == []
    sent = [await send(client, False, request_id="a"), await send(client, False, request_id="a"), await send(client)]
    assert sent == ["delivered", "delivered", "duplicate"]
    await client("POST", "/v1/transactions", {"operations": [{"enqueue": {"queue": "jobs", "messages": [WAITING]}}]})
    async with client.session.ws_connect(f"{client.node.url}/v1/stream", protocols=["raftq.v1.json"]) as stream:
        await stream.send_json({"op": "enqueue", "id": 1, "queue": "jobs"} | WAITING)
        assert "answer" in (await stream.receive_json())[0]
    assert await outcomes(client) == [False] * 4


async def test_a_signal_reaches_the_later_step_of_a_chain_until_it_expires(client):
    assert await send(client, "yes", keep_seconds=10) == "stored"
    await client("POST", "/v1/queues/ask/messages", {"body": 0, "then": [WAITING | {"queue": "jobs"}]})
    [asked] = (await client("POST", "/v1/queues/ask/lease", {})).json["messages"]
    await client("POST", "/v1/queues/ask/ack", {"receipts": [asked["receipt"]]})
    assert await outcomes(client) == ["yes"]
    client.replica.later(10)
    await client("POST", f"{JOBS}/messages", WAITING)
    assert (await outcomes(client), (await client("GET", f"{JOBS}/signals")).json["signals"]) == ([], [])


@pytest.mark.parametrize("value", ["yes", None])
async def test_the_outcome_of_a_wait_survives_a_retry_a_redrive_and_a_move(client, value):
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    await client("PUT", "/v1/queues/other", {})
    await client("POST", f"{JOBS}/messages", WAITING)
    if value is not None:
        await send(client, value)
        await client("POST", f"{JOBS}/signals/delete", {"name": "paid"})
    client.replica.later(60)
    [first] = await client.lease()
    await client("POST", f"{JOBS}/reject", {"receipts": [first["receipt"]]})
    await client("POST", "/v1/queues/dead/redrive", {})
    client.replica.later(0.1)
    [second] = await client.lease()
    await client("POST", f"{JOBS}/nack", {"receipts": [second["receipt"]], "delay_seconds": 5})
    assert (await client("POST", f"{JOBS}/move", {"to": "other"})).json["moved"] == 1
    assert await send(client, "late", "/v1/queues/other") == "stored"
    client.replica.later(5)
    assert [first["signal"], second["signal"], *await outcomes(client, "/v1/queues/other")] == [value] * 3


@pytest.mark.parametrize("end", ["timeout", "make ready", "move"])
async def test_delivered_is_never_followed_by_a_timeout_while_a_crowd_is_woken(client, monkeypatch, end):
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    await client("PUT", "/v1/queues/other", {})
    sent = await client("POST", f"{JOBS}/messages", {"messages": [WAITING] * 3})
    client.replica.clock_ms += 61_000 if end == "timeout" else 0  # the timeouts are due before the rest is woken
    assert await send(client, keep_seconds=1) == "delivered"
    if end == "make ready":
        await client("POST", f"{JOBS}/messages/ready", {"ids": [item["id"] for item in sent.json["messages"]]})
    elif end == "move":
        await client("POST", f"{JOBS}/move", {"to": "other"})
    client.replica.clock_ms += 2000
    client.replica.apply(Expire())
    assert await outcomes(client, "/v1/queues/other" if end == "move" else JOBS) == [True] * 3


async def test_a_signal_reaches_all_partitions_and_is_stored_once(client):
    await client("PUT", JOBS, {"partitions": 3})
    await client("POST", f"{JOBS}/messages", {"messages": [WAITING | {"group": str(n)} for n in range(9)]})
    assert [await send(client, queue=f"{JOBS}.1"), await send(client)] == ["delivered", "duplicate"]
    assert (await client("GET", f"{JOBS}/stats")).json["ready"] == 9
    assert [item["name"] for item in (await client("GET", f"{JOBS}/signals?prefix=pa")).json["signals"]] == ["paid"]


async def test_no_attribute_topic_or_schedule_can_forge_a_signal(client):
    forged = {"wait_for": "paid", "signal": "true", "raftq_wait_for": "paid", "raftq_signal": "true"}
    await client("POST", f"{JOBS}/messages", {"body": 1, "attributes": forged})
    assert not (await client.lease())[0].keys() & {"wait_for", "signal"}
    await client("PUT", "/v1/topics/all", {})
    for method, path, body, field in [
        ("POST", "/v1/topics/all/messages", WAITING, "wait_for"),
        ("PUT", "/v1/schedules/s", {"interval_seconds": 1, "queue": "jobs", "message": WAITING}, "message.wait_for"),
        ("POST", f"{JOBS}/messages", WAITING | {"signal": True}, "signal"),
        ("POST", f"{JOBS}/messages", {"body": 1, "wait_for": "paid"}, "wait_for"),
        ("POST", f"{JOBS}/signals", {"name": "paid", "value": None}, "value"),
    ]:
        reply = await client(method, path, body)
        assert (reply.status, reply.json["field"]) == (422, field)


async def test_a_message_keeps_its_wait_and_its_sender_and_a_partition_gives_no_right_to_signal(serve):
    client = await guarded(serve)
    everything = bearer(client, "produce:*", "consume:*", "admin:*")
    await client("PUT", JOBS, {"partitions": 2}, headers=everything)
    await client("POST", f"{JOBS}/messages", WAITING, headers=everything)
    refused = await client("POST", f"{JOBS}.0/signals", {"name": "paid"}, headers=bearer(client, "produce:jobs.0"))
    assert refused.status == 403
    assert (await client("GET", f"{JOBS}.0/signals", headers=bearer(client, "read:jobs.0"))).status == 403
    sent = await client("POST", f"{JOBS}/signals", {"name": "paid"}, headers=everything)
    assert sent.json == {"outcome": "delivered"}


async def test_a_namespace_stores_a_limited_number_of_signals(client, monkeypatch):
    monkeypatch.setattr(signals, "STORED_MAX", 1)
    await send(client)
    refused = await client("POST", "/v1/queues/other/signals", {"name": "paid"})
    assert (refused.status, refused.json["reason"]) == (409, "signals_full")
    await client("DELETE", JOBS)
    client.replica.later(0.1)
    assert await send(client, queue="/v1/queues/other") == "stored"


async def stored(client, queue=JOBS):
    return {item["name"]: item["delivered"] for item in (await client("GET", f"{queue}/signals")).json["signals"]}


@pytest.mark.parametrize(("limit", "value"), [("STORED_MAX", 3), ("STORED_BYTES_MAX", 15)])
async def test_only_a_full_store_forgets_delivered_signals_and_the_oldest_first(client, monkeypatch, limit, value):
    monkeypatch.setattr(signals, limit, value)
    await client("POST", f"{JOBS}/messages", WAITING | {"wait_for": "a"})
    for name in "cba":
        await send(client, name=name)
        client.replica.later(1)
    await client("POST", f"{JOBS}/messages", WAITING | {"wait_for": "b"})
    assert await stored(client) == {"a": True, "b": True, "c": False}
    assert client.replica.stale().signal_usage("default") == (1, 1 / 3)
    await send(client, queue="/v1/queues/other", name="d")
    assert await stored(client) == {"a": True, "c": False}


async def test_a_store_full_of_undelivered_signals_still_delivers_to_waiting_jobs(client, monkeypatch):
    monkeypatch.setattr(signals, "STORED_MAX", 1)
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    await send(client, name="early")
    await client("POST", f"{JOBS}/messages", {"messages": [WAITING] * 3})
    assert await send(client, "yes") == "delivered"
    client.replica.later(0.1)
    assert await outcomes(client) == ["yes"] * 3
    assert await stored(client) == {"early": False}
    async with client.session.get(f"{client.node.url}/metrics") as reply:
        assert 'raftq_signal_store_ratio{signal_namespace="default",signals="undelivered"} 1.0' in await reply.text()


@pytest.mark.machine_version(versions.DELIVERED_SIGNALS - 1)
async def test_the_signals_of_an_older_release_are_never_forgotten(client, monkeypatch):
    monkeypatch.setattr(signals, "STORED_MAX", 1)
    await client("POST", f"{JOBS}/messages", {"messages": [WAITING, WAITING | {"wait_for": "next"}]})
    assert await send(client) == "delivered"
    assert (await client("POST", f"{JOBS}/signals", {"name": "next"})).status == 409
    client.replica.apply(SetVersion(versions.VERSION_MAX))
    assert await send(client, name="next") == "delivered"
    assert await stored(client) == {"paid": None}


async def test_a_signal_is_in_the_audit_log_and_not_among_the_actions_of_operators(client):
    with capture_logs() as lines:
        await send(client)
    assert [line["changes"] for line in lines if line["event"] == "operation"] == [{"signals": 1}]
    assert (await client("GET", "/v1/activity")).json["actions"] == []


async def test_a_signal_that_is_deleted_during_its_wake_keeps_its_messages_and_frees_its_name(client, monkeypatch):
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    for value in "old", "new", None:
        messages = [WAITING | {"body": value, "priority": priority} for priority in (0, 0, 5, 9)]
        await client("POST", f"{JOBS}/messages", {"messages": messages})
        if value is not None:
            assert await send(client, value) == "delivered"
            assert (await client("POST", f"{JOBS}/signals/delete", {"name": "paid"})).json == {"existed": True}
    client.replica.later(0.1)
    woken = (await client("POST", f"{JOBS}/lease", {"max": 100})).json["messages"]
    assert sorted((item["body"], item["signal"]) for item in woken) == [("new", "new")] * 4 + [("old", "old")] * 4
    assert (await client("GET", f"{JOBS}/stats")).json["delayed"] == 4


async def test_a_message_that_expires_while_a_crowd_is_woken_keeps_the_value_as_a_dead_letter(client, monkeypatch):
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    await client("PUT", JOBS, {"dead_letter_queue": "dead"})
    await client("POST", f"{JOBS}/messages", {"messages": [WAITING | {"expires_seconds": 30}] * 3})
    client.replica.later(31)
    client.replica.clock_ms += 30_000  # the timeouts are due before the rest is woken
    assert await send(client) == "delivered"
    client.replica.later(0.1)
    assert await outcomes(client, "/v1/queues/dead") == [True] * 3


@pytest.mark.parametrize("is_reached", [False, True])
async def test_a_redrive_leaves_a_waiting_message_alone(client, monkeypatch, is_reached):
    monkeypatch.setattr(signals, "WOKEN_MAX", 1)
    await client("PUT", "/v1/queues/other", {})
    _, last = (await client("POST", f"{JOBS}/messages", {"messages": [WAITING] * 2})).json["messages"]
    if is_reached:
        await send(client)
    redriven = await client("POST", f"{JOBS}/messages/redrive", {"ids": [last["id"]], "to": "other"})
    assert redriven.json["results"] == [{"id": last["id"], "status": "waiting"}]
    await send(client)
    client.replica.later(0.1)
    assert await outcomes(client) == [True] * 2


@pytest.mark.parametrize("number", ["1e999", "1" * 40])
async def test_a_value_with_a_number_that_a_worker_cannot_receive_is_refused(client, number):
    body, headers = f'{{"name": "paid", "value": [{number}]}}', {"Content-Type": "application/json"}
    async with client.session.post(f"{client.node.url}{JOBS}/signals", data=body, headers=headers) as reply:
        assert (reply.status, (await reply.json(content_type=None))["field"]) == (422, "value")


@pytest.mark.parametrize(("scope", "name"), [("read", "paid"), ("produce", "SIGNAL")])
async def test_a_cause_names_the_signal_only_for_a_token_that_may_read(serve, scope, name):
    client = await guarded(serve)
    await client("POST", f"{JOBS}/messages", WAITING, headers=bearer(client, "produce:*"))
    [cause] = (await client("GET", f"{JOBS}/causes", headers=bearer(client, f"{scope}:jobs"))).json["causes"]
    assert f"waits for the signal {name}," in cause["help"]
