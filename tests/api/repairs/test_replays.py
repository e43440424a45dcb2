"""A replay and an undo enqueue each message exactly once, wherever they are interrupted."""

# ruff: noqa: F811 - imported fixtures

import asyncio
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage
from raftq.api.trackers.member_reports import MemberReport
from raftq.client.errors import Refused
from raftq.client.models import NextMessage
from raftq.queues import message_format
from raftq.replication.commands import Void
from raftq.replication.network.wire import Recovery
from raftq.replication.replica import OutcomeUnknown
from tests.api.archive.conftest import Cluster
from tests.api.archive.purges_helpers import PATH, fill
from tests.api.repairs.replays_helpers import (  # noqa: F401 - fixtures
    REPLAY,
    UNDO,
    bodies,
    bodies_of,
    library,
    live,
    purge,
)
from tests.api.token_helpers import bearer

pytestmark = pytest.mark.sweep


async def test_a_replay_makes_new_messages_of_the_acked_ones(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {"delay_seconds": 60})
    then = [NextMessage(queue="other", body=1)]
    first = NewMessage(
        body=b"raftq-codec:\xff", attributes={"a": 1}, group="g", priority=3, dedup_id="d", then=then, delay_seconds=0
    )
    full = NewMessage(body=2, attributes={str(key): key for key in range(64)}, delay_seconds=0)
    sent = await library.enqueue("jobs", [first, full, NewMessage(body="unwanted")])
    await cluster.settle("ack", await cluster.client.lease(max=2))
    await library.cancel_message("jobs", sent.messages[2].id)
    assert (await library.replay_archived("jobs")).enqueued == 2
    assert [copy.then for copy in live(cluster)] == [[], []]
    one, two = await library.lease("jobs", max=5)
    assert (one.body, one.attributes, one.group, one.priority) == (
        first.body,
        {"a": 1, "replay_of": sent.messages[0].id},
        "g",
        3,
    )
    assert two.attributes == full.attributes
    await library.replay_archived("jobs", outcomes=["cancelled"])
    assert bodies_of(await library.lease("jobs")) == ["unwanted"]


@pytest.mark.parametrize("newer_job", ["acked", "waiting"])
async def test_a_replay_takes_an_external_id_from_a_finished_job_but_not_from_a_waiting_one(
    cluster: Cluster, library: AsyncClient, newer_job: str
) -> None:
    await library.define_queue("jobs", {"result_seconds": 600})
    named = {"kind": "export", "raftq_id": "7"}
    older = await library.enqueue("jobs", [NewMessage(body="older", attributes=named)])
    await library.cancel_message("jobs", older.messages[0].id)
    newer = await library.enqueue("jobs", [NewMessage(body="newer", attributes=named)])
    if newer_job == "acked":
        await cluster.settle("ack", await cluster.client.lease())

    await library.replay_archived("jobs", outcomes=["cancelled"])
    [copy] = [each for each in await library.lease("jobs", max=5) if each.body == "older"]
    expected = copy if newer_job == "acked" else newer.messages[0]
    assert (await library._job_by_external_id("jobs", "7", "export")).id == expected.id


@pytest.mark.parametrize("since", [None, timedelta(hours=1)])
async def test_the_count_fixes_the_range_also_for_again(cluster: Cluster, library: AsyncClient, since: Any) -> None:
    await cluster.run_jobs(*"abcde")
    counted = await library.replay_archived("jobs", since=since, dry_run=True)
    await cluster.run_jobs("late")
    assert (counted.left, bodies(cluster)) == (5, [])
    await library.replay_archived("jobs", since=since, counted=counted)
    await cluster.settle("ack", await cluster.client.lease(max=5))
    assert ((await library.replay_archived("jobs", since=since)).enqueued, bodies(cluster)) == (5, [])
    assert ((await library.replay_archived("jobs", since=since, again=True)).run, bodies(cluster)) == (2, [*"abcde"])


@pytest.mark.parametrize("path", [REPLAY, UNDO])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.usefixtures("library")
async def test_commands_that_fail_or_lose_their_reply_enqueue_nothing_twice(
    cluster: Cluster, path: str, seed: int
) -> None:
    client, expected = cluster.client, [f"m{number:02}" for number in range(11)]
    await client("PUT", PATH, {"partitions": 2})
    for body in expected:
        await (cluster.run_jobs(body) if path == REPLAY else client.enqueue(body))
    if path == UNDO:
        await purge(cluster, "DELETE")
    propose, random = client.replica.propose, Random(seed)

    async def unreliable(*arguments: Any) -> Any:
        if random.random() < 0.7:
            return await propose(*arguments)
        if random.random() < 0.5:
            await propose(*arguments)
        raise OutcomeUnknown("the leader was lost")

    client.replica.propose = lambda *arguments: asyncio.ensure_future(unreliable(*arguments))
    for _ in range(100):
        # Two programs take steps at once, with pages of different sizes.
        replies = await asyncio.gather(client("POST", path, {}), client("POST", path, {"messages_per_second": 2}))
        assert {reply.status for reply in replies} <= {200, 503, 504}
        if replies[0].status == 200 and replies[0].json["done"]:
            break
    assert (replies[0].json["enqueued"], sorted(bodies(cluster))) == (11, expected)


