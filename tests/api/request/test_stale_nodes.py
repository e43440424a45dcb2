"""A node that has not applied all acknowledged changes responds like a node that has."""

import asyncio
from typing import Any

import pytest

from raftq.api.request import leader_retries
from raftq.queues import commands
from raftq.replication.commands import SetVersion
from raftq.replication.replica import NotLeader
from tests.api.conftest import Client, Serve
from tests.api.lagging_follower import Lag
from tests.api.streams.stream_handler_helpers import opener
from tests.api.token_helpers import ALL, bearer

JOBS = "/v1/queues/jobs"
PROXY = {"Raftq-Forward": "proxy"}


@pytest.fixture
async def leader(client: Client) -> Client:
    assert (await client("PUT", JOBS, {"result_seconds": 60})).status == 201
    return client


@pytest.fixture
async def follower(serve: Serve) -> Client:
    return await serve()


@pytest.fixture
def lag(leader: Client, follower: Client) -> Lag:
    """The follower's tables are empty."""
    return Lag(follower.node, leader.node)


@pytest.mark.parametrize("way", ["route", "transaction", "stream"])
async def test_an_empty_follower_keeps_the_result_of_an_ack(
    leader: Client, follower: Client, lag: Lag, way: str
) -> None:
    [message_id] = await leader.enqueue("a")
    [message] = await leader.lease()
    ack: dict[str, Any] = {"receipts": [message["receipt"]], "results": [42]}
    if way == "route":
        await follower("POST", f"{JOBS}/ack", ack, headers=PROXY)
    elif way == "transaction":
        await follower("POST", "/v1/transactions", {"operations": [{"ack": {"queue": "jobs", **ack}}]}, headers=PROXY)
    else:
        async with follower.session.ws_connect(f"{follower.node.url}/v1/stream") as socket:
            await socket.send_json([{"op": "ack", "id": 1, "queue": "jobs", **ack}])
            await socket.receive()
    assert (await leader("GET", f"{JOBS}/messages/{message_id}?wait=0")).json["result"] == 42


async def test_an_empty_follower_keeps_the_reason_of_a_nack(leader: Client, follower: Client, lag: Lag) -> None:
    await leader.enqueue("a")
    [message] = await leader.lease()
    await follower("POST", f"{JOBS}/nack", {"receipts": [message["receipt"]], "reason": "timeout"}, headers=PROXY)
    assert leader.replica.applied[-1].reason == "timeout"


@pytest.mark.machine_version(commands.VERSION_MAX - 1)
async def test_a_stream_that_was_opened_before_an_upgrade_keeps_results(
    client: Client, follower: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands.AckWithResults, "since", commands.VERSION_MAX)
    lag = Lag(follower.node, client.node)
    async with follower.session.ws_connect(f"{follower.node.url}/v1/stream") as socket:
        client.replica.apply(SetVersion(commands.VERSION_MAX))
        await client("PUT", JOBS, {"result_seconds": 60})
        [message_id] = await client.enqueue("a")
        [message] = await client.lease()
        lag.forget()
        ack = {"op": "ack", "id": 1, "queue": "jobs", "receipts": [message["receipt"]], "results": [42]}
        await socket.send_json([ack])
        await socket.receive()
    assert (await client("GET", f"{JOBS}/messages/{message_id}?wait=0")).json["result"] == 42


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("PUT", "/v1/queues/other", {"fair": True}),
        ("PUT", f"{JOBS}/muted", {"types": []}),
        ("PUT", "/v1/topics/news/subscriptions/jobs", {"filter": {"file": [{"suffix": ".png"}]}}),
        ("PUT", "/v1/schedules/daily", {"interval_seconds": 60, "queue": "jobs", "message": {"body": 1}, "repeat": 2}),
        ("POST", f"{JOBS}/messages", {"body": 1, "expires_seconds": 60}),
        ("POST", f"{JOBS}/redrive", {"filter": {"file": [{"suffix": ".png"}]}}),
        ("POST", "/v1/tokens", {"name": "viewer", "grants": [{"scope": "read", "names": "*"}]}),
        ("GET", f"{JOBS}/causes", None),
        ("GET", f"{JOBS}/consumers", None),
        ("GET", f"{JOBS}/history", None),
    ],
)
async def test_an_empty_follower_does_not_refuse_what_the_cluster_can_do(
    leader: Client, follower: Client, lag: Lag, method: str, path: str, body: Any
) -> None:
    await leader("PUT", "/v1/topics/news")
    reply = await follower(method, path, body, headers=PROXY)
    assert reply.status in (200, 201, 202), reply


async def test_an_empty_follower_removes_the_options_that_a_definition_omits(
    leader: Client, follower: Client, lag: Lag
) -> None:
    await follower("PUT", JOBS, {"lease_seconds": 5}, headers=PROXY)
    assert not (await leader("GET", JOBS)).json.get("result_seconds")


