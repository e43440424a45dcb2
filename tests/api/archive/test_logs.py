"""The logs and tracebacks of attempts: what a story returns, who may read them, and which space they take."""

import random
from typing import Any

import pytest

from raftq.api.inspection import attempt_logs
from raftq.queues import commands, versions
from raftq.queues.archive.records import LOGS
from raftq.queues.records import SentLog
from raftq.replication.commands import SetVersion
from tests.api.archive.conftest import BUDGET, Cluster
from tests.api.token_helpers import bearer

JOBS = "/v1/queues/jobs"
SECRET = "s3cret"


async def send(cluster: Cluster, message: Any, text: str, queue: str = "jobs", age_seconds: float = 0.0) -> Any:
    log = {"id": message["id"], "delivery": message["deliveries"], "log": text, "age_seconds": age_seconds}
    return await cluster.client("POST", f"/v1/queues/{queue}/logs", {"logs": [log]})


async def fail(cluster: Cluster, traceback: str, queue: str = "jobs", count: int = 1) -> list[Any]:
    messages = await cluster.client.lease(queue, max=count)
    await cluster.settle("nack", messages, queue, delay_seconds=0, traceback=traceback)
    return messages


async def logs_of(cluster: Cluster, message_id: str, node: int = 0, **options: Any) -> tuple[list[Any], str | None]:
    reply = await cluster.members[node].client("GET", f"/v1/messages/{message_id}/story?logs=true", **options)
    assert reply.status == 200, reply
    return [(log["delivery"], log["log"], log["traceback"]) for log in reply.json["logs"]], reply.json["logs_note"]


def wait(cluster: Cluster, seconds: float) -> None:
    cluster.client.replica.clock_ms += int(1000 * seconds)


async def test_a_story_has_the_attempts_in_every_state_and_across_a_redrive(cluster: Cluster) -> None:
    client = await cluster.start()
    await client("PUT", JOBS, {"dead_letter_queue": "dead", "max_failures": 2})
    [first] = await client.enqueue("a")
    assert await logs_of(cluster, first) == ([], None)

    await send(cluster, *await fail(cluster, "at 1"), "one")
    expected = [(1, "one", "at 1")]
    assert await logs_of(cluster, first) == (expected, None)
    await fail(cluster, "at 2")
    expected.append((2, None, "at 2"))
    assert await logs_of(cluster, first) == (expected, None)

    [letter] = (await client("GET", "/v1/queues/dead/messages")).json["messages"]
    assert (await client("POST", "/v1/queues/dead/messages/redrive", {"ids": [letter["id"]]})).status == 200
    [last] = await client.lease()
    await cluster.settle("ack", [last])
    await send(cluster, last, "done")
    for message_id in (first, last["id"]):
        assert await logs_of(cluster, message_id) == ([*expected, (1, "done", None)], None)
    assert "logs" not in (await client("GET", f"/v1/messages/{first}/story")).json


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(4))
async def test_each_job_gets_exactly_its_last_ten_attempts(cluster: Cluster, seed: int) -> None:
    rng = random.Random(seed)
    client = await cluster.start()
    await client("PUT", JOBS, {"partitions": 2} if seed % 2 else {})
    expected: dict[str, list[Any]] = {}
    for number in range(4):
        expected |= {message_id: [] for message_id in await client.enqueue(number)}

    for step in range(25):
        messages = await client.lease(max=rng.randint(1, 4), lease_seconds=7200)
        run_seconds = rng.choice([0, 0.5, 200])
        wait(cluster, run_seconds)
        await cluster.settle("nack", messages, delay_seconds=0, traceback=f"at {step}")
        late_seconds = rng.choice([0, 0.2, 900])
        wait(cluster, late_seconds)
        for message in messages:
            text = rng.choice([None, f"{message['id']} in {step}"])
            if text:
                await send(cluster, message, text, age_seconds=run_seconds + late_seconds)
            expected[message["id"]].append((message["deliveries"], text, f"at {step}"))

    for message_id, attempts in expected.items():
        assert await logs_of(cluster, message_id) == (attempts[-10:], None)


async def test_a_log_whose_request_was_slow_is_found(cluster: Cluster) -> None:
    [first] = await (await cluster.start()).enqueue("a")
    [message] = await fail(cluster, "at 1")
    wait(cluster, 30)
    await send(cluster, message, "late")
    assert await logs_of(cluster, first) == ([(1, "late", "at 1")], None)