async def test_a_replay_keeps_to_its_rate_and_to_the_limits_of_the_queue(
    cluster: Cluster, library: AsyncClient
) -> None:
    await cluster.run_jobs(*"abcde")
    await library.change_queue("jobs", {"max_messages": 2})
    step = (await cluster.client("POST", REPLAY, {"messages_per_second": 0.5})).json
    assert (step["enqueued"], step["wait_seconds"]) == (1, 2)
    assert [(await cluster.client("POST", REPLAY, {})).status for _ in range(2)] == [200, 429]
    await library.change_queue("jobs", {"max_messages": None})
    await library.replay_archived("jobs")
    assert bodies(cluster) == [*"abcde"]


async def test_a_replay_reports_missing_bodies_and_ignores_a_lowered_size_limit(
    cluster: Cluster, library: AsyncClient
) -> None:
    await cluster.run_jobs("a", "x" * 100, "b")
    await library.set_archive_mode("jobs", "no-bodies")
    await cluster.run_jobs("secret")
    cluster.client.node.limits = type(cluster.client.node.limits)(body_bytes=50)
    result = await library.replay_archived("jobs")
    assert (bodies(cluster), result.skipped, result.left_out["body"].count) == (["a", "x" * 100, "b"], 1, 1)
    await purge(cluster)
    with pytest.raises(Refused, match="kept no bodies"):
        await library.undelete_queue("jobs")


async def test_a_gap_needs_partial(cluster: Cluster, library: AsyncClient) -> None:
    for body in ("a", "lost", "b"):
        await cluster.flush()
        await cluster.run_jobs(body)
        if body == "lost":
            cluster.members[0].archive.lose(0)
    with pytest.raises(Refused, match="--partial"):
        await library.replay_archived("jobs")
    assert "gap" in (await library.replay_archived("jobs", partial=True)).left_out
    assert {"a", "b"} <= set(bodies(cluster))


