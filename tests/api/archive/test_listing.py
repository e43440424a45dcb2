"""What the archive records of the messages that leave a queue, who may read it, and how it is searched."""

import asyncio
from typing import Any

import pytest

from raftq.api.archive import routes
from raftq.node.archive import scan
from raftq.queues import commands, versions
from raftq.storage import damaged_files
from tests.api.archive.conftest import BUDGET, Cluster
from tests.api.conftest import Client, Reply
from tests.api.token_helpers import bearer
from tests.support.bodies import incompressible

MESSAGES = "/v1/queues/jobs/messages"
ARCHIVE = "/v1/queues/jobs/archive"


async def lease_as(cluster: Cluster, worker: str) -> list[Any]:
    reply = await cluster.client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": worker})
    return list(reply.json["messages"])


async def test_an_acked_message_keeps_its_content_worker_times_and_attempts(cluster: Cluster) -> None:
    client = await cluster.start()
    sent = {"body": {"to": "ada"}, "attributes": {"a": 1}, "group": "g", "priority": 3}
    await client("POST", MESSAGES, sent)
    await cluster.settle("nack", await lease_as(cluster, "first"), reason="timeout")
    client.replica.clock_ms += 497
    leased = await lease_as(cluster, "second")
    client.replica.clock_ms += 69
    await cluster.settle("ack", leased)
    page = await cluster.page()
    [message] = page["messages"]
    expected = {"outcome": "acked", "worker": "second", "wait_ms": 500, "run_ms": 70, "deliveries": 2, "failures": 1}
    assert message | sent | expected | {"id": leased[0]["id"]} == message
    assert [(item["worker"], item["reason"]) for item in message["attempts"]] == [("first", "timeout")]
    assert (page["complete_since_ms"], page["gaps"]) == (0, [])
    for query, count in {
        "worker=second": 1,
        "worker=first": 0,
        "text=ADA": 1,
        "text=timeout": 1,
        "text=bob": 0,
    }.items():
        assert len(await cluster.messages(query)) == count, query


async def test_a_search_finds_a_value_however_its_producer_encoded_it(cluster: Cluster) -> None:
    client = await cluster.start()
    body = rb'{"body": {"url": "a\/b", "name": "\u00c4 \u0026 O"}}'
    await client("POST", MESSAGES, data=body, headers={"Content-Type": "application/json"})
    await client("GET", "/q/jobs")
    for text in ("a/b", "%C3%A4%20%26%20o", '"url":"a'):
        assert len(await cluster.messages(f"text={text}")) == 1, text


@pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)  # later, no failed message is dropped
async def test_every_way_of_leaving_a_queue_has_its_outcome(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.IMPLICIT_DEAD_LETTERS - 1)
    client = await cluster.start()
    await client.enqueue("taken")
    client.replica.apply(commands.Lease("default/jobs", 1, settle=True))  # as older logs have it
    await client.enqueue("dropped")
    await cluster.settle("reject", await lease_as(cluster, "w"), reason="bad")
    [cancelled, deleted] = await client.enqueue("cancelled", "deleted")
    await client("POST", f"{MESSAGES}/{cancelled}/cancel")
    await client("DELETE", f"{MESSAGES}/{deleted}")
    await client("POST", MESSAGES, {"body": "replaced", "replace_key": "k"})
    await client("POST", MESSAGES, {"body": "expired", "replace_key": "k", "expires_seconds": 1})
    client.replica.clock_ms += 2000
    cluster.expire()
    await client("PATCH", "/v1/queues/jobs", {"dead_letter_queue": "dead", "max_failures": 1})
    await client.enqueue("dead")
    await cluster.settle("nack", await lease_as(cluster, "w"))
    await client.enqueue("acked", "purged")
    await cluster.settle("ack", await client.lease())
    await client("POST", "/v1/queues/jobs/purge")
    await client.enqueue("queue-deleted")
    await client("DELETE", "/v1/queues/jobs")
    cluster.expire()
    taken, *others = await cluster.messages("order=oldest")
    assert (taken["outcome"], taken["reason"], taken["run_ms"]) == ("acked", "taken without a lease", None)
    assert [item["outcome"] for item in others] == [item["body"] for item in others]
    assert len(others) == 9
    assert await cluster.bodies("worker=w") == ["dead", "dropped"]
    assert await cluster.bodies("outcome=purged,cancelled") == ["purged", "cancelled"]
    assert await cluster.bodies(f"id={deleted}") == ["deleted"]


