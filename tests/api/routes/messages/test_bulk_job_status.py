"""The status of many messages in one request."""

import asyncio
from typing import Any

import pytest

from raftq.api.http.response_schemas import JobListItem, MessageStatus
from raftq.api.request.context import RequestContext
from raftq.api.routes.messages import bulk_job_status
from tests.api.conftest import Client

JOBS = "/v1/queues/jobs"


@pytest.fixture
async def client(client: Client) -> Client:
    assert (await client("PUT", JOBS, {"result_seconds": 60, "dead_letter_queue": "dead"})).status == 201
    return client


async def jobs(client: Client, *ids: str, queue: str = JOBS, wait: float = 0) -> list[dict[str, Any]]:
    reply = await client("GET", f"{queue}/jobs?ids={','.join(ids)}&wait={wait}")
    assert reply.status == 200, reply
    found: list[dict[str, Any]] = reply.json["jobs"]
    return found


async def test_each_id_has_its_state_in_the_order_of_the_request(client: Client) -> None:
    acked, dead, leased, ready = await client.enqueue("a", "b", "c", "d")
    messages = await client.lease(max=3)
    sent = await client("POST", f"{JOBS}/messages", {"body": "late", "delay_seconds": 60})
    late = sent.json["messages"][0]["id"]
    receipts = [message["receipt"] for message in messages]
    await client("POST", f"{JOBS}/ack", {"receipts": receipts[:1], "results": [{"pages": 3}]})
    await client("POST", f"{JOBS}/reject", {"receipts": receipts[1:2], "reason": "no letter"})
    await client("POST", f"{JOBS}/extend", {"receipts": receipts[2:], "progress": 0.5})
    unknown, other = "1-0-99", "2-0-1"  # the second id belongs to the dead-letter queue
    found = await jobs(client, ready, unknown, acked, dead, leased, late, other, acked)
    states = ["ready", "unknown", "acked", "dead", "leased", "delayed", "unknown", "acked"]
    assert [job["state"] for job in found] == states
    assert found[0] == {"id": ready, "state": "ready"}
    assert found[2] == found[7]
    assert (found[2]["result"], found[3]["reason"]) == ({"pages": 3}, "rejected: no letter")
    assert (found[4]["progress"], found[4]["cancelled"]) == (0.5, False)
    await client("POST", "/v1/queues/dead/redrive", {})
    client.replica.later(1)
    assert [job["state"] for job in await jobs(client, dead)] == ["ready"]


async def test_it_waits_until_all_have_ended_or_the_time_is_over(client: Client) -> None:
    ids = await client.enqueue("a", "b")
    receipts = [message["receipt"] for message in await client.lease(max=2)]
    assert [job["state"] for job in await jobs(client, *ids, wait=0.01)] == ["leased", "leased"]
    waiting = asyncio.ensure_future(jobs(client, "1-0-99", *ids, wait=20))
    for receipt in receipts:
        assert not waiting.done()
        await client("POST", f"{JOBS}/ack", {"receipts": [receipt], "results": [receipt]})
    assert [job.get("result") for job in await waiting] == [None, *receipts]


async def test_the_results_of_a_response_are_bounded(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_job_status, "_RESULTS_BYTES", 100)
    ids = await client.enqueue(*"abcd")
    receipts = [message["receipt"] for message in await client.lease(max=4)]
    await client("POST", f"{JOBS}/ack", {"receipts": receipts, "results": ["x" * 60] * 4})
    assert [job["id"] for job in await jobs(client, *ids)] == ids[:2]
    assert [job["id"] for job in await jobs(client, *ids[2:])] == ids[2:]


async def test_partitions_are_parts_of_their_queue(client: Client) -> None:
    assert (await client("PUT", "/v1/queues/parts", {"partitions": 3, "result_seconds": 60})).status == 201
    messages = [{"body": at, "group": str(at)} for at in range(9)]
    sent = (await client("POST", "/v1/queues/parts/messages", {"messages": messages})).json["messages"]
    ids = [message["id"] for message in sent]
    assert len({name.partition("-")[0] for name in ids}) > 1
    assert [job["state"] for job in await jobs(client, *ids, queue="/v1/queues/parts")] == ["ready"] * 9


@pytest.mark.sweep
@pytest.mark.parametrize("query", ["", "?ids=", "?ids=x", f"?ids={'1-0-1,' * 1000}1-0-1", "?ids=1-0-1&wait=99"])
async def test_invalid_requests_are_refused(client: Client, query: str) -> None:
    assert (await client("GET", f"{JOBS}/jobs{query}")).status == 422
    assert (await client("GET", "/v1/queues/none/jobs?ids=1-0-1")).status == 404


def test_a_listed_job_can_have_each_field_of_a_single_read_but_its_content() -> None:
    content = {"body", "encoding", "attributes"}
    of_chains = {"queue"}
    assert set(JobListItem.__struct_fields__) == set(MessageStatus.__struct_fields__) - content - of_chains


async def test_the_details_of_a_response_are_bounded(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk_job_status, "_RESULTS_BYTES", 1500)
    ids = await client.enqueue(*"abcd")
    receipts = [message["receipt"] for message in await client.lease(max=4)]
    await client("POST", f"{JOBS}/extend", {"receipts": receipts, "progress": "x" * 1000})
    listed = (await client("GET", f"{JOBS}/jobs?ids={','.join(ids)}&details=true")).json["jobs"]
    assert [job["id"] for job in listed] == ids[:2]


async def test_details_take_no_memory_budget_for_the_bodies(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = [(await client.enqueue("x" * 100_000))[0] for _ in range(3)]
    await client("POST", f"{JOBS}/reject", {"receipts": [(await client.lease())[0]["receipt"]]})
    held: list[int] = []
    monkeypatch.setattr(RequestContext, "hold_response_bytes", lambda _, size: held.append(size))

    assert len((await client("GET", f"{JOBS}/jobs?ids={','.join(ids)}&details=true")).json["jobs"]) == 3
    assert 0 < sum(held) < 10_000
