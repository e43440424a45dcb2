"""The jobs of a list share one scan of their queue's leases."""

import json
from typing import Any
from urllib.parse import quote

import pytest

from raftq.api.routes.messages import job_status
from raftq.queues import records
from raftq.queues.reads import leased_messages
from tests.api.conftest import Client

JOBS = "/v1/queues/jobs"
COUNT = 60
_LEASE_FIELDS = ("id", "state", "deliveries", "failures", "leased_at_ms")


@pytest.fixture
async def ids(client: Client) -> list[str]:
    await client("PUT", JOBS, {"result_seconds": 60})
    messages = [{"body": 1, "attributes": {"raftq_id": str(number)}} for number in range(COUNT)]
    return [
        message["id"] for message in (await client("POST", f"{JOBS}/messages", {"messages": messages})).json["messages"]
    ]


async def listed(client: Client, ids: list[str], route: str = "ids") -> list[dict[str, Any]]:
    external_ids = quote(json.dumps([str(number) for number in range(len(ids))]))
    queries = {
        "ids": f"?ids={','.join(ids)}&details=true",
        "external": f"/external/statuses?external_ids={external_ids}",
    }
    found: list[dict[str, Any]] = (await client("GET", f"{JOBS}/jobs{queries[route]}")).json["jobs"]
    return found


@pytest.mark.sweep
@pytest.mark.parametrize("leases_per_step", [1, 7, 500])
async def test_a_list_shows_the_leases_that_single_reads_show(
    client: Client, ids: list[str], monkeypatch: pytest.MonkeyPatch, leases_per_step: int
) -> None:
    """With one lease in a step, both give up before the oldest leases."""
    monkeypatch.setattr(leased_messages, "LEASES_SCANNED_MAX", leases_per_step)
    for number in range(25):
        first, *_ = await client.lease(max=number % 4 + 1)
        if number % 3 == 0:
            await client("POST", f"{JOBS}/nack", {"receipts": [first["receipt"]], "delay_seconds": 0})

    single = [(await client("GET", f"{JOBS}/messages/{each}")).json for each in ids]
    for job, expected in zip(await listed(client, ids), single, strict=True):
        assert [job.get(name) for name in _LEASE_FIELDS] == [expected.get(name) for name in _LEASE_FIELDS]


@pytest.mark.sweep
@pytest.mark.parametrize("route", ["ids", "external"])
@pytest.mark.parametrize("leases_per_step", [2, 500])
async def test_a_list_reads_each_lease_at_most_twice(
    client: Client, ids: list[str], monkeypatch: pytest.MonkeyPatch, route: str, leases_per_step: int
) -> None:
    for _ in ids:
        await client.lease()
    reads = []
    decode = records.decode_lease
    monkeypatch.setattr(records, "decode_lease", lambda value: reads.append(value) or decode(value))
    monkeypatch.setattr(leased_messages, "LEASES_SCANNED_MAX", leases_per_step)

    assert [job["state"] for job in await listed(client, ids, route)] == ["leased"] * COUNT
    assert 0 < len(reads) <= 2 * COUNT


@pytest.mark.parametrize("was_leased", [False, True])
async def test_a_list_finds_a_lease_that_is_newer_than_its_scan(
    client: Client, ids: list[str], monkeypatch: pytest.MonkeyPatch, was_leased: bool
) -> None:
    leased = await client.lease(max=1 + was_leased)
    live_status = job_status.live_status

    async def lease_meanwhile(*arguments: Any, **options: Any) -> Any:
        monkeypatch.undo()
        for message in leased[1:]:
            await client("POST", f"{JOBS}/release", {"receipts": [message["receipt"]]})
        await client("POST", f"{JOBS}/lease", {}, headers={"Raftq-Worker": "late"})
        return await live_status(*arguments, **options)

    monkeypatch.setattr(job_status, "live_status", lease_meanwhile)
    assert (await listed(client, ids[:2]))[1]["worker"] == "late"
