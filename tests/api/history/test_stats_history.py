"""The statistics of the last day, for one queue and for all queues, and how they survive a restart of the node."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest
import structlog

from raftq.api.history import stats_history
from raftq.api.history.time_series import FIELDS
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.fake_node import LocalReplica
from tests.api.token_helpers import ALL, bearer, guarded, header, made

QUEUE = "/v1/queues/jobs/history"


async def read(client: Client, path: str = QUEUE) -> Any:
    reply = await client("GET", path)
    assert reply.status == 200, reply
    return reply.json


async def note(client: Client) -> None:
    """Take all samples, as the node does at the start of each minute."""
    client.replica.later(-client.replica.clock_ms / 1000 % 60)
    client.node.api.shared.history.sample_cluster()
    await client.node.api.shared.history.sample_queues()


async def test_a_queue_has_a_history_of_its_last_hour(client: Client) -> None:
    await client.enqueue("a", "b", "c")
    await note(client)
    client.replica.later(60)
    receipts = [one["receipt"] for one in await client.lease(max=2)]
    await client("POST", "/v1/queues/jobs/ack", {"receipts": receipts[:1]})
    await note(client)
    client.replica.later(60)
    for path in (QUEUE, "/v1/history"):
        found = await read(client, path)
        assert found.keys() == {"until_ms", "rejected", *FIELDS}
        assert {len(found[name]) for name in FIELDS} == {60}
        assert found["ready"][-3:] == [3, 1, 1]
        assert found["acked"][-3:] == [0, 1, 0]
        assert found["ready"][0] is None, "the node did not run then"


async def test_rejections_have_their_own_history_which_survives_a_restart(serve: Serve, tmp_path: Path) -> None:
    client = await serve(folder=tmp_path)
    await client.enqueue(*range(9))
    for count in (0, 2, 0, 3):
        for message in await client.lease(max=count) if count else []:
            await client("POST", "/v1/queues/jobs/reject", {"receipts": [message["receipt"]]})
        await note(client)
        client.replica.later(60)
    await client.node.api.stop()
    after = await serve(folder=tmp_path, tables_of=client)
    await note(after)
    for path in (QUEUE, "/v1/history"):
        found = await read(after, path)
        assert (found["rejected"][-6:], found["failed"][-4:]) == ([None, 0, 2, 0, 3, 0], [0] * 4)


async def test_a_minute_counts_all_also_when_cluster_time_runs_at_half_speed(client: Client) -> None:
    of = client.node.api.shared.history
    client.replica.later(60)
    for _ in range(2):
        await client.enqueue("a")
        of.start()
        assert of._sample_task is not None
        await of._sample_task
        client.replica.later(1)
    client.replica.later(60)
    await of.sample_queues()
    assert (await read(client))["enqueued"][-2:] == [1, 1]


async def test_a_queue_that_did_not_change_keeps_its_numbers(client: Client) -> None:
    await client.enqueue("a", "b")
    of = client.node.api.shared.history
    await note(client)
    of._series.pop("default/jobs")
    client.replica.later(60)
    found = await read(client)
    assert (found["ready"][-2:], found["enqueued"][-2:]) == ([2, 2], [0, 0])


async def test_a_queue_that_changed_hours_ago_keeps_its_numbers(client: Client) -> None:
    await client.enqueue("a", "b")
    await note(client)
    client.replica.later(3 * 3600)
    assert (await read(client))["ready"] == [2] * 60


async def test_a_new_queue_has_no_history_from_before_its_time(client: Client) -> None:
    await client.enqueue("a", queue="old")
    await note(client)
    client.replica.later(600)
    await client.enqueue("a")
    assert (await read(client))["ready"] == [None] * 60, "its first minute has not ended"
    client.replica.later(60)
    await note(client)
    found = await read(client)
    assert (found["ready"], found["enqueued"]) == ([None] * 59 + [1], [None] * 59 + [1])


async def test_a_queue_that_was_created_again_has_no_history_of_the_one_before(client: Client) -> None:
    await client.enqueue("a", "b", "c")
    await note(client)
    client.replica.later(60)
    await client("DELETE", "/v1/queues/jobs")
    await client.enqueue("a")
    assert (await read(client))["ready"] == [None] * 60
    await note(client)
    found = await read(client)
    assert (found["ready"][-2:], found["enqueued"][-2:]) == ([None, 1], [None, 1])


@pytest.mark.sweep
async def test_a_range_has_steps_that_suit_it(client: Client) -> None:
    await client.enqueue("a")
    for _ in range(4 * 60):
        await client.enqueue("a")
        await note(client)
        client.replica.later(60)
    for path, hour, day in ((QUEUE, 60, 900), ("/v1/history", 5, 300)):
        found = await read(client, f"{path}?range=1h")
        assert (found["step_seconds"], len(found["ready"])) == (hour, 3600 // hour)
        assert sum(found["enqueued"]) == 59, "the last minute has no row yet"
        found = await read(client, f"{path}?range=24h")
        assert (found["step_seconds"], len(found["ready"])) == (day, 86400 // day)
        assert sum(filter(None, found["enqueued"])) in range(220, 240)
        assert found["enqueued"][-2] == day // 60
    for wrong in ("2d", "30", "x"):
        reply = await client("GET", f"{QUEUE}?range={wrong}")
        assert (reply.status, reply.json["field"]) == (422, "query.range")


async def test_the_sums_have_a_value_for_each_5_seconds(client: Client) -> None:
    of = client.node.api.shared.history
    for _ in range(4):
        await client.enqueue("a")
        of.start()
        client.replica.later(5)
    found = await read(client, "/v1/history?range=1m")
    assert (found["ready"][-5:], found["enqueued"][-4:]) == ([1, 2, 3, 4, 4], [1, 1, 1, 0])


async def test_all_queues_together_keep_their_history_however_many_change(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stats_history, "_QUEUES_MAX", 5)
    for _ in range(3):
        for queue in range(8):
            await client.enqueue("a", queue=f"q{queue}")
        await note(client)
        client.replica.later(60)
    found = await read(client, "/v1/history")
    assert (found["ready"][-4:], found["enqueued"][-3:]) == ([8, 16, 24, 24], [8, 8, 0])


@pytest.mark.slow
async def test_the_history_of_many_queues_takes_bounded_memory(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stats_history, "_QUEUES_MAX", 5)
    of = client.node.api.shared.history
    for number in range(10):
        await client.enqueue("a", queue=f"q{number}")
    longest = 0
    for _ in range(26 * 60):
        client.replica.later(60)
        await client.enqueue("a", queue="q1")
        await note(client)
        longest = max(longest, of._series["default/q1"].row_count)
    assert len(of._series) == 5
    assert longest <= 90
    assert len(of._series["default/q1"]._decode_old()) <= 96


@pytest.mark.sweep
@pytest.mark.parametrize("end", ["stopped", "killed"])
async def test_the_history_survives_the_restart_of_a_node(serve: Serve, tmp_path: Path, end: str) -> None:
    before = await serve(folder=tmp_path)
    for _ in range(3):
        await before.enqueue("a", "b")
        await note(before)
        before.replica.later(60)
    if end == "killed":
        await before.node.api.shared.history.save()
    else:
        await before.node.api.stop()
    after = await serve(folder=tmp_path, tables_of=before)
    await note(after)
    for path in (QUEUE, "/v1/history"):
        found = await read(after, path)
        assert (found["ready"][-4:], found["enqueued"][-3:]) == ([2, 4, 6, 6], [2, 2, 0])


async def test_messages_from_while_a_node_was_away_are_spread_over_that_time(serve: Serve, tmp_path: Path) -> None:
    before = await serve(folder=tmp_path)
    await before.enqueue("a")
    await note(before)
    await before.node.api.stop()
    other = await serve(tables_of=before)
    await other.enqueue(*range(10))
    other.replica.later(300)
    after = await serve(folder=tmp_path, tables_of=other)
    await note(after)
    for path in (QUEUE, "/v1/history"):
        found = await read(after, path)
        assert found["ready"][-6:] == [1, None, None, None, None, 11]
        assert found["enqueued"][-5:] == [2] * 5


async def test_a_short_absence_is_exact_to_5_seconds(serve: Serve, tmp_path: Path) -> None:
    before = await serve(folder=tmp_path)
    await before.enqueue("a")
    await note(before)
    await before.node.api.stop()
    other = await serve(tables_of=before)
    await other.enqueue("b", "c", "d")
    other.replica.later(15)
    after = await serve(folder=tmp_path, tables_of=other)
    found = await read(after, "/v1/history?range=1m")
    assert (found["ready"][-4:], found["enqueued"][-3:]) == ([1, None, None, 4], [1, 1, 1])
    assert (await read(after))["ready"][-1] is not None, "the node did not miss the beginning of a minute"


async def test_a_node_notes_nothing_before_it_has_caught_up(
    serve: Serve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = await serve(folder=tmp_path)
    await before.enqueue("a", "b")
    await note(before)
    await before.node.api.stop()
    status = before.replica.status()
    late = msgspec.structs.replace(status, applied_index=status.commit_index - 1)
    monkeypatch.setattr(LocalReplica, "status", lambda replica: late)
    after = await serve(folder=tmp_path)  # the restarted node has empty tables
    after.replica.clock_ms = before.replica.clock_ms
    assert (await read(after, "/v1/history"))["ready"][-1] == 2
    monkeypatch.setattr(LocalReplica, "status", lambda replica: status)
    after.replica.take_over(before.replica)
    after.node.api.shared.history.start()
    assert (await read(after, "/v1/history"))["ready"][-1] == 2


async def test_a_queue_created_again_while_a_node_was_away_has_a_new_history(serve: Serve, tmp_path: Path) -> None:
    before = await serve(folder=tmp_path)
    await before.enqueue("a", "b")
    await note(before)
    await before.node.api.stop()
    other = await serve(tables_of=before)
    await other("DELETE", "/v1/queues/jobs")
    await other.enqueue("c")
    other.replica.later(60)
    after = await serve(folder=tmp_path, tables_of=other)
    await note(after)
    assert (await read(after))["ready"] == [None] * 59 + [1]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "change",
    [
        lambda data: data[:-100],
        lambda data: data[:200] + b"x" + data[201:],
        lambda data: bytes(len(data)),
        lambda data: data.replace(b"history 1", b"history 0"),
        lambda data: b"",
    ],
    ids=["short", "damaged", "zeros", "old", "empty"],
)
async def test_a_damaged_or_old_file_is_logged_and_ignored(
    serve: Serve, tmp_path: Path, change: Callable[[bytes], bytes]
) -> None:
    before = await serve(folder=tmp_path)
    await before.enqueue("a")
    await before.node.api.stop()
    file = tmp_path / "history.msgpack"
    file.write_bytes(change(file.read_bytes()))
    with structlog.testing.capture_logs() as logs:
        after = await serve(folder=tmp_path, tables_of=before)
    assert [(line["log_level"], line["file"]) for line in logs] == [("warning", str(file))]
    await note(after)
    assert (await read(after))["ready"][-2:] == [None, 1]


async def test_a_full_disk_is_logged_once_and_stops_nothing(serve: Serve, tmp_path: Path) -> None:
    client = await serve(folder=tmp_path)
    of = client.node.api.shared.history
    (tmp_path / "history.msgpack.part").mkdir()
    with structlog.testing.capture_logs() as logs:
        for _ in range(2):
            await client.enqueue("a")
            await note(client)
            await of.save()
            client.replica.later(60)
    assert [line["log_level"] for line in logs] == ["warning"]
    assert (await read(client))["ready"][-3:] == [1, 2, 2]


async def test_marks_name_new_leaders_restarts_and_pauses(serve: Serve, tmp_path: Path) -> None:
    client = await serve(folder=tmp_path)
    replica = client.replica
    other = PeerStatus("n2", "", "x:2", "follower", True, True, 0, 0, "0", starts=4)
    replica.members.append(other)
    await client.enqueue("a")
    client.node.lead()
    await note(client)
    replica.later(60)
    await client("POST", "/v1/queues/jobs/pause")
    replica.later(60)
    await client("POST", "/v1/queues/jobs/resume")
    replica.later(60)
    other.starts = 5
    await note(client)
    replica.later(60)
    client.node.api.on_role("follower", "n2", 6)
    client.node.api.on_role("follower", None, 7)
    client.node.api.on_role("follower", "n2", 7)
    of_all = [
        {"kind": "restart", "node": "n2", "before": None, "by": None},
        {"kind": "leader", "node": "n2", "before": "n1", "by": None},
    ]
    pauses = [{"kind": kind, "node": None, "before": None, "by": "127.0.0.1"} for kind in ("pause", "resume")]
    for path, expected in ((QUEUE, pauses + of_all), ("/v1/history", of_all)):
        marks = (await read(client, f"{path}?range=1h"))["marks"]
        minutes = [(replica.clock_ms - mark.pop("at_ms")) // 60_000 for mark in marks]
        assert (marks, minutes) == (expected, [3, 2, 1, 0][-len(expected) :])
    await client.node.api.stop()
    replica.later(3600)
    after = await serve(folder=tmp_path, tables_of=client)
    assert (await read(after, "/v1/history?range=1h"))["marks"] == []
    assert len((await read(after, "/v1/history?range=2h"))["marks"]) == 2


async def test_an_admin_token_reads_the_history_of_all_queues(serve: Serve) -> None:
    client = await guarded(serve)
    assert (await client("GET", "/v1/history", headers=bearer(client, *ALL, namespace="*"))).status == 200
    assert (await client("GET", "/v1/history", headers=header(made(client, "read:*")))).status == 403
