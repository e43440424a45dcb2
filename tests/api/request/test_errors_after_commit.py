"""An error after a command was committed never says that the request was not applied."""

from __future__ import annotations

from typing import Any, NoReturn

import pytest

from raftq.api.route_table import ROUTES
from raftq.queues.commands import SaveReplayState
from raftq.replication.commands import Void
from raftq.replication.replica import NotLeader, Overloaded, ReplicaError, Stopping
from tests.api.archive.conftest import Cluster, cluster  # noqa: F401 - a fixture
from tests.api.conftest import Client

QUEUE = "/v1/queues/{queue}"
TOPIC = "/v1/topics/{topic}"
SCHEDULE = "/v1/schedules/{schedule}"
SUBSCRIPTION = f"{TOPIC}/subscriptions/{{queue}}"
RECEIPTS = {"receipts": ["{receipt}"]}
#: Routes that commit commands, with a body for each.
BODIES: dict[str, Any] = {
    f"PUT {QUEUE}": {"dead_letter_queue": "dead", "partitions": 2},
    f"PATCH {QUEUE}": {"dead_letter_queue": "dead"},
    f"DELETE {QUEUE}": None,
    f"POST {QUEUE}/messages": {"body": 1},
    f"POST {QUEUE}/messages/{{id}}/cancel": {},
    f"DELETE {QUEUE}/messages/{{id}}": None,
    f"POST {QUEUE}/messages/{{id}}/edit": {"body": 2},
    f"POST {QUEUE}/messages/delete": {"ids": ["{id}"]},
    f"POST {QUEUE}/messages/ready": {"ids": ["{id}"]},
    f"POST {QUEUE}/messages/redrive": {"ids": ["{id}"], "to": "other"},
    f"POST {QUEUE}/redrive": {"to": "other"},
    f"DELETE {QUEUE}/redrive": None,
    f"POST {QUEUE}/move": {"to": "other"},
    f"POST {QUEUE}/purge": {},
    f"PUT {QUEUE}/archive": {"mode": "off"},
    f"POST {QUEUE}/archive/forget": {},
    "DELETE /v1/quarantines/{kind}/{name}": None,
    f"POST {QUEUE}/pause": {},
    f"POST {QUEUE}/resume": {},
    f"POST {QUEUE}/lease": {"max": 9},
    f"POST {QUEUE}/ack": RECEIPTS,
    f"POST {QUEUE}/nack": RECEIPTS,
    f"POST {QUEUE}/release": RECEIPTS,
    f"POST {QUEUE}/reject": RECEIPTS,
    f"POST {QUEUE}/extend": RECEIPTS,
    f"POST {QUEUE}/leases/end": {"worker": "w"},
    "POST /v1/transactions": {"operations": [{"enqueue": {"queue": "jobs", "messages": [{"body": 1}]}}]},
    f"PUT {TOPIC}": {},
    f"DELETE {TOPIC}": None,
    f"PUT {SUBSCRIPTION}": {"filter": {"a": [1]}},
    f"DELETE {SUBSCRIPTION}": None,
    f"POST {TOPIC}/messages": {"body": 1},
    f"PUT {SCHEDULE}": {"queue": "jobs", "interval_seconds": 5, "message": {"body": 1}},
    f"DELETE {SCHEDULE}": None,
    f"POST {SCHEDULE}/pause": {},
    f"POST {SCHEDULE}/resume": {},
    f"POST {SCHEDULE}/run": {},
    "PUT /v1/batches/{batch}": {},
    "POST /v1/batches/{batch}/close": {},
    "POST /v1/batches/{batch}/cancel": {},
    f"POST {QUEUE}/copies": {"messages": [{"body": 1}]},
    f"POST {QUEUE}/signals": {"name": "paid"},
    f"POST {QUEUE}/signals/copies": {"signals": [{"name": "paid", "value_json": "1", "expires_at_ms": 10**13}]},
    f"POST {QUEUE}/signals/delete": {"name": "paid"},
    f"PUT {QUEUE}/notes": {"notes": {"tag.team": "red"}},
    f"PUT {QUEUE}/muted": {"types": ["paused"]},
    "POST /v1/cluster/backups": {},
    "PUT /v1/cluster/backups": {"nightly": True},
    "POST /v1/tokens": {"name": "t", "grants": [{"scope": "admin", "names": "*"}]},
    "DELETE /v1/tokens/{id}": None,
    "POST /q/{queue}": 1,
    "POST /q/{queue}/take": None,
    "POST /q/{queue}/ack/{receipt}": None,
}
#: Routes that commit several commands in one request, and have a test of their own.
FROM_ARCHIVE = (f"POST {QUEUE}/archive/replay", f"POST {QUEUE}/archive/undo")
#: Routes that act on the cluster itself, by other means than commands of the state machine.
OF_CLUSTER = {
    "POST /v1/cluster/leader",
    "POST /v1/cluster/nodes",
    "POST /v1/cluster/promote",
    "POST /v1/cluster/demote",
    "DELETE /v1/cluster/nodes/{node}",
    "POST /v1/cluster/accept-clocks",
    "POST /v1/cluster/verify",
    "POST /v1/cluster/void",
}
EACH_ERROR = pytest.mark.parametrize(
    "error", [NotLeader(None), Stopping(), Overloaded()], ids=lambda error: type(error).__name__
)


