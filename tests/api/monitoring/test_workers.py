"""`GET /v1/consumers` lists the workers of all queues."""

from pathlib import Path
from typing import Any

import pytest

from raftq.api.monitoring import workers
from raftq.api.trackers import worker_starts
from raftq.api.trackers.consumer_records import ConsumerTracker
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import bearer, guarded


async def take(client: Client, queue: str, worker: str, **fields: Any) -> None:
    headers = {"Raftq-Worker": worker, "Raftq-Forward": "proxy"}
    assert (await client("POST", f"/v1/queues/{queue}/lease", fields, headers=headers)).status == 200


async def listed(client: Client, **options: Any) -> Any:
    reply = await client("GET", "/v1/consumers", **options)
    assert reply.status == 200, reply
    return reply.json


async def names(client: Client, **options: Any) -> list[tuple[str, str]]:
    return [(one["worker"], one["queue"]) for one in (await listed(client, **options))["consumers"]]


async def test_the_workers_of_all_queues_are_listed_with_what_they_hold(client: Client) -> None:
    await client.enqueue(1, 2, 3, queue="mail")
    await client.enqueue(1, queue="images")
    begun_ms = client.replica.clock_ms
    await take(client, "mail", "w1", max=2)
    client.replica.clock_ms += 1_000
    await take(client, "mail", "w1")
    await take(client, "images", "w2")
    await take(client, "images", "w3")
    found = await listed(client)
    assert [(one["worker"], one["queue"], one["holds"], one["holds_since_ms"]) for one in found["consumers"]] == [
        ("w1", "mail", 3, begun_ms),
        ("w2", "images", 1, begun_ms + 1_000),
        ("w3", "images", 0, None),
    ]
    assert found["complete"]


async def test_silent_workers_come_first(client: Client) -> None:
    await client.enqueue(1, queue="mail")
    await client.enqueue(1, queue="slow")
    await client.enqueue(1, queue="fresh")
    await take(client, "slow", "careful", lease_seconds=3600)  # this worker extends its lease only after 20 minutes
    await take(client, "mail", "hung", lease_seconds=700)
    client.replica.clock_ms += 400_000
    await take(client, "fresh", "busy")
    found = (await listed(client))["consumers"]
    assert [(one["worker"], one["silent"]) for one in found] == [("hung", True), ("careful", False), ("busy", False)]


async def test_a_worker_that_still_asks_for_messages_is_not_silent(client: Client) -> None:
    await client.enqueue(1, queue="mail")
    await take(client, "mail", "w1", lease_seconds=700)
    client.replica.clock_ms += 400_000
    await take(client, "mail", "w1")
    assert [one["silent"] for one in (await listed(client))["consumers"]] == [False]


