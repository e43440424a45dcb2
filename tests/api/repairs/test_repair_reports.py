"""A replay and an undo report their range, their progress, and the reason for a refusal."""

# ruff: noqa: F811 - imported fixtures

import pytest

from raftq import NewMessage
from tests.api.archive.helpers import finish
from tests.api.repairs.replays_helpers import REPLAY, UNDO, bodies, library, purge  # noqa: F401 - fixtures

pytestmark = pytest.mark.usefixtures("library")

NOON_MS = 1_893_499_200_000
DAY = "2030-01-01"


def at(cluster, seconds):
    """Set the clock so that the next command is applied this long after noon, and return that time."""
    cluster.client.replica.clock_ms = NOON_MS + seconds * 1000 - 1
    return NOON_MS + seconds * 1000


async def conflict(cluster, path, reason, **body):
    reply = await cluster.client("POST", path, body)
    assert (reply.status, reply.json.get("reason")) == (409, reason), reply
    return reply.json["detail"]


async def invalid(cluster, path, field, **body):
    reply = await cluster.client("POST", path, body)
    assert (reply.status, reply.json.get("field")) == (422, field), reply
    return reply.json["detail"]


async def preview(cluster, path, **body):
    return (await cluster.client("POST", path, {"dry_run": True, **body})).json


async def purge_ids(library):
    return [each.id for each in reversed((await library.archived_purges("jobs")).purges)]


def activity(cluster, count):
    return [(each.did, each.changes) for each in reversed(cluster.client.node.api.shared.activity.recent(count))]


async def test_a_replay_refuses_a_selection_that_means_nothing(cluster):
    reply = await cluster.client("POST", REPLAY, {})
    assert (reply.status, reply.json["type"].rpartition("/")[2]) == (404, "unknown-queue")
    assert "no queue jobs to replay into: undo its deletion" in reply.json["detail"]
    await cluster.run_jobs("a")
    assert "before the start" in await invalid(cluster, REPLAY, "until_ms", since_ms=2, until_ms=1)
    assert "not both" in await invalid(cluster, REPLAY, "request", since_ms=1, since_seconds_ago=1)
    assert "not both" in await invalid(cluster, REPLAY, "request", until_ms=1, until_seconds_ago=1)
    await invalid(cluster, REPLAY, "id", id="?")
    assert (await preview(cluster, REPLAY, since_ms=1, until_ms=1))["left"] == 0


async def test_each_selection_is_a_run_of_its_own(cluster):
    ids = {}
    for body in "apple", "berry":
        [ids[body]] = await cluster.client.enqueue(body)
        leased = await cluster.client("POST", "/v1/queues/jobs/lease", {}, headers={"Raftq-Worker": f"{body}-picker"})
        await cluster.settle("ack", leased.json["messages"])
    for body, message_id in ids.items():
        for selection in {"text": body}, {"id": message_id}, {"worker": f"{body}-picker"}:
            assert (await finish(cluster, REPLAY, repeated="send", **selection))["enqueued"] == 1
    assert bodies(cluster) == ["apple"] * 3 + ["berry"] * 3


async def test_a_repeated_window_continues_where_the_last_one_ended(cluster):
    for seconds, body in enumerate("abcd"):
        at(cluster, 10 * seconds)
        await cluster.run_jobs(body)
    window = {"since_seconds_ago": 100, "until_seconds_ago": 45}
    now = at(cluster, 60) - 1
    first = await finish(cluster, REPLAY, **window)
    assert (first["since_ms"], first["until_ms"], bodies(cluster)) == (now - 100_000, now - 45_000, [*"ab"])
    at(cluster, 70)
    warnings = (await preview(cluster, REPLAY, run=2, **window))["warnings"]
    assert f"only what has finished since {DAY} 12:00:14 UTC" in warnings[-1]
    second = await finish(cluster, REPLAY, run=2, **window)
    assert (second["run"], second["since_ms"], bodies(cluster)) == (2, first["until_ms"], [*"abc"])


async def test_a_replay_is_in_the_activity_log_with_its_range(cluster):
    since_ms = at(cluster, 0)
    await cluster.run_jobs(*"abcd")
    at(cluster, 60)
    await finish(cluster, REPLAY, since_ms=since_ms, until_ms=since_ms + 5000, outcomes=["cancelled", "acked"])
    selection = {"since": f"{DAY} 12:00:00 UTC", "until": f"{DAY} 12:00:05 UTC", "outcome": "acked,cancelled"}
    assert activity(cluster, 2) == [("replay started", selection), ("replayed", {"messages": 4, **selection})]


