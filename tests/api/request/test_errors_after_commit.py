"""An error after a command was committed never says that the request was not applied."""

import itertools
from functools import partial
from typing import Any, NoReturn

import pytest

from raftq.api.route_table import ROUTES
from raftq.api.routes.messages import plain_take
from raftq.queues.commands import SaveReplayState
from raftq.replication.replica import NotLeader, Overloaded, ReplicaError, Stopping
from tests.api.archive.conftest import Cluster, cluster  # noqa: F401 - a fixture
from tests.api.conftest import Client
from tests.api.request.route_helpers import BODIES, FROM_ARCHIVE, OF_CLUSTER, prepare

pytestmark = pytest.mark.sweep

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
    # A plain take repeats its ack for as long as its lease lasts.
    monkeypatch.setattr(plain_take, "monotonic", partial(next, itertools.count(0, plain_take.LEASE_SECONDS)))


def test_all_routes_that_commit_commands_are_tested() -> None:
    changing = {f"{route.method} {route.pattern}" for route in ROUTES if route.method not in ("GET", "HEAD")}
    assert changing - OF_CLUSTER - {"POST /dashboard/arrival"} == {*BODIES, *FROM_ARCHIVE}


@EACH_ERROR
@pytest.mark.parametrize("route", BODIES)
async def test_an_error_after_a_commit_never_says_that_nothing_was_applied(
    client: Client, monkeypatch: pytest.MonkeyPatch, route: str, error: ReplicaError
) -> None:
    method, path, body = await prepare(client, route)
    before = client.replica.index
    fail_after_commit(client, monkeypatch, error)
    reply = await client(method, path, body)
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
