"""Batches with `dead` set to `cancel`, over HTTP."""

from typing import Any

import pytest

from raftq.api.routes import batches
from raftq.queues import versions
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import ALL, bearer, guarded

BATCH = "/v1/batches/import-7"
JOBS = "/v1/queues/jobs"
DEFINITION = {"dead": "cancel"}


async def fail_a_part(client: Client, **options: Any) -> dict[str, str]:
    """Return the `failed_part` that a token with all scopes gets."""
    assert (await client("PUT", BATCH, DEFINITION, **options)).json["failed_part"] is None
    await client("POST", f"{JOBS}/messages", {"body": 1, "batch": "import-7"}, **options)
    [message] = (await client("POST", f"{JOBS}/lease", {}, **options)).json["messages"]
    await client("POST", f"{JOBS}/reject", {"receipts": [message["receipt"]], "reason": "no card"}, **options)
    return {"queue": "jobs", "id": message["id"], "reason": "rejected: no card"}


async def test_a_failure_in_a_partition_names_the_whole_queue(client: Client) -> None:
    await client("PUT", JOBS, {"partitions": 3})
    failed = await fail_a_part(client)
    batch = (await client("GET", BATCH)).json
    assert (batch["state"], batch["lost"], batch["cancelled_by"], batch["failed_part"]) == ("done", 1, "", failed)

    refused = await client("POST", f"{JOBS}/messages", {"body": 2, "batch": "import-7"})
    assert (refused.status, refused.json["batch_cancelled"]) == (409, True)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("grant", "hidden"),
    [
        ("read:jobs", ()),
        ("consume:jobs", ()),
        ("produce:jobs", ("reason",)),
        ("admin:jobs", ("reason",)),
        ("read:jobs.dead", ("queue", "id", "reason")),
    ],
)
async def test_each_route_shows_the_reason_only_with_read_on_the_queue(
    serve: Serve, grant: str, hidden: tuple[str, ...]
) -> None:
    client = await guarded(serve)
    expected = await fail_a_part(client, headers=bearer(client, *ALL)) | dict.fromkeys(hidden)

    headers = bearer(client, grant, "produce:import-*", "read:import-*", "cancel:import-*")
    shown = [
        (await client("GET", BATCH, headers=headers)).json,
        (await client("GET", "/v1/batches?prefix=import-", headers=headers)).json["batches"][0],
        (await client("PUT", BATCH, DEFINITION, headers=headers)).json,
        (await client("POST", f"{BATCH}/close", headers=headers)).json,
        (await client("POST", f"{BATCH}/cancel", headers=headers)).json["batch"],
    ]
    assert [batch["failed_part"] for batch in shown] == [expected] * 5


async def test_produce_is_enough_to_create_such_a_batch(serve: Serve) -> None:
    client = await guarded(serve)
    assert (await client("PUT", BATCH, DEFINITION, headers=bearer(client, "produce:import-7"))).status == 201


async def test_a_close_reports_a_failure_that_the_node_did_not_know_before(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    failed = await fail_a_part(client)
    monkeypatch.setattr(batches, "read_before_change", lambda *_: None)
    batch = (await client("POST", f"{BATCH}/close")).json
    assert (batch["cancelled_by"], batch["failed_part"]) == ("", failed)


@pytest.mark.machine_version(versions.FAIL_FAST_BATCHES - 1)
async def test_the_value_is_refused_until_every_node_supports_it(client: Client) -> None:
    """No command is newer than the lowest version. So lower that, to test how the API refuses a newer command."""
    client.node.api.shared.version = versions.FAIL_FAST_BATCHES - 1

    refused = await client("PUT", BATCH, DEFINITION)
    assert (refused.status, refused.json["reason"]) == (409, "version")
    assert (await client("GET", BATCH)).status == 404
    assert (await client("PUT", BATCH, {"dead": "count"})).status == 201
