import asyncio
import os
from typing import Any

import msgspec
import pytest

from raftq.api.request import leader_retries
from raftq.api.state import probe_cache
from raftq.queues.versions import VERSION_MAX
from raftq.replication.replica import ChangeRefused, ChangeUnderway, NotLeader, OutcomeUnknown, ReplicaError
from tests.api.conftest import Client, Serve
from tests.support.waiting import until

NODES = "/v1/cluster/nodes"
N4 = {"id": "n4", "peer_address": "h:1"}


async def test_the_cluster_is_described(client: Client) -> None:
    reply = await client("GET", "/v1/cluster")
    assert reply.json == {
        "cluster_id": "c1",
        "leader": "n1",
        "term": 3,
        "verification": None,
        "verifying": False,
        "ready": True,
        "damaged": [],
        "halt": None,
        "recoveries": [],
        "clock_jump_seconds": 0,
        "machine_version": VERSION_MAX,
        "upgrade_waits_for": [],
        "nodes": [msgspec.to_builtins(peer) | {"handshake_failure": None} for peer in client.replica.status().peers],
    }
    client.node.follow(None)
    assert (await client("GET", "/v1/cluster")).json["leader"] is None


async def test_transfer(client: Client) -> None:
    assert (await client("POST", "/v1/cluster/leader")).json == {"leader": "n2"}
    assert (await client("POST", "/v1/cluster/leader", {"node": "n1"})).json == {"leader": "n1"}
    reply = await client("POST", "/v1/cluster/leader", {"node": "n9"})
    assert (reply.status, reply.json["field"]) == (422, "node")


async def test_a_transfer_to_a_node_that_does_not_vote_is_refused(client: Client) -> None:
    client.replica.refuse = ChangeRefused("n4 does not vote, so it cannot lead")
    reply = await client("POST", "/v1/cluster/leader")
    assert (reply.status, reply.json["applied"]) == (409, "no")
    assert "n4 does not vote" in reply.json["detail"]


async def test_a_node_is_added_as_a_learner_and_removed(client: Client) -> None:
    reply = await client("POST", NODES, N4 | {"replaces": "n2"})
    assert (reply.status, reply.json) == (
        202,
        {"index": 2, "node": {**N4, "role": "learner", "voter": False, "replaces": "n2"}},
    )
    [_, added] = (await client("GET", "/v1/cluster")).json["nodes"]
    assert (added["id"], added["role"], added["voter"], added["peer_address"]) == ("n4", "learner", False, "h:1")
    reply = await client("DELETE", f"{NODES}/n4")
    assert (reply.status, reply.json) == (200, {"index": 3})
    assert client.replica.asked == [("add", "n4", "h:1", "n2"), ("remove", "n4")]
    reply = await client("DELETE", f"{NODES}/n4")
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (404, "unknown-node")
    assert "there are n1" in reply.json["detail"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("given", "field"),
    [
        ({"id": "n 4"}, "id"),
        ({"id": ".."}, "id"),
        ({"id": ""}, "id"),
        ({"replaces": "a/b"}, "replaces"),
        ({"peer_address": "h"}, "peer_address"),
        ({"peer_address": "h:99999"}, "peer_address"),
        ({"peer_address": "h:"}, "peer_address"),
        ({"peer_address": "http://h:1"}, "peer_address"),
        ({"peer_address": "0.0.0.0:8701"}, "peer_address"),
        ({"peer_address": "[::]:8701"}, "peer_address"),
        ({"port": 1}, "port"),
    ],
)
async def test_unknown_nodes_and_bad_addresses_are_refused(client: Client, given: dict[str, Any], field: str) -> None:
    reply = await client("POST", NODES, N4 | given)
    assert (reply.status, reply.json["field"], reply.json["applied"]) == (422, field, "no")
    assert client.replica.asked == []


