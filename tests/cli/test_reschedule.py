"""`raftq messages lookup` finds a job, and `raftq messages reschedule` moves it."""

import json

import pytest

from tests.cli.conftest import Raftq


async def test_a_job_is_found_by_its_key_and_moved(raftq: Raftq) -> None:
    sent = await raftq("enqueue", "jobs", "remind", "--delay", "1h", "--replace-key", "ada")
    found = await raftq("messages", "lookup", "jobs", "--replace-key", "ada")
    assert found.out == sent.out
    assert found.error.startswith("delayed until 20")

    reschedule = "messages", "reschedule", "jobs", found.out.strip(), "--delay"
    moved = json.loads((await raftq(*reschedule, "2h", "--json")).out)
    job = json.loads((await raftq("messages", "lookup", "jobs", "--replace-key", "ada", "--json")).out)["job"]
    assert moved["due_ms"] == job["due_ms"] >= job["enqueued_at_ms"] + 7_200_000

    assert "is due at" in (await raftq(*reschedule, "0")).out
    assert "The message is ready" in (await raftq(*reschedule, "1h")).error


async def test_a_free_key_prints_no_id(raftq: Raftq) -> None:
    await raftq("enqueue", "jobs", "remind")
    found = await raftq("messages", "lookup", "jobs", "--dedup-id", "ada")
    assert (found.code, found.out) == (0, "")


@pytest.mark.parametrize(
    "flags", ["", "--dedup-id=", "--dedup-id=a --replace-key=a", "--replace-key=a --dedup-until=done"]
)
async def test_a_lookup_needs_one_key(raftq: Raftq, flags: str) -> None:
    assert (await raftq("messages", "lookup", "jobs", *flags.split())).code == 2