async def test_pages_have_the_same_positions_on_all_nodes_and_a_fixed_end(cluster: Cluster) -> None:
    await cluster.start(2)
    for first in range(0, 30, 5):
        await cluster.run_jobs(*range(first, first + 5))
        await cluster.members[first % 2].archive.coverage()  # the nodes cut their chunks at different entries
    index, middle = (await cluster.page())["index"], (await cluster.messages("order=oldest"))[12]["finished_at_ms"]
    await cluster.run_jobs("later")
    found = await cluster.messages(f"limit=4&order=oldest&until_index={index}")
    assert [item["body"] for item in found] == list(range(30))
    assert await cluster.messages(f"limit=7&until_index={index}", node=1) == found[::-1]
    assert await cluster.bodies(f"since_ms={middle}&until_ms={middle}") == [14, 13, 12, 11, 10]


async def test_a_search_is_bounded_and_continues_with_its_cursor(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scan, "_WORK_MAX", 5000)
    await cluster.start()
    for body in ("needle", *["hay"] * 10):
        await cluster.run_jobs(body)
        await cluster.flush()
    first = await cluster.page("text=needle")
    assert (first["messages"], first["cursor"] is None) == ([], False)
    assert await cluster.bodies("text=needle") == ["needle"]


@pytest.mark.sweep
async def test_the_latest_page_costs_the_same_in_a_larger_archive(cluster: Cluster) -> None:
    await cluster.start(budget=BUDGET._replace(finished_bytes=16 * 40_000))
    await cluster.run_jobs("quiet", queue="quiet")
    work = []
    for rounds in (4, 36):
        for _ in range(rounds):
            await cluster.run_jobs(*["x" * 100] * 100)
            await cluster.flush()
        for queue in ("jobs", "quiet"):
            await cluster.page(queue=queue)
            assert (await cluster.page(queue=queue))["messages"]
            work.append(cluster.members[0].archive.scanner.work)
    assert work[2:] == pytest.approx(work[:2], abs=200)  # the bytes of one summary file


async def test_a_partitioned_queue_is_listed_whole_or_by_partition(cluster: Cluster) -> None:
    client = await cluster.start()
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    await cluster.run_jobs("a", queue="jobs.0")
    await cluster.run_jobs("b", queue="jobs.1")
    assert [(item["body"], item["partition"]) for item in await cluster.messages()] == [("b", 1), ("a", 0)]
    assert await cluster.bodies(queue="jobs.0") == ["a"]
    assert (await client("POST", "/v1/queues/jobs.0/archive/forget")).status == 409


async def test_a_mode_survives_a_definition_and_keeps_bodies_off_the_disk(cluster: Cluster) -> None:
    client = await cluster.start()
    await client("PUT", "/v1/queues/jobs")
    await client("PUT", ARCHIVE, {"mode": "no-bodies"})
    await client("PUT", "/v1/queues/jobs", {"lease_seconds": 5})
    await cluster.run_jobs("secret-1")
    await client("POST", MESSAGES, {"body": "secret-2", "then": [{"queue": "next", "body": "secret-3"}]})
    await client("POST", "/v1/queues/jobs/purge")
    cluster.expire()
    assert [(item["body"], item["has_body"]) for item in await cluster.messages()] == [(None, False)] * 2
    assert (await client("GET", f"{ARCHIVE}/purges")).json["purges"][0]["state"] == "no-bodies"
    await client("PUT", ARCHIVE, {"mode": "off"})
    await cluster.run_jobs("secret-4")
    await client.enqueue("secret-5")
    await client("POST", "/v1/queues/jobs/purge")
    cluster.expire()
    await client("PUT", ARCHIVE, {"mode": "on"})
    page = await cluster.page()
    assert (len(page["messages"]), len(page["gaps"]), page["complete_since_ms"]) == (2, 1, client.replica.clock_ms + 1)
    assert b"secret" not in cluster.members[0].content()