@pytest.mark.parametrize(
    ("error", "status", "applied"),
    [
        (ChangeRefused("bring back n2 first"), 409, "no"),
        (ChangeUnderway("bring back n2 first"), 503, "no"),
        (OutcomeUnknown("bring back n2 first"), 503, "unknown"),
    ],
)
@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_a_refused_change_says_why(
    client: Client, method: str, error: ReplicaError, status: int, applied: str
) -> None:
    client.replica.refuse = error
    reply = await (client("POST", NODES, N4) if method == "POST" else client("DELETE", f"{NODES}/n1"))
    assert (reply.status, reply.json["applied"], "Retry-After" in reply.headers) == (status, applied, status == 503)
    assert "bring back n2 first" in reply.json["detail"]


async def test_changes_are_passed_on_to_the_leader(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    for method, path in (("POST", NODES), ("DELETE", f"{NODES}/n1")):
        reply = await follower(method, path, N4)
        assert (reply.status, reply.headers["Location"]) == (307, leader.node.url + path)
    reply = await follower("POST", NODES, N4, headers={"Raftq-Forward": "proxy"})
    assert (reply.status, leader.replica.asked) == (202, [("add", "n4", "h:1", None)])


async def test_a_removed_leader_redirects_the_client_to_its_successor(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, new = await serve(), await serve()

    async def remove(_node: str, **_: object) -> int:
        old.node.follow(new.node.url)
        raise NotLeader("n2")

    monkeypatch.setattr(old.replica, "remove", remove)
    reply = await old("DELETE", f"{NODES}/n1")
    assert (reply.status, reply.headers["Location"]) == (307, f"{new.node.url}{NODES}/n1")


async def asking_for_a_backup(client: Client) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Return a connection that has requested a backup, and has read nothing yet."""
    reader, writer = await asyncio.open_connection("127.0.0.1", client.node.port)
    writer.write(b"GET /v1/cluster/snapshot HTTP/1.1\r\nHost: x\r\n\r\n")
    await writer.drain()
    return reader, writer


async def test_a_backup_is_streamed_by_any_node(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.001)
    client.node.backup_body = os.urandom(1_234_567)
    await client.enqueue("a")
    client.node.follow(None)
    for _ in range(2):  # the connection can be reused afterwards
        reply = await client("GET", "/v1/cluster/snapshot")
        assert (reply.status, reply.headers["Raftq-Index"], reply.headers["Content-Length"]) == (200, "2", "1234567")
        assert reply.headers["Content-Type"] == "application/octet-stream"
        assert reply.headers["Content-Disposition"] == 'attachment; filename="c1-2.snapshot"'
        assert reply.data == client.node.backup_body
        assert client.node.backups == 0


async def test_one_backup_runs_at_a_time_and_ends_with_its_client(client: Client) -> None:
    client.node.backup_body = bytes(50_000_000)  # more than the socket buffers hold
    _, writer = await asking_for_a_backup(client)
    await until(lambda: client.node.backups == 1)
    reply = await client("GET", "/v1/cluster/snapshot")
    assert (reply.status, reply.json["applied"]) == (409, "no")
    assert reply.json["detail"] == "there is one already: wait."
    assert (await client("GET", "/v1/cluster")).status == 200  # the stalled download blocks no other request
    writer.close()
    await until(lambda: client.node.backups == 0)


async def test_an_incomplete_backup_breaks_the_connection(client: Client) -> None:
    client.node.backup_body, client.node.backup_fault = bytes(300_000), OSError("the disk is gone")
    reader, writer = await asking_for_a_backup(client)
    async with asyncio.timeout(10):
        head, _, body = (await reader.read(-1)).partition(b"\r\n\r\n")
    writer.close()
    assert b"Content-Length: 300000" in head
    assert body == bytes(100_000)  # and the connection is closed
    assert client.node.backups == 0


async def test_a_stream_ends_with_its_marker(client: Client) -> None:
    client.node.backup_body = os.urandom(234_567)
    for _ in range(2):  # the connection can be reused afterwards
        reply = await client("GET", "/v1/cluster/snapshot", headers={"Prefer": "wait=5, raftq-stream"})
        assert (reply.headers["Raftq-Index"], "Content-Length" in reply.headers) == ("1", False)
        assert reply.data == client.node.backup_body + reply.headers["Raftq-End-Marker"].encode()


async def response_until_closed(client: Client, version: bytes) -> bytes:
    reader, writer = await asyncio.open_connection("127.0.0.1", client.node.port)
    writer.write(b"GET /v1/cluster/snapshot HTTP/%b\r\nHost: x\r\nPrefer: raftq-stream\r\n\r\n" % version)
    async with asyncio.timeout(10):
        response = await reader.read(-1)
    writer.close()
    return response


async def test_an_incomplete_stream_has_no_marker_and_no_last_chunk(client: Client) -> None:
    client.node.backup_body, client.node.backup_fault = bytes(300_000), OSError("the disk is gone")
    response = await response_until_closed(client, b"1.1")
    assert response.partition(b"\r\n\r\n")[2] == b"186a0\r\n" + bytes(100_000) + b"\r\n"


async def test_http_1_0_gets_no_stream_because_it_has_no_chunks(client: Client) -> None:
    head, _, body = (await response_until_closed(client, b"1.0")).partition(b"\r\n\r\n")
    assert (b"Content-Length: 6" in head, body) == (True, b"tables")


async def test_digest(client: Client) -> None:
    reply = await client("GET", "/v1/cluster/digest")
    assert reply.json == {"index": 1, "nodes": {"n1": "abc", "n2": None}}


async def test_a_node_that_still_copies_the_data_is_not_ready(client: Client) -> None:
    """Otherwise Kubernetes could stop another node, and with that a majority would be lost."""
    status = client.replica.status()
    status.peers[0].voter = False
    client.replica.status = lambda: status
    for known in (status.peers, []):  # a new node learns the members only with the data
        status.peers = known
        reply = await client("GET", "/readyz")
        assert (reply.status, reply.json["type"].rpartition("/")[2]) == (503, "catching-up")


async def test_a_restarted_node_serves_but_is_not_ready_before_it_has_caught_up(client: Client) -> None:
    status = client.replica.status()
    status.has_caught_up = False
    client.replica.status = lambda: status
    reply = await client("GET", "/readyz")
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (503, "catching-up")
    assert (await client("GET", "/healthz")).status == 200
    assert (await client("POST", "/v1/queues/jobs/messages", {"body": 1})).status == 201


async def test_a_node_is_not_ready_while_its_leader_commits_nothing(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    status = client.replica.status()
    client.replica.status = lambda: status

    async def is_ready_at(seconds: float) -> bool:
        monkeypatch.setattr("raftq.api.trackers.commit_watch.monotonic", lambda: seconds)
        return (await client("GET", "/readyz")).status == 200

    assert [await is_ready_at(0), await is_ready_at(100)] == [True, True]  # idle
    status.last_index += 2
    assert [await is_ready_at(100), await is_ready_at(105), await is_ready_at(115)] == [True, True, False]
    assert b"\nraftq_ready 0" in (await client("GET", "/metrics")).data
    status.commit_index += 1
    assert await is_ready_at(115)


async def test_health_and_readiness(client: Client) -> None:
    assert (await client("GET", "/readyz")).status == 200
    client.node.follow(None)
    reply = await client("GET", "/readyz")
    assert (reply.status, "no leader" in reply.json["detail"]) == (503, True)
    client.node.stopping = True
    assert (await client("GET", "/readyz")).status == 503
    assert (await client("GET", "/healthz")).status == 200
    head = await client("HEAD", "/healthz")
    assert (head.status, head.data) == (200, b"")


async def test_the_root_points_at_the_documents(client: Client) -> None:
    reply = await client("GET", "/")
    assert (reply.status, b"http://HOST/docs" in reply.data) == (200, True)


async def test_probes_share_a_description_until_it_expires_or_the_leader_changes(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def probe(**headers: str) -> Any:
        return (await client("GET", "/v1/cluster", headers={"Cache-Control": "max-stale=1", **headers})).json

    now = 1.0
    monkeypatch.setattr(probe_cache, "monotonic", lambda: now)
    before = await probe()
    await client("POST", NODES, N4)
    after = (await client("GET", "/v1/cluster")).json
    assert await probe() == before != after
    assert await probe(Host="localhost:1") == after
    now += probe_cache.KEEP_SECONDS
    assert await probe() == after
    client.node.follow(None)
    assert (await probe())["leader"] is None