@pytest.mark.sweep
async def test_a_search_reads_only_around_the_attempts(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = await cluster.start()
    await client("PUT", JOBS, {"max_failures": 1000})
    _, middle, _ = await client.enqueue("a", "b", "c")
    before, own, after = await client.lease(max=3)
    await cluster.settle("nack", [own], delay_seconds=3600, traceback="own")
    await cluster.settle("release", [before, after])
    for _ in range(30):
        await cluster.flush()
        await fail(cluster, "x" * 1000, count=2)

    scanner, work = cluster.members[0].archive.scanner, []
    run = scanner.run
    monkeypatch.setattr(scanner, "run", lambda query: (run(query), work.append(scanner.work))[0])
    assert await logs_of(cluster, middle) == ([(1, None, "own")], None)
    assert 0 < sum(work) < 5000

    monkeypatch.setattr(attempt_logs, "_PAGES_MAX", 0)
    assert "took too long" in str((await logs_of(cluster, middle))[1])


@pytest.mark.sweep
@pytest.mark.parametrize("mode", ["no-bodies", "off"])
async def test_a_queue_without_archived_bodies_archives_no_log_and_no_traceback(cluster: Cluster, mode: Any) -> None:
    client = await cluster.start()
    for queue in ("jobs", "open"):
        await client("PUT", f"/v1/queues/{queue}", {"dead_letter_queue": "dead", "max_failures": 1})
    cluster.apply(commands.SetArchiveMode("default/jobs", mode))
    [private], [public] = await client.enqueue("a"), await client.enqueue("b", queue="open")
    [message] = await fail(cluster, SECRET)
    await fail(cluster, "at 1", "open")

    assert (await send(cluster, message, SECRET)).status == 409
    assert not any(isinstance(command, commands.KeepLogs) for _, command in cluster.log)
    cluster.apply(commands.KeepLogs("default/jobs", [SentLog((1, 0, 1), 1, 0, SECRET)]))  # the mode has just changed
    await fail(cluster, "in the dead-letter queue", "dead", count=2)
    logs, note = await logs_of(cluster, private)
    assert (logs, "no bodies of jobs" in str(note)) == ([], True)
    assert await logs_of(cluster, public) == ([(1, None, "at 1"), (1, None, "in the dead-letter queue")], None)

    await cluster.settle("ack", await client.lease("dead", max=2), "dead")
    await cluster.flush()
    assert SECRET.encode() not in cluster.members[0].content()


async def test_forget_erases_logs_and_also_those_that_are_still_on_their_way(cluster: Cluster) -> None:
    client = await cluster.start(2)
    [first] = await client.enqueue("a")
    await send(cluster, *await fail(cluster, SECRET), SECRET)
    [second] = await fail(cluster, SECRET)
    await cluster.flush()
    assert all(SECRET.encode() in member.content() for member in cluster.members)

    cluster.apply(commands.ForgetArchive("default/jobs"))
    await send(cluster, second, SECRET, age_seconds=0.2)
    await cluster.flush()
    assert not any(SECRET.encode() in member.content() for member in cluster.members)
    logs, note = await logs_of(cluster, first)
    assert (logs, "may be missing" in str(note)) == ([], True)


async def test_logs_expire_with_the_archive_from_their_arrival(cluster: Cluster) -> None:
    client = await cluster.start()
    [first] = await client.enqueue("a")
    [message] = await client.lease()
    wait(cluster, BUDGET.seconds)
    await cluster.settle("nack", [message], delay_seconds=0)
    await send(cluster, message, SECRET, age_seconds=BUDGET.seconds)
    is_kept = []
    for _ in range(19):
        await cluster.flush()
        is_kept.append(SECRET.encode() in cluster.members[0].content())
        wait(cluster, BUDGET.seconds / 16)
        await client.enqueue("b", queue="other")
    assert (all(is_kept[:16]), is_kept[-1]) == (True, False)
    assert "may be missing" in str((await logs_of(cluster, first))[1])


async def test_reading_needs_admin_and_read_and_sending_needs_consume(cluster: Cluster) -> None:
    client = await cluster.start()
    [first] = await client.enqueue("a")
    [message] = await fail(cluster, SECRET)
    log = {"logs": [{"id": message["id"], "delivery": 1, "log": "one", "age_seconds": 0}]}
    grants = {"reader": ["read:*"], "worker": ["consume:*"], "operator": ["admin:jobs", "read:jobs"]}
    tokens = {name: bearer(client, *each) for name, each in grants.items()}
    client.node.tokens_required = True

    assert (await client("POST", f"{JOBS}/logs", log, headers=tokens["reader"])).status == 403
    assert (await client("POST", f"{JOBS}/logs", log, headers=tokens["worker"])).status == 200
    logs, note = await logs_of(cluster, first, headers=tokens["reader"])
    assert (logs, "admin and read" in str(note)) == ([], True)
    assert await logs_of(cluster, first, headers=tokens["operator"]) == ([(1, "one", SECRET)], None)


async def test_a_worker_of_another_queue_cannot_add_to_a_log(cluster: Cluster) -> None:
    client = await cluster.start()
    [first] = await client.enqueue("a")
    await client.enqueue("b", queue="other")
    await send(cluster, *await fail(cluster, "at 1"), "forged", queue="other")
    assert await logs_of(cluster, first) == ([(1, None, "at 1")], None)


@pytest.mark.parametrize(
    "change", [{"id": "x"}, {"id": f"{1 << 63}-0-1"}, {"delivery": 0}, {"log": "é" * 40_000}, {"age_seconds": -1}]
)
async def test_a_bad_log_is_refused(cluster: Cluster, change: dict[str, Any]) -> None:
    client = await cluster.start()
    [first] = await client.enqueue("a")
    log = {"id": first, "delivery": 1, "log": "one", "age_seconds": 0} | change
    assert (await client("POST", f"{JOBS}/logs", {"logs": [log]})).status == 422


@pytest.mark.sweep
async def test_retries_stay_within_their_budget_and_evict_no_finished_job(cluster: Cluster) -> None:
    client = await cluster.start(budget=BUDGET._replace(finished_bytes=16 * 4096, log_bytes=16 * 4096))
    await cluster.run_jobs("finished")
    await client("PATCH", JOBS, {"max_failures": 1000})
    [early] = await client.enqueue("early")
    await cluster.settle("nack", await client.lease(), delay_seconds=3600, traceback="early")
    wait(cluster, 5)
    await client.enqueue("failing")
    for _ in range(100):
        await fail(cluster, "x" * 1000)
        await cluster.flush()

    assert 8 * 4096 < cluster.members[0].archive.size(LOGS) <= 16 * 4096
    assert await cluster.bodies() == ["finished"]
    logs, note = await logs_of(cluster, early)
    assert (logs, "may be missing" in str(note)) == ([], True)


async def test_a_full_disk_loses_logs_first(cluster: Cluster) -> None:
    client = await cluster.start()
    member = cluster.members[0]
    await cluster.run_jobs("finished")
    [first] = await client.enqueue("a")
    await cluster.flush()
    member.free_bytes = BUDGET.free_bytes_min + 500
    await fail(cluster, "x" * 1000)

    assert "may be missing" in str((await logs_of(cluster, first))[1])
    assert await cluster.bodies() == ["finished"]
    assert (member.archive.gap_count(), member.archive.lost_entries) == (0, 0)


async def test_a_slow_disk_loses_logs_first(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = await cluster.start()
    monkeypatch.setattr(cluster.members[0].archive, "is_lagging", lambda: True)
    await cluster.run_jobs("finished")
    [first] = await client.enqueue("a")
    await fail(cluster, "at 1")
    logs, note = await logs_of(cluster, first)
    assert (logs, "may be missing" in str(note), await cluster.bodies()) == ([], True, ["finished"])


async def test_a_node_with_a_gap_reads_the_logs_of_another_node(cluster: Cluster) -> None:
    client = await cluster.start(2)
    [first] = await client.enqueue("a")
    cluster.members[1].is_down = True
    await send(cluster, *await fail(cluster, "at 1"), "one")
    await cluster.members[1].restart(cluster.members[0].copy_of_tables())
    await client.enqueue("b")
    assert await logs_of(cluster, first, node=1) == ([(1, "one", "at 1")], None)


async def test_a_budget_of_zero_turns_logs_off_and_removes_their_files(cluster: Cluster) -> None:
    client = await cluster.start()
    member = cluster.members[0]
    [first] = await client.enqueue("a")
    await fail(cluster, SECRET)
    member.budget = BUDGET._replace(log_bytes=0)
    await member.restart()

    assert (await send(cluster, *await fail(cluster, SECRET), SECRET)).status == 409
    await cluster.flush()
    assert (member.files("logs"), member.archive.lost_entries) == ([], 0)
    assert "archive_log_bytes" in str((await logs_of(cluster, first))[1])


async def test_the_logs_of_attempts_before_the_upgrade_are_reported_as_missing(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.api.archive.conftest.VERSION_MAX", versions.JOB_LOGS - 1)
    client = await cluster.start()
    [first] = await client.enqueue("a")
    await fail(cluster, "at 1")
    await cluster.flush()
    assert cluster.members[0].files("logs") == []

    await fail(cluster, "at 2")
    cluster.apply(SetVersion(versions.VERSION_MAX))
    await fail(cluster, "at 3")
    logs, note = await logs_of(cluster, first)
    assert (logs, "may be missing" in str(note)) == ([(3, None, "at 3")], True)