async def test_workers_of_all_nodes_are_joined(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members.append(PeerStatus("n2", leader.node.url, "y:1", "leader", True, True, 0, 0, "0"))
    await leader.enqueue("a", "b")
    for client in (leader, follower):
        await take(client, "jobs", "w1")
    for _ in range(2):
        found = await listed(follower)
        assert [(one["worker"], one["leased"], one["holds"]) for one in found["consumers"]] == [("w1", 2, 2)]


async def test_a_worker_is_not_called_silent_while_a_node_does_not_answer(client: Client) -> None:
    await client.enqueue(1, queue="mail")
    await take(client, "mail", "w1", lease_seconds=700)
    client.replica.clock_ms += 400_000
    client.replica.members.append(PeerStatus("n2", "http://y:1", "y:1", "follower", True, False, 0, 0, "0"))
    found = await listed(client)
    assert ([one["silent"] for one in found["consumers"]], found["silent_nodes"]) == ([False], ["n2"])


async def test_a_token_sees_the_workers_of_its_queues_only(serve: Serve) -> None:
    client = await guarded(serve)
    everything = bearer(client, "produce:*", "consume:*", "admin:*")
    other = bearer(client, "produce:*", "consume:*", "admin:*", namespace="team")
    for queue, headers in (("mail.in", everything), ("secret", everything), ("mail.out", other)):
        await client("POST", f"/v1/queues/{queue}/messages", {"body": 1}, headers=headers)
        await client("POST", f"/v1/queues/{queue}/lease", {}, headers=headers | {"Raftq-Worker": "w1"})
    assert await names(client, headers=bearer(client, "read:mail.*")) == [("w1", "mail.in")]
    assert await names(client, headers=everything) == [("w1", "mail.in"), ("w1", "secret")]
    assert await names(client, headers=bearer(client, "read:*", namespace="team")) == [("w1", "mail.out")]


async def test_the_workers_of_partitions_are_those_of_their_queue(client: Client) -> None:
    await client("PUT", "/v1/queues/whole", {"partitions": 2})
    await client(
        "POST", "/v1/queues/whole/messages", {"messages": [{"body": 1, "group": "a"}, {"body": 2, "group": "b"}]}
    )
    await take(client, "whole", "w1", max=10)
    [found] = (await listed(client))["consumers"]
    assert (found["queue"], found["worker"]) == ("whole", "w1")
    assert found["holds"] == found["leased"] > 0


async def test_the_workers_of_a_deleted_queue_are_not_listed(client: Client) -> None:
    await client.enqueue(1)
    await take(client, "jobs", "w1")
    await client("DELETE", "/v1/queues/jobs")
    assert await names(client) == []


async def test_a_list_that_was_cut_says_so(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client.enqueue(*range(4))
    for worker in ("w1", "w2", "w3"):
        await take(client, "jobs", worker)
        client.replica.clock_ms += 1_000
    monkeypatch.setattr(workers, "_WORKERS_MAX", 2)
    found = await listed(client)
    assert ([one["worker"] for one in found["consumers"]], found["complete"]) == (["w1", "w2"], False)


async def start(client: Client, worker: str, version: str, queue: str = "jobs") -> int:
    """Let a worker start a minute from now, and return that time."""
    client.replica.later(60)
    application = f"started={client.replica.clock_ms}; version={version}"
    headers = {"Raftq-Worker": worker, "Raftq-Forward": "proxy", "Rq-Application": application}
    assert (await client("POST", f"/v1/queues/{queue}/lease", {}, headers=headers)).status == 200
    return int(client.replica.clock_ms)


async def version_marks(client: Client, path: str, **options: Any) -> list[tuple[int, str]]:
    marks = (await client("GET", f"{path}/history?range=24h", **options)).json["marks"]
    return [(mark["at_ms"], mark["version"]) for mark in marks if mark["kind"] == "version"]


async def test_a_deployment_and_a_rollback_are_marked_but_a_restart_is_not(client: Client) -> None:
    await client.enqueue(1)
    await client.enqueue(1, queue="mail")
    starts = [(await start(client, f"w{at}", version), version) for at, version in enumerate("1112212")]
    await start(client, "mailer", "2", "mail")
    expected = [starts[0], starts[3], starts[5], starts[6]]
    assert await version_marks(client, "/v1/queues/jobs") == await version_marks(client, "/v1") == expected
    rows = {row["worker"]: (row["started_at_ms"], row["app_version"]) for row in (await listed(client))["consumers"]}
    assert [rows[f"w{at}"] for at in range(7)] == starts


async def test_the_versions_that_other_nodes_saw_are_marked(serve: Serve) -> None:
    follower, leader = await serve(), await serve()
    follower.node.follow(leader.node.url, leader.node)
    follower.replica.members.append(PeerStatus("n2", leader.node.url, "y:1", "leader", True, True, 0, 0, "0"))
    await leader.enqueue("a")
    at_ms = await start(leader, "w1", "7")
    assert await version_marks(follower, "/v1") == [(at_ms, "7")]


async def test_the_versions_of_another_namespace_are_not_marked(client: Client) -> None:
    await client.enqueue(1)
    await start(client, "w1", "7")
    assert await version_marks(client, "/v1", headers={"Raftq-Namespace": "other"}) == []


@pytest.mark.parametrize(
    ("header", "expected"),
    [
        ("handler=gr%C3%BC%3B; started=5", ("grü;", 5, None)),
        ("version=<b>1; started=2", (None, None, "<b>1; started=2")),
        ("started=9999999999999; version=" + "v" * 500, (None, 1000, "v" * 64)),
        ("started=soon", (None, None, None)),
    ],
)
def test_a_version_is_bounded_text_and_a_start_is_never_in_the_future(header: str, expected: Any) -> None:
    assert worker_starts.parse_header(header, 1000) == expected


async def test_the_starts_of_workers_are_bounded_and_survive_a_restart(tmp_path: Path) -> None:
    before, after = (ConsumerTracker(lambda: 1000, tmp_path) for _ in range(2))
    before.start()
    for at in range(100):
        before.record_request("default/jobs", "w1", 1000, "", f"started={at + 1}; version=\udcff{at}")
    await before.close()
    after.start()
    await after.close()
    assert after.starts() == {"default/jobs": [(at + 1, f"?{at}") for at in range(80, 100)]}
