"""The client finds a job by its key and reschedules it, with the same results on a node and in a `Recorder`."""

from collections.abc import Iterator
from contextlib import nullcontext
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftq import AsyncClient, Client, NotFound, Refused, Worker
from raftq.testing import Recorder
from tests.client.fake_nodes import Node


@pytest.fixture(params=[nullcontext, Recorder], ids=["node", "Recorder"])
def either(request: pytest.FixtureRequest, node: Node, client: AsyncClient) -> Iterator[AsyncClient]:
    with request.param():
        yield client


@pytest.mark.sweep
@pytest.mark.parametrize("key", [{"replace_key": "a b"}, {"dedup_id": "a b", "dedup_until": "done"}])
async def test_a_job_is_found_and_moved_until_it_is_cancelled(either: AsyncClient, key: dict[str, Any]) -> None:
    await either.queue("jobs").define(retention_seconds=100)
    sent = await either.queue("jobs").enqueue("remind", delay_seconds=60, **key)
    moved = await either.reschedule_message("jobs", sent.id, eta=datetime.now(UTC) + timedelta(days=2))

    job = await either.job_by_key("jobs", **key)
    assert (job.id, job.body, job.state, job.due_ms) == (sent.id, "remind", "delayed", moved.due_ms)
    assert round((job.due_ms - job.enqueued_at_ms) / 3_600_000) == 48
    assert job.expires_at_ms == pytest.approx(job.due_ms + 100_000, abs=1)

    await either.cancel_message("jobs", sent.id)
    assert await either.job_by_key("jobs", **key) is None
    with pytest.raises(NotFound):
        await either.reschedule_message("jobs", sent.id, delay_seconds=1)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({}, "ready"),
        ({"delay_seconds": 600, "wait_for": "paid"}, "waits_for_signal"),
        ({"delay_seconds": 600, "expires_seconds": 700}, "expires_first"),
    ],
)
async def test_a_refusal_has_its_reason(either: AsyncClient, options: dict[str, Any], reason: str) -> None:
    sent = await either.queue("jobs").enqueue("remind", **options)
    with pytest.raises(Refused) as caught:
        await either.reschedule_message("jobs", sent.id, delay_seconds=800)
    assert caught.value.fields["reason"] == reason


async def test_wrong_arguments_are_named(client: AsyncClient) -> None:
    now = datetime.now(UTC)
    for arguments, text in [
        ({}, "pass delay_seconds or eta"),
        ({"eta": now, "delay_seconds": 1}, "not both"),
        ({"eta": now.replace(tzinfo=None)}, "no time zone"),
        ({"eta": now + timedelta(days=400)}, "too far ahead"),
        ({"delay_seconds": timedelta(1)}, "number of seconds"),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            await client.reschedule_message("jobs", "1-0-1", **arguments)
    for arguments, text in [
        ({}, "either dedup_id or replace_key"),
        ({"dedup_id": b"a"}, "must be a string"),
        ({"replace_key": ""}, "empty"),
        ({"replace_key": "a", "dedup_until": "done"}, "needs a dedup_id"),
    ]:
        with pytest.raises((TypeError, ValueError), match=text):
            await client.job_by_key("jobs", **arguments)


def test_a_recorder_runs_the_job_at_its_new_time() -> None:
    worker = Worker()
    handled = []

    @worker.handler("jobs")
    def remind(name: str) -> None:
        handled.append(name)

    with Recorder() as recorder, Client() as client:
        client.reschedule_message("jobs", remind.enqueue("ada", delay_seconds=60).id, delay_seconds=600)
        recorder.work(worker, seconds=599)
        assert handled == []
        recorder.work(worker, seconds=2)
        assert handled == ["ada"]