async def test_a_range_that_includes_a_recovery_needs_partial(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.run_jobs("a")
    recovery = Recovery(cluster_id="c1", old_cluster_id="c0", node="n1", at_ms=9000, point_ms=5000, last_entry_ms=5000)
    cluster.members[0].client.node.api.shared.members.own = lambda: MemberReport(recoveries=[recovery])
    with pytest.raises(Refused, match=r"from 1970.* to 1970.*--partial"):
        await library.replay_archived("jobs", since=datetime.fromtimestamp(6, UTC))
    await library.replay_archived("jobs")
    assert bodies(cluster) == ["a"]


@pytest.mark.parametrize("settings", [{"max_messages": 13, "dead_letter_queue": "dead"}, {"partitions": 3}], ids=str)
@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_an_undo_restores_the_queue_and_its_parts_only_on_request(
    cluster: Cluster, library: AsyncClient, settings: dict[str, Any], method: str
) -> None:
    def state() -> list[Any]:
        return sorted(
            repr(
                (
                    copy.partition,
                    copy.message.priority,
                    message_format.unpack_message(copy.message.data)[:4],
                    copy.replace_key,
                    copy.dedup_id,
                    bool(copy.expires_ms),
                    copy.message.state == "delayed",
                    copy.then,
                )
            )
            for copy in live(cluster)
            if not copy.obsolete
        )

    await fill(cluster, settings | {"max_messages": None})
    await library.change_queue("jobs", {"max_messages": settings.get("max_messages")})
    before, definition = state(), await library.queue_settings("jobs")
    await purge(cluster, method)
    result = await library.undelete_queue("jobs")
    assert (result.enqueued, {kind: result.left_out[kind].count for kind in ("cancelled", "part")}) == (
        11,
        {"cancelled": 1, "part": 1},
    )
    for _ in range(2):
        assert (await library.undelete_queue("jobs", with_parts=True)).enqueued == 12
    assert state() == before
    assert {**await library.queue_settings("jobs"), "pause": None} == {**definition, "pause": None}
    assert [item["queue"] for item in await library.subscriptions("news")] == ["jobs"]


async def test_a_queue_that_a_producer_created_again_gets_its_settings(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {"lease_seconds": 7})
    failing = NewMessage(body="step", then=[NextMessage(queue="alarms", body=1, when="failed")])
    await library.enqueue("jobs", [NewMessage(body="old"), failing, NewMessage(body="brief", expires_seconds=5)])
    await purge(cluster, "DELETE")
    cluster.client.replica.clock_ms += 10_000
    await cluster.client.enqueue("new")
    result = await library.undelete_queue("jobs")
    assert (bodies(cluster), result.skipped, (await library.queue_settings("jobs"))["lease_seconds"]) == (
        ["new", "old", "step"],
        1,
        7,
    )


async def test_an_earlier_purge_is_chosen_by_its_time(cluster: Cluster, library: AsyncClient) -> None:
    for body in ("first", "second"):
        cluster.client.replica.clock_ms += 120_000
        await cluster.client.enqueue(body)
        await purge(cluster)
    at = datetime.fromtimestamp((await library.archived_purges("jobs")).purges[1].at_ms // 60_000 * 60, UTC)
    with pytest.raises(Refused, match="Choose one: --purge"):
        await library.undelete_queue("jobs", at=at - timedelta(minutes=1))
    await library.undelete_queue("jobs", at=at)
    assert bodies(cluster) == ["first"]


async def test_an_undo_waits_until_the_purge_is_archived(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.client.enqueue("a")
    await library.purge_queue("jobs")
    step = (await cluster.client("POST", UNDO, {})).json
    assert (step["done"], step["purge"]["state"], step["wait_seconds"] > 0) == (False, "recording", True)


@pytest.mark.parametrize("lacks", ["admin:jobs", "read:jobs", "produce:jobs", "produce:other"])
async def test_an_undo_needs_the_rights_of_each_enqueue(cluster: Cluster, library: AsyncClient, lacks: str) -> None:
    client, grants = cluster.client, {"admin:jobs", "read:jobs", "produce:jobs", "produce:other"}
    await library.enqueue("jobs", [NewMessage(body="a", then=[NextMessage(queue="other", body=1)])])
    await purge(cluster)
    client.node.tokens_required = True
    for given, status, expected in ((grants - {lacks}, 403, []), (grants, 200, ["a"])):
        headers = bearer(client, *given)
        replies = [await client("POST", UNDO, {}, headers=headers) for _ in range(4)]
        assert (replies[-1].status, bodies(cluster)) == (status, expected)
        assert (await client("POST", REPLAY, {}, headers=headers)).status == (
            200 if lacks == "produce:other" else status
        )


async def test_a_quarantined_queue_is_refused_at_once(cluster: Cluster, library: AsyncClient) -> None:
    await cluster.run_jobs("a")
    cluster.apply(Void(1, "queue default/jobs", "KeyError", ""))
    with pytest.raises(Refused, match="lift the quarantine"):
        await library.replay_archived("jobs")


async def test_an_undo_skips_a_message_that_was_replaced_after_it_began(cluster: Cluster, library: AsyncClient) -> None:
    await library.enqueue("jobs", [NewMessage(body="old", replace_key="k"), NewMessage(body="other", replace_key="o")])
    await purge(cluster)
    assert not (await cluster.client("POST", UNDO, {})).json["enqueued"]
    await library.enqueue("jobs", [NewMessage(body="new", replace_key="k")])
    assert (await library.undelete_queue("jobs")).left_out["replaced"].count == 1
    assert bodies(cluster) == ["new", "other"]
    assert [copy.replace_key for copy in live(cluster)] == ["k", "o"]


async def test_a_purge_is_not_called_undoable_while_the_disk_is_full(cluster: Cluster, library: AsyncClient) -> None:
    await library.define_queue("jobs", {})
    assert (await library.archive_settings("jobs")).purge_bytes_max > 0
    cluster.members[0].free_bytes = 0
    assert (await library.archive_settings("jobs")).purge_bytes_max == 0


@pytest.mark.parametrize("method", ["POST", "DELETE"])
async def test_a_finished_undo_does_not_stand_for_the_next_loss_of_that_name(
    cluster: Cluster, library: AsyncClient, method: str
) -> None:
    for expected in "a", "ab":
        await cluster.client.enqueue(expected[-1])
        await purge(cluster, method)
        assert ((await library.undelete_queue("jobs")).enqueued, bodies(cluster)) == (len(expected), [*expected])


async def test_a_finished_replay_does_not_claim_the_jobs_of_a_new_queue_of_that_name(
    cluster: Cluster, library: AsyncClient
) -> None:
    await cluster.run_jobs("old")
    first = await library.replay_archived("jobs")
    await purge(cluster, "DELETE")
    await cluster.run_jobs("a", "b")
    repeated = await library.replay_archived("jobs")
    assert (repeated.enqueued, repeated.until_ms, bodies(cluster)) == (1, first.until_ms, [])
    assert ((await library.replay_archived("jobs", again=True)).enqueued, bodies(cluster)) == (2, ["a", "b"])


@pytest.mark.parametrize("path", [REPLAY, UNDO])
@pytest.mark.parametrize("steps_before_backup", [0, 1, 3])
@pytest.mark.usefixtures("library")
async def test_restored_tables_remember_only_the_steps_whose_messages_they_have(
    cluster: Cluster, path: str, steps_before_backup: int
) -> None:
    async def take_steps(count: int) -> list[Any]:
        return [(await cluster.client("POST", path, {"partial": True})).json for _ in range(count)]

    await (cluster.run_jobs if path == REPLAY else cluster.client.enqueue)(*"abcde")
    await purge(cluster)
    await take_steps(steps_before_backup)
    tables = cluster.members[0].copy_of_tables()
    for is_restored in False, True:
        if is_restored:
            await cluster.members[0].restart(tables)
        while not (last := (await take_steps(1))[0])["done"]:
            pass
        assert (last["enqueued"], bodies(cluster)) == (5, [*"abcde"])