def fail_after_commit(
    client: Client, monkeypatch: pytest.MonkeyPatch, error: ReplicaError, ignored: tuple[type, ...] = ()
) -> None:
    """Once a command is committed, make every call of the replica raise `error`, as on a node that is shutting down.

    Commands of the `ignored` types do not count.
    """
    replica = client.replica
    apply = replica.apply

    def fail(*_: Any) -> NoReturn:
        raise error

    def apply_last(command: Any) -> Any:
        committed = apply(command)
        if not isinstance(command, ignored):
            for name in ("propose", "read", "stale"):
                monkeypatch.setattr(replica, name, fail)
        return committed

    monkeypatch.setattr(replica, "apply", apply_last)


def filled(given: Any, values: dict[str, str]) -> Any:
    """Replace placeholders such as `{id}`."""
    if isinstance(given, dict):
        return {name: filled(value, values) for name, value in given.items()}
    if isinstance(given, list):
        return [filled(value, values) for value in given]
    return values.get(given, given) if isinstance(given, str) else given


def test_all_routes_that_commit_commands_are_tested() -> None:
    changing = {f"{route.method} {route.pattern}" for route in ROUTES if route.method not in ("GET", "HEAD")}
    assert changing - OF_CLUSTER - {"POST /dashboard/arrival"} == {*BODIES, *FROM_ARCHIVE}


@EACH_ERROR
@pytest.mark.parametrize("route", BODIES)
async def test_an_error_after_a_commit_never_says_that_nothing_was_applied(
    client: Client, monkeypatch: pytest.MonkeyPatch, route: str, error: ReplicaError
) -> None:
    values = {"{queue}": "jobs", "{topic}": "jobs", "{schedule}": "jobs", "{batch}": "jobs"}
    if route != f"PUT {QUEUE}":
        [_, values["{id}"]] = await client.enqueue(1, 2)
        [leased] = (await client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": "w"})).json["messages"]
        values["{receipt}"] = leased["receipt"]
        await client("PUT", "/v1/queues/other", {"dead_letter_queue": "jobs"})
        await client("PUT", "/v1/topics/jobs")
        await client("PUT", "/v1/topics/jobs/subscriptions/jobs")
        await client("PUT", "/v1/schedules/jobs", BODIES[f"PUT {SCHEDULE}"])
    if route == f"DELETE {QUEUE}/redrive":
        await client("POST", "/v1/queues/jobs/redrive", {"to": "other"})
    if route.endswith("/move") or "/quarantines/" in route:
        values |= {"{kind}": "queue", "{name}": "jobs"}
        client.replica.apply(Void(1, "queue default/jobs", "KeyError", "leases.py:1"))
    if route.startswith("POST /v1/batches/"):
        await client("PUT", "/v1/batches/jobs")
    if "/tokens/" in route:
        given = BODIES["POST /v1/tokens"]
        values["{id}"] = (await client("POST", "/v1/tokens", given)).json["id"]
    method, path = route.split()
    for name, value in values.items():
        path = path.replace(name, value)
    before = client.replica.index
    fail_after_commit(client, monkeypatch, error)
    reply = await client(method, path, filled(BODIES[route], values))
    assert client.replica.index == before + 1, reply
    assert reply.status < 300 or reply.json["applied"] == "unknown", reply


@EACH_ERROR
@pytest.mark.parametrize("route", FROM_ARCHIVE)
async def test_an_error_after_archived_messages_were_enqueued_never_says_that_nothing_was_applied(
    cluster: Cluster,  # noqa: F811 - a fixture
    monkeypatch: pytest.MonkeyPatch,
    route: str,
    error: ReplicaError,
) -> None:
    client = await cluster.start()
    await cluster.run_jobs("acked")
    await client.enqueue("purged")
    await client("POST", "/v1/queues/jobs/purge", {})
    cluster.expire()
    view = client.replica.stale
    monkeypatch.setattr("raftq.api.request.leader_retries.LEADER_WAIT_SECONDS", 0.0)
    fail_after_commit(client, monkeypatch, error, ignored=(SaveReplayState,))
    while True:
        reply = await client("POST", route.split()[1].format(queue="jobs"), {})
        if view().message_count("default/jobs"):
            break
        assert (reply.status, reply.json.get("done")) == (200, False), reply
    assert reply.status < 300 or reply.json["applied"] == "unknown", reply


async def test_a_queue_that_was_defined_by_a_node_that_ends_is_answered(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    fail_after_commit(client, monkeypatch, Stopping())
    reply = await client("PUT", "/v1/queues/jobs", {"max_messages": 5, "partitions": 2})
    assert (reply.status, reply.json["max_messages"], reply.json["partitions"]) == (201, 5, 2)
