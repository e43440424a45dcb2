"""The causes that `raftq why` reports for batches that need an operator's attention."""

import pytest

from raftq.api.diagnosis import cause_finder
from raftq.queues.commands import Expire
from tests.api.conftest import Client
from tests.api.diagnosis.helpers import causes

BATCH = "/v1/batches/import-7"
JOBS = "/v1/queues/jobs"


async def test_a_batch_that_waits_for_dead_letters_counts_them_and_is_stuck_once_all_others_are_done(
    client: Client,
) -> None:
    await client("PUT", JOBS, {"max_failures": 1, "dead_letter_queue": "jobs.dead"})
    await client("PUT", BATCH, {"then": []})
    await client("POST", f"{JOBS}/messages", {"messages": [{"body": at, "batch": "import-7"} for at in range(3)]})
    await client("POST", f"{BATCH}/close", {})
    assert await causes(client) == []
    last, *others = [message["receipt"] for message in await client.lease(max=3)]
    await client("POST", f"{JOBS}/nack", {"receipts": others})
    [found] = await causes(client)
    assert (found["type"], found["level"], found["waiting"]) == ("waiting-batch", "look", 2)
    assert found["text"] == "`import-7` waits for 2 dead letters."
    assert "`raftq batches show import-7`" in found["help"]
    await client("POST", f"{JOBS}/ack", {"receipts": [last]})
    assert [one["level"] for one in await causes(client)] == ["stuck"]
    await client("POST", "/v1/queues/jobs.dead/purge", {})
    client.replica.apply(Expire())
    assert await causes(client) == []
    assert (await client("GET", BATCH)).json["state"] == "done"


async def test_a_batch_that_nobody_closes_is_a_cause_before_and_after_it_fails(client: Client) -> None:
    await client("PUT", BATCH, {"then": [{"queue": "next", "body": 1}], "open_seconds": 3600})
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import-7"})
    client.replica.later(1700)
    assert await causes(client) == []
    client.replica.later(400)
    [found] = await causes(client)
    assert (found["type"], found["level"]) == ("open-batch", "look")
    assert found["text"].endswith(" UTC, with 1 part. It fails in 25 min unless its program closes it.")
    client.replica.later(1500)
    [found] = await causes(client)
    assert (found["type"], found["level"]) == ("failed-batch", "look")
    assert found["text"].endswith(
        " did not close it in time. It sends no follow-up messages other than error callbacks."
    )


async def test_a_failed_batch_says_what_its_error_callback_waits_for(client: Client) -> None:
    await client("PUT", BATCH, {"then": [{"queue": "next", "body": 1, "when": "failed"}]})
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import-7"})
    client.replica.later(3600)
    [found] = await causes(client)
    assert found["text"].endswith(" did not close it in time. Its error callbacks wait for 1 part.")
    assert len((await client("GET", f"{BATCH}/pending")).json["parts"]) == 1

    [message] = (await client("POST", f"{JOBS}/lease", {})).json["messages"]
    await client("POST", f"{JOBS}/reject", {"receipts": [message["receipt"]]})
    [found] = await causes(client)
    assert found["text"].endswith(" It sends no follow-up messages other than error callbacks.")


async def test_a_batch_that_is_closed_in_time_is_no_cause(client: Client) -> None:
    await client("PUT", BATCH, {"then": []})
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import-7"})
    await client("POST", f"{BATCH}/close", {})
    client.replica.later(86_400)
    assert await causes(client) == []


async def test_many_batches_are_not_read_again_at_once(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 10,000 batches, reading all of them for each request would keep the leader busy."""
    monkeypatch.setattr(cause_finder, "_CACHE_SECONDS", 0)
    monkeypatch.setattr(cause_finder, "_BATCH_SCAN_PAUSE_FACTOR", 1e9)
    await client("PUT", BATCH, {"then": []})
    assert await causes(client) == []
    client.replica.later(3600)
    assert (await client("GET", "/v1/causes")).json["causes"] == []
    assert [one["type"] for one in await causes(client)] == ["failed-batch"]
