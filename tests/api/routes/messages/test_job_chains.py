"""Follow-up messages with `when`, and the status of a job whose dead letter was acked."""

from typing import Any

import pytest

from tests.api.conftest import Client
from tests.api.routes.helpers import BATCH, JOBS, work

THEN = [{"queue": "next", "body": "ship", "then": [{"queue": "next", "body": "apologize", "when": "failed"}]}]
STEP = {"body": 1, "then": THEN}
REQUESTS = [
    ("POST", f"{JOBS}/messages", STEP),
    ("POST", f"{JOBS}/messages", {"messages": [{"body": 0}, STEP]}),
    ("POST", "/v1/transactions", {"operations": [{"enqueue": {"queue": "jobs", "messages": [STEP]}}]}),
    ("PUT", BATCH, {"then": THEN}),
]


@pytest.mark.parametrize(("method", "path", "body"), REQUESTS)
async def test_each_route_with_follow_ups_accepts_when(client: Client, method: str, path: str, body: Any) -> None:
    assert (await client(method, path, body)).status in (200, 201)


async def test_an_unknown_outcome_is_refused(client: Client) -> None:
    reply = await client("PUT", BATCH, {"then": [{"queue": "next", "body": 1, "when": "error"}]})
    assert reply.status == 422
    assert "then[0].when" in reply.json["detail"]


async def test_a_job_stays_dead_when_its_dead_letter_is_acked(client: Client) -> None:
    await client("PUT", JOBS, {"dead_letter_queue": "dead", "result_seconds": 60})
    await client("POST", f"{JOBS}/messages", STEP)
    [step] = await client.lease()
    await client("POST", f"{JOBS}/reject", {"receipts": [step["receipt"]], "reason": "declined"})
    assert [one["body"] for one in await work(client, "next")] == ["apologize"]
    await work(client, "dead", results=["alarm raised"])
    job = (await client("GET", f"{JOBS}/messages/{step['id']}?wait=0")).json
    assert (job["state"], job["reason"], job.get("result")) == ("dead", "rejected: declined", None)
    story = (await client("GET", f"/v1/messages/{step['id']}/story")).json
    assert story["text"].startswith("It did not succeed (rejected: declined), and its dead letter was acked")