async def forget(cluster: Cluster, client: Client) -> Reply:
    """Send the request, and process the timers as a leader does while the request waits for the sweep."""
    request = asyncio.ensure_future(client("POST", f"{ARCHIVE}/forget"))
    while not request.done():
        await asyncio.wait([request], timeout=0.01)
        cluster.expire()
    return request.result()


@pytest.mark.sweep
async def test_forget_erases_one_queue_also_on_a_node_that_was_down(cluster: Cluster) -> None:
    client = await cluster.start(2, BUDGET._replace(finished_bytes=16 * 4096))
    first, second = cluster.members
    for _ in range(3):
        await cluster.run_jobs("secret" + incompressible(3000))
        await cluster.run_jobs("kept", queue="other")
        await cluster.flush()
    (old_files := damaged_files.path_for(second.folder, client.replica.clock_ms)).mkdir(parents=True)
    (old_files / "data.mdb").write_text("secret")
    await client.enqueue("secret")
    await client("POST", "/v1/queues/jobs/purge")
    second.is_down = True
    forgotten_ms = (await forget(cluster, client)).json["forgotten_at_ms"]
    assert b"secret" not in first.content()
    cluster.expire()
    await second.restart(first.copy_of_tables())
    await cluster.run_jobs("new")
    for node, member in enumerate(cluster.members):
        assert await cluster.bodies(node=node) == ["new"]
        assert await cluster.bodies(node=node, queue="other") == ["kept"] * 3
        assert (await cluster.page(node=node))["complete_since_ms"] == forgotten_ms + 1
        assert b"secret" not in member.content()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("grants", "status"),
    [(["admin:jobs"], 403), (["consume:jobs"], 403), (["admin:*", "read:x"], 403), (["admin:jobs", "read:jobs"], 200)],
)
async def test_reading_needs_admin_and_read(cluster: Cluster, grants: list[str], status: int) -> None:
    client = await cluster.start()
    await cluster.run_jobs("secret")
    headers, client.node.tokens_required = bearer(client, *grants), True
    for path in ("messages", "purges"):
        assert (await client("GET", f"{ARCHIVE}/{path}", headers=headers)).status == status
    assert len((await client("GET", "/v1/archive", headers=headers)).json["queues"]) == (status == 200)


async def test_bad_parameters_are_named(cluster: Cluster) -> None:
    client = await cluster.start()
    numbers = "since_ms=-1", "until_ms=1&since_ms=2", "limit=0", f"until_ms={10**13 + 1}", f"until_index={10**15 + 1}"
    for query in ("outcome=done", "order=up", "id=x", "cursor=1", *numbers):
        reply = await client("GET", f"{ARCHIVE}/messages?{query}")
        assert (reply.status, f"query.{query.partition('=')[0]}" in reply.data.decode()) == (422, True)


async def test_a_node_without_an_archive_says_so_and_observes_nothing(cluster: Cluster) -> None:
    await cluster.start(budget=BUDGET._replace(seconds=0))
    await cluster.run_jobs(1)
    page, [member] = await cluster.page(), cluster.members
    assert (page["enabled"], page["messages"], member.machine._hooks.observers, member.files()) == (False, [], (), [])


async def test_forget_succeeds_only_when_the_tables_have_no_removed_message(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = await cluster.start()
    await client.enqueue("secret", "kept")
    await cluster.settle("ack", await client.lease())
    with monkeypatch.context() as patched:
        patched.setattr(routes, "_SWEEP_SECONDS_MAX", 0)
        assert (await client("POST", f"{ARCHIVE}/forget")).json["applied"] == "unknown"
    assert (await forget(cluster, client)).status == 200
    values = b"".join(cluster.members[0].tables.values.values())
    assert (b"secret" in values, b"kept" in values) == (False, True)


async def test_a_message_that_is_deleted_after_its_lease_expired_names_that_worker(cluster: Cluster) -> None:
    """A late DeleteMessage of SQS proposes the same command."""
    client = await cluster.start()
    await client.enqueue("a")
    [leased] = await lease_as(cluster, "slow")
    client.replica.later(31)
    await client("DELETE", f"{MESSAGES}/{leased['id']}")
    [found] = (await cluster.page("worker=slow"))["messages"]
    assert (found["outcome"], found["worker"], found["leased_at_ms"]) == ("deleted", "slow", None)