async def test_a_follower_records_a_resume_whose_pause_it_had_not_applied(
    leader: Client, follower: Client, lag: Lag
) -> None:
    lag.stop_here()
    await leader("POST", f"{JOBS}/pause")
    await follower("POST", f"{JOBS}/resume", headers=PROXY)
    assert [action["did"] for action in (await follower("GET", "/v1/activity")).json["actions"]] == ["resumed"]


async def test_a_follower_serves_a_partitioned_queue_that_it_does_not_know_yet(
    leader: Client, follower: Client, lag: Lag
) -> None:
    lag.stop_here()
    await leader("PUT", "/v1/queues/wide", {"partitions": 2})
    for partition in range(2):
        await leader.enqueue("a", queue=f"wide.{partition}")
    lease = {"max": 2, "request_id": "lease"}
    messages = (await follower("POST", "/v1/queues/wide/lease", lease, headers=PROXY)).json["messages"]
    assert len(messages) == 2
    lag.forget()
    ack = {"receipts": [message["receipt"] for message in messages], "request_id": "ack"}
    assert (await follower("POST", "/v1/queues/wide/ack", ack, headers=PROXY)).status == 200


async def test_a_follower_accepts_a_new_token_on_routes_that_need_no_leader(
    leader: Client, follower: Client, lag: Lag
) -> None:
    follower.node.tokens_required = True
    assert (await follower("GET", "/v1/token", headers=bearer(leader, *ALL))).status == 200


async def test_a_grant_covers_partitions_that_a_follower_does_not_know_yet(
    leader: Client, follower: Client, lag: Lag
) -> None:
    follower.node.tokens_required = True
    headers = bearer(leader, "produce:wide")
    lag.stop_here()
    await leader("PUT", "/v1/queues/wide", {"partitions": 2})
    for name, status in (("wide.1", 201), ("wide.2", 403)):
        assert (await follower("POST", f"/v1/queues/{name}/messages", {"body": 1}, headers=headers)).status == status


async def test_a_new_leader_applies_its_log_before_it_judges_a_token(
    leader: Client, follower: Client, lag: Lag
) -> None:
    follower.node.tokens_required = True
    revoked = bearer(leader, *ALL)
    lag.stop_here()
    [token] = (await leader("GET", "/v1/tokens")).json["tokens"]
    await leader("DELETE", f"/v1/tokens/{token['id']}")
    for headers, status in ((revoked, 401), (bearer(leader, *ALL), 201)):
        follower.node.lead()
        assert (await follower("POST", f"{JOBS}/messages", {"body": 1}, headers=headers)).status == status
        lag.forget()


@pytest.mark.parametrize("leads", [False, True])
async def test_a_node_that_has_caught_up_needs_no_read_for_messages(
    leader: Client, follower: Client, lag: Lag, leads: bool
) -> None:
    if leads:
        follower.node.lead()
    await follower("PUT", JOBS, {"result_seconds": 60}, headers=PROXY)
    lag.reads = 0
    await follower("POST", f"{JOBS}/messages", {"body": 1}, headers=PROXY)
    [message] = (await follower("POST", f"{JOBS}/lease", {}, headers=PROXY)).json["messages"]
    ack = {"receipts": [message["receipt"]], "results": [42]}
    assert (await follower("POST", f"{JOBS}/ack", ack, headers=PROXY)).status == 200
    assert lag.reads == 0


async def test_an_empty_follower_passes_on_a_plain_enqueue_without_waiting(follower: Client, lag: Lag) -> None:
    assert (await follower("POST", f"{JOBS}/messages", {"body": 1}, headers=PROXY)).status == 201
    assert lag.reads == 0


async def test_a_backup_of_a_follower_has_all_acknowledged_changes(leader: Client, follower: Client, lag: Lag) -> None:
    lag.stop_here()
    await leader.enqueue("a")
    reply = await follower("GET", "/v1/cluster/snapshot")
    assert int(reply.headers["Raftq-Index"]) == leader.replica.index


@pytest.mark.parametrize(("applies", "status"), [(True, 200), (False, 409)])
async def test_a_follower_whose_read_is_interrupted_sends_no_old_backup(
    leader: Client, follower: Client, lag: Lag, monkeypatch: pytest.MonkeyPatch, applies: bool, status: int
) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 1e-9)
    lag.stop_here()
    for body in "abc":
        await leader.enqueue(body)
    read, failures = follower.replica.read, [NotLeader(None), NotLeader(None)]

    def interrupted() -> Any:
        if not failures:
            return read()
        if applies:
            follower.replica.apply(commands.Expire())
        raise failures.pop()

    monkeypatch.setattr(follower.replica, "read", interrupted)
    reply = await follower("GET", "/v1/cluster/snapshot")
    assert reply.status == status
    assert not applies or int(reply.headers["Raftq-Index"]) == leader.replica.index