@pytest.mark.parametrize(("mode", "end"), [("on", "12:00:20"), ("off", "12:00:29")])
async def test_the_time_in_which_the_archive_was_off_is_a_gap(cluster, library, mode, end):
    at(cluster, 0)
    await cluster.run_jobs(*"abcd")
    at(cluster, 10)
    await library.set_archive_mode("jobs", "off")
    at(cluster, 20)
    await library.set_archive_mode("jobs", mode)
    at(cluster, 30)
    period = f"from {DAY} 12:00:10 UTC to {DAY} {end} UTC"
    assert period in await conflict(cluster, REPLAY, "archive-gap")
    assert (await preview(cluster, REPLAY, until_ms=NOON_MS + 9999))["left_out"] == {}
    assert (await finish(cluster, REPLAY, partial=True))["left_out"]["gap"]["details"] == [period]


async def test_a_replay_refills_a_queue_that_was_purged_under_it(cluster):
    await cluster.run_jobs(*"abcd")
    assert (await cluster.client("POST", REPLAY, {})).json["enqueued"] == 3
    await purge(cluster)
    assert "so they are enqueued again" in (await preview(cluster, REPLAY))["warnings"][0]
    result = await finish(cluster, REPLAY)
    assert (result["run"], result["enqueued"], result["left"], bodies(cluster)) == (1, 4, 0, [*"abcd"])
    assert (await preview(cluster, REPLAY))["warnings"] == []
    await purge(cluster)
    assert "may no longer have the messages" in (await preview(cluster, REPLAY))["warnings"][0]


async def test_a_replay_warns_of_jobs_whose_wait_has_timed_out(cluster, library):
    at(cluster, 0)
    await library.enqueue("jobs", [NewMessage(body="a", wait_for="paid", delay_seconds=5)])
    at(cluster, 10)
    cluster.expire()
    await cluster.settle("ack", await cluster.client.lease())
    assert "They will time out again at once" in (await preview(cluster, REPLAY))["warnings"][1]


@pytest.mark.sweep
@pytest.mark.parametrize(("method", "action"), [("POST", "undid a purge"), ("DELETE", "undid a deletion")])
async def test_an_undo_reports_its_progress_and_is_in_the_activity_log(cluster, library, method, action):
    await cluster.client.enqueue(*"abc")
    await purge(cluster, method)
    [purge_id] = await purge_ids(library)
    body = {"to": "jobs", "messages_per_second": 2}
    steps = [(await cluster.client("POST", UNDO, body)).json for _ in range(5)]
    assert [(step["left"], step["wait_seconds"]) for step in steps] == [(3, 0), (3, 0), (1, 1), (0, 0.5), (0, 0)]
    last = steps[-1]
    assert (last["done"], last["to"], last["next_steps"], last["signals"]) == (True, None, [], 0)
    assert last["defines_queue"] is (method == "DELETE")
    assert activity(cluster, 2) == [("undo started", {"purge": purge_id}), (action, {"messages": 3, "purge": purge_id})]


async def test_an_undo_lists_the_purges_if_a_time_matches_none_or_several(cluster, library):
    detail = await conflict(cluster, UNDO, "unknown-purge")
    assert detail.startswith("The archive has no purge or deletion of jobs.")
    assert detail.endswith("raftq restore FILE --queue jobs.")
    for seconds, lost in (1, "a"), (2, "bc"), (60, "d"):
        await cluster.client.enqueue(*lost)
        at(cluster, seconds)
        await purge(cluster)
    first, second, _ = await purge_ids(library)
    listed = f"--purge {second} ({DAY} 12:00:02 UTC, 2 messages), --purge {first} ({DAY} 12:00:01 UTC, 1 message)."
    several = await conflict(cluster, UNDO, "unknown-purge", at_ms=NOON_MS)
    assert several == f"Several purges of jobs matched. Choose one: {listed}"
    assert (await conflict(cluster, UNDO, "unknown-purge", at_ms=1)).startswith("No purge of jobs matched")
    await finish(cluster, UNDO, at_ms=NOON_MS + 1000)
    assert bodies(cluster) == ["a"]


async def test_the_purge_of_a_partition_is_undone_by_the_name_of_its_queue(cluster, library):
    await library.define_queue("jobs", {"partitions": 2})
    assert "is a partition: name jobs," in await invalid(cluster, "/v1/queues/jobs.1/archive/undo", "queue")


