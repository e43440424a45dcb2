"""What clients and operators see of a quarantine."""

from typing import Any

from raftq.api.http import problems
from raftq.api.sqs import errors
from tests.api.conftest import Client
from tests.api.routes.helpers import LIFT, quarantine


async def causes(client: Client, path: str = "/v1/queues/jobs/causes") -> list[Any]:
    return list((await client("GET", path)).json["causes"])


async def test_requests_get_429_until_the_quarantine_is_lifted(client: Client) -> None:
    await client.enqueue("a", "b")
    [message] = await client.lease()
    quarantine(client)
    for verb, body in (
        ("messages", {"body": 1}),
        ("lease", {"wait_seconds": 20}),
        ("lease", {"request_id": "r"}),
        ("ack", {"receipts": [message["receipt"]]}),
    ):
        reply = await client("POST", f"/v1/queues/jobs/{verb}", body)
        assert (reply.status, reply.headers["Retry-After"]) == (429, "2")
        assert (reply.json["type"], reply.json["applied"]) == (f"{problems.TYPES}quarantined", "no")
        assert reply.json["queue"] == "jobs"
    assert await client.enqueue("c", queue="other")
    assert (await client("DELETE", LIFT)).json["entry"] == 48
    assert [item["body"] for item in await client.lease()] == ["b"]
    assert (await client("DELETE", LIFT)).json["type"] == f"{problems.TYPES}unknown-quarantine"
    assert (await client("DELETE", "/v1/quarantines/node/n1")).status == 422


def test_sqs_clients_get_an_error_that_they_retry() -> None:
    error = errors.from_problem(problems.quarantined("queue default/jobs"))
    assert (error.code, error.status) == ("ServiceUnavailable", 503)


async def test_monitoring_names_the_failure_without_reading_the_corrupt_queue(client: Client) -> None:
    await client.enqueue("a")
    quarantine(client)
    txn = client.replica.machine._state.txn
    for key in list(txn.keys(b"b", b"c")):
        txn.delete(key)
    for path in ("/v1/queues?stats=true", "/v1/queues/jobs/stats", "/v1/stats", "/metrics/detailed"):
        assert (await client("GET", path)).status == 200, path
    [cause] = await causes(client)
    assert await causes(client, "/v1/causes") == [cause]
    assert cause["text"] == (
        "The queue `jobs` is quarantined, because log entry 48 failed in raftq 0.5.0 with KeyError at leases.py:7. "
        "1 message waits."
    )
    assert "`raftq move jobs --to NEW`" in cause["help"]
    assert "`raftq quarantine lift jobs`" in cause["help"]
    series = b'raftq_quarantined{entry="48",error="KeyError",kind="queue",name="jobs",owner_namespace="default"} 1'
    assert series in (await client("GET", "/metrics")).data
    [action] = (await client("GET", "/v1/activity?queue=jobs")).json["actions"]
    assert (action["did"], action["changes"]) == ("quarantined", {"entry": 48, "error": "KeyError"})


async def test_held_messages_are_reported_after_the_lift(client: Client) -> None:
    await client("PUT", "/v1/topics/news", {})
    await client("PUT", "/v1/topics/news/subscriptions/jobs", {})
    quarantine(client)
    assert (await client("POST", "/v1/topics/news/messages", {"body": 1})).status == 201
    [listed] = (await client("GET", "/v1/quarantines")).json["quarantines"]
    assert (listed["holding_queue"], listed["held_messages"]) == ("jobs-held-in-quarantine", 1)
    assert (await client("DELETE", LIFT)).json == listed
    [cause] = await causes(client)
    assert cause["help"] == "`raftq move jobs-held-in-quarantine --to jobs` delivers them."
    assert await causes(client, "/v1/causes") == [cause]


async def test_a_namespace_sees_its_own_quarantines_and_those_of_tasks(client: Client) -> None:
    for owner in ("topic default/news", "queue shop/orders", "task 7a00000002"):
        quarantine(client, owner)
    listed = (await client("GET", "/v1/quarantines")).json["quarantines"]
    assert [(item["kind"], item["name"]) for item in listed] == [("task", "7a00000002"), ("topic", "news")]
    assert len(await causes(client, "/v1/causes")) == 2
    for item in listed:
        assert (await client("DELETE", f"/v1/quarantines/{item['kind']}/{item['name']}")).status == 200


async def test_nobody_is_told_to_move_the_messages_of_an_empty_queue(client: Client) -> None:
    await client("PUT", "/v1/queues/jobs", {})
    quarantine(client)
    [cause] = await causes(client)
    assert "raftq move" not in cause["help"]
    assert "`raftq queues delete jobs`" in cause["help"]
    assert "`raftq quarantine lift jobs`" in cause["help"]