@pytest.mark.parametrize(("applies", "status"), [(True, 200), (False, 409)])
async def test_a_backup_waits_for_its_read_only_while_the_node_applies_entries(
    leader: Client, monkeypatch: pytest.MonkeyPatch, applies: bool, status: int
) -> None:
    monkeypatch.setattr("raftq.api.routes.cluster._STALLED_SECONDS", 0.01)
    read, unanswered = leader.replica.read, [asyncio.Future[Any]() for _ in range(10)]

    def stalled() -> Any:
        if not unanswered:
            monkeypatch.setattr(leader.replica, "read", read)
            return read()
        if applies:
            leader.replica.apply(commands.Expire())
        monkeypatch.setattr("raftq.api.routes.cluster._STALLED_SECONDS", 0.01 if len(unanswered) > 1 else 60)
        return unanswered.pop()

    monkeypatch.setattr(leader.replica, "read", stalled)
    assert (await leader("GET", "/v1/cluster/snapshot")).status == status


@pytest.mark.parametrize("way", ["transaction", "stream"])
async def test_a_grant_covers_new_partitions_in_operations(
    leader: Client, follower: Client, lag: Lag, way: str
) -> None:
    follower.node.tokens_required = True
    headers = bearer(leader, "produce:wide")
    lag.stop_here()
    await leader("PUT", "/v1/queues/wide", {"partitions": 2})
    for name, status in (("wide.1", 200), ("wide.2", 403)):
        enqueue = {"queue": name, "messages": [{"body": 1}]}
        if way == "stream":
            [answer] = await _on_stream(follower, headers, {"op": "enqueue", **enqueue})
            assert answer.get("status", 200) == status, answer
        else:
            reply = await follower("POST", "/v1/transactions", {"operations": [{"enqueue": enqueue}]}, headers=headers)
            assert reply.status == status, reply


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["enqueue", "batch", "transaction", "stream", "messages/redrive", "redrive"])
async def test_a_grant_covers_new_partitions_as_targets(leader: Client, follower: Client, lag: Lag, way: str) -> None:
    await leader.enqueue("a")
    follower.node.tokens_required = True
    headers = bearer(leader, "produce:wide", "produce:pay", "produce:jobs", "admin:jobs") | PROXY
    lag.stop_here()
    await leader("PUT", "/v1/queues/wide", {"partitions": 2})
    for name, is_allowed in (("wide.1", True), ("wide.2", False)):
        then = [{"queue": "jobs", "body": 2, "then": [{"queue": name, "body": 3}]}]
        enqueue = {"queue": "jobs", "messages": [{"body": 1, "then": then}]}
        if way == "stream":
            [answer] = await _on_stream(follower, headers, {"op": "enqueue", **enqueue})
            status = answer.get("status", 200)
        else:
            requests: dict[str, tuple[str, str, dict[str, Any]]] = {
                "enqueue": ("POST", f"{JOBS}/messages", {"body": 1, "then": then}),
                "batch": ("PUT", "/v1/batches/pay", {"then": [{"queue": name, "body": 3}]}),
                "transaction": ("POST", "/v1/transactions", {"operations": [{"enqueue": enqueue}]}),
                "messages/redrive": ("POST", f"{JOBS}/messages/redrive", {"ids": ["1-0-1"], "to": name}),
                "redrive": ("POST", f"{JOBS}/redrive", {"to": name}),
            }
            status = (await follower(*requests[way], headers=headers)).status
        assert status in ((200, 201, 202) if is_allowed else (403,))


async def test_a_worker_adds_parts_on_a_stream_to_a_batch_that_the_follower_does_not_know_yet(
    leader: Client, follower: Client, lag: Lag
) -> None:
    follower.node.tokens_required = True
    headers = bearer(leader, "produce:jobs", "consume:jobs")
    lag.stop_here()
    await leader("PUT", "/v1/batches/pay", {})
    await leader("POST", f"{JOBS}/messages", {"body": 0, "batch": "pay"})
    enqueue = {"op": "enqueue", "queue": "jobs"}
    answers = await _on_stream(follower, headers, enqueue | {"body": 1, "batch": "pay"}, enqueue | {"body": 2})
    assert [answer.get("status") for answer in answers] == [None, None]
    assert [message["body"] for message in await leader.lease(max=3)] == [0, 1, 2]


async def _on_stream(client: Client, headers: dict[str, str], *operations: dict[str, Any]) -> list[dict[str, Any]]:
    async with opener() as connect:
        return await (await connect(client, headers=headers)).ask(*operations)