@pytest.mark.sweep
@pytest.mark.parametrize("modes", [["off"], ["off", "on"]], ids=str)
async def test_an_undo_needs_the_name_of_a_purge_if_a_later_one_may_be_missing(cluster, library, modes):
    await cluster.client.enqueue("a")
    at_ms = at(cluster, 0)
    await purge(cluster)
    [purge_id] = await purge_ids(library)
    for mode in modes:
        await library.set_archive_mode("jobs", mode)
    detail = await conflict(cluster, UNDO, "archive-gap")
    assert f"{DAY} 12:00:00 UTC" in detail
    assert f"--purge {purge_id}" in detail
    assert (await preview(cluster, UNDO, at_ms=at_ms))["left"] == 1
    await finish(cluster, UNDO, purge=purge_id)
    assert bodies(cluster) == ["a"]


async def test_the_target_of_an_undo_can_change_only_until_its_first_message(cluster):
    await cluster.client.enqueue(*"abcd")
    await purge(cluster)
    assert (await cluster.client("POST", UNDO, {"to": "typo"})).json["to"] == "typo"
    for _ in range(3):
        await cluster.client("POST", UNDO, {})
    assert bodies(cluster) == [*"abc"]
    detail = await conflict(cluster, UNDO, "other-target", to="other")
    assert detail == "This undo has begun to fill jobs: continue it without --to."


async def test_an_undo_counts_the_messages_that_stay_ahead(cluster, library):
    await cluster.client.enqueue("old")
    await purge(cluster)
    assert (await preview(cluster, UNDO))["warnings"] == []
    await library.enqueue("jobs", [NewMessage(body=1), NewMessage(body=2), NewMessage(body=3, delay_seconds=60)])
    await cluster.client.lease()
    assert "go behind the 3 that jobs has now" in (await preview(cluster, UNDO))["warnings"][0]


async def test_a_queue_that_kept_no_bodies_returns_empty_and_keeps_none(cluster, library):
    await cluster.client.enqueue("a", "b")
    await library.set_archive_mode("jobs", "no-bodies")
    await purge(cluster, "DELETE")
    await cluster.client.enqueue("new")
    assert "because the queue kept no bodies" in await conflict(cluster, UNDO, "not-kept")
    left_out = (await finish(cluster, UNDO, partial=True))["left_out"]
    assert (left_out["body"]["count"], "setting" in left_out, bodies(cluster)) == (2, False, ["new"])
    assert (await library.archive_settings("jobs")).mode == "no-bodies"


async def test_an_undo_needs_partial_if_a_part_of_the_purge_is_missing(cluster, library):
    await cluster.client.enqueue("a", "b")
    at(cluster, 0)
    await library.purge_queue("jobs")
    await cluster.flush()
    cluster.members[0].archive.lose(1)
    cluster.expire()
    [purge_id] = await purge_ids(library)
    detail = await conflict(cluster, UNDO, "archive-gap", purge=purge_id)
    assert f"lacks a part of what jobs had at {DAY} 12:00:00 UTC. If nodes are down, start them." in detail
    [warning] = (await preview(cluster, UNDO, purge=purge_id, partial=True))["warnings"]
    assert warning.startswith("If the gap closes")
    result = await finish(cluster, UNDO, purge=purge_id, partial=True)
    assert (result["enqueued"], result["left_out"]["gap"]["count"]) == (0, 2)


async def test_an_undo_reports_a_setting_that_the_new_partitions_rule_out(cluster, library):
    await library.define_queue("jobs", {"rate_limit": 5, "lease_seconds": 7})
    await purge(cluster, "DELETE")
    await library.define_queue("jobs", {"partitions": 2})
    assert "rate_limit was 5" in (await finish(cluster, UNDO))["left_out"]["setting"]["details"]
    assert (await library.queue_settings("jobs"))["lease_seconds"] == 7


async def test_an_undo_announces_that_it_refills_a_queue_that_was_purged_under_it(cluster, library):
    await cluster.client.enqueue(*"abcd")
    await purge(cluster)
    [purge_id] = await purge_ids(library)
    for _ in range(3):
        await cluster.client("POST", UNDO, {})
    await purge(cluster)
    assert "so they are enqueued again" in (await preview(cluster, UNDO, purge=purge_id))["warnings"][0]
    assert ((await finish(cluster, UNDO, purge=purge_id))["run"], bodies(cluster)) == (1, [*"abcd"])


async def test_a_second_undo_warns_that_it_repeats_the_first(cluster):
    await cluster.client.enqueue("a", "b")
    await purge(cluster)
    await finish(cluster, UNDO)
    assert "An earlier undo has restored 2 of these messages" in (await preview(cluster, UNDO, run=2))["warnings"][-1]


@pytest.mark.parametrize("restore_id", ["", "x" * 1000], ids=["empty", "long"])
async def test_a_restore_needs_a_valid_id(cluster, restore_id):
    await invalid(cluster, "/v1/queues/jobs/restores", "id", id=restore_id)
