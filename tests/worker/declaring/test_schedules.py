"""`Worker.schedule` defines a schedule when the worker starts, and changes as little as it can."""

import logging
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pytest

from raftq import AsyncClient, Forbidden, NewMessage, NotFound, Schedule, Worker
from raftq.cli.check.scan import check_workers
from raftq.queues import commands
from raftq.testing import Recorder
from raftq.worker.declaring import schedules
from tests.client.fake_nodes import IMPATIENT, FaultyTransport, ScriptedTransport, problem
from tests.worker.memory_worker import drain, with_memory_node

NIGHTLY = {"cron": "30 2 * * *", "time_zone": "Europe/Berlin"}


@pytest.fixture(autouse=True)
def forget_warnings(monkeypatch):
    monkeypatch.setattr(schedules._log, "_warned", set())


def program(client, queue="reports", **fields):
    """Return a worker, whose attribute `bodies` gets the bodies of its jobs. Without fields, it has no schedule."""
    worker = Worker(client)
    worker.bodies = []

    @worker.handler(queue)
    async def report(body: object) -> None:
        worker.bodies.append(body)

    if fields:
        worker.schedule("nightly", **{"body": "sales"} | fields)(report)
    return worker


def definitions(client):
    return [each for each in client._transport.replica.applied if isinstance(each, commands.DefineSchedule)]


@with_memory_node
async def test_a_worker_defines_its_schedule_when_it_starts_and_runs_its_ticks(client):
    worker = program(client, **NIGHTLY, dedup_until="done")
    assert await client.schedules() == []

    await drain(worker)
    await client.run_schedule("nightly")
    await drain(worker)

    state = await client.schedule("nightly")
    assert (state["cron"], state["time_zone"], state["message"]["dedup_until"]) == (*NIGHTLY.values(), "done")
    assert worker.bodies == ["sales"]


@dataclass
class Report:
    day: date
    totals: dict[int, float]


@pytest.mark.sweep
@pytest.mark.parametrize(
    "fields",
    [
        NIGHTLY,
        {"cron": "@daily", "missed": "skip", "repeat": 3, "dedup_until": "done"},
        {"cron": " 0 6 * * MON\u2013SUN "},
        {"interval_seconds": 0.1234},
        NIGHTLY | {"body": None},
        NIGHTLY | {"body": b"\xff"},
        NIGHTLY | {"body": {"b": 1.0, "a": [datetime(2030, 1, 1, tzinfo=UTC), 7]}},
        NIGHTLY | {"body": Report(date(2030, 1, 1), {1: 2.5})},
    ],
    ids=str,
)
@with_memory_node
async def test_a_restart_does_not_write_an_unchanged_schedule(client, fields):
    for _ in range(2):
        await drain(program(client, **fields))
    assert len(definitions(client)) == 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    "change", [{"cron": "0 3 * * *"}, {"time_zone": "UTC"}, {"body": True}, {"missed": "skip"}, {"repeat": 2}], ids=str
)
@with_memory_node
async def test_the_last_start_wins_and_logs_the_change(client, change, caplog):
    caplog.set_level(logging.INFO)
    await drain(program(client, **NIGHTLY, body=1))
    await drain(program(client, **NIGHTLY | {"body": 1} | change))
    assert len(definitions(client)) == 2
    assert f"changed the schedule nightly: {next(iter(change))}" in caplog.messages


@pytest.mark.sweep
@with_memory_node
async def test_a_new_body_keeps_the_time_of_the_next_tick(client):
    await drain(program(client, interval_seconds=3000, body=1))
    before = await client.schedule("nightly")
    await drain(program(client, interval_seconds=3000, body=2))
    after = await client.schedule("nightly")
    assert (after["next_at_ms"], after["message"]["body"]) == (before["next_at_ms"], 2)


@pytest.mark.parametrize("kind", ["route", "definition"])
@with_memory_node
async def test_a_changed_schedule_stays_paused(client, kind):
    paused = kind == "definition"
    await client.define_schedule(
        "nightly", Schedule(cron="@daily", queue="reports", message=NewMessage(body=1), paused=paused)
    )
    if kind == "route":
        await client.pause_schedule("nightly")

    await drain(program(client, **NIGHTLY))

    state = await client.schedule("nightly")
    assert (state["paused"], state["cron"]) == (True, NIGHTLY["cron"])
    assert (await client.resume_schedule("nightly"))["next_at_ms"]


@with_memory_node
async def test_a_schedule_of_raftq_apply_is_left_alone(client, caplog):
    message = NewMessage(body=1, attributes={"raftq_file": "shop"})
    await client.define_schedule("nightly", Schedule(cron="@daily", queue="reports", message=message))
    await drain(program(client, **NIGHTLY))
    assert len(definitions(client)) == 1
    assert "belongs to the `raftq apply` file 'shop'" in caplog.text


@pytest.mark.parametrize("target", ["queue", "topic"])
@with_memory_node
async def test_a_name_whose_schedule_has_another_target_stops_the_worker(client, target):
    await client.define_topic("billing")
    await client.define_schedule("nightly", Schedule(cron="@daily", message=NewMessage(body=1), **{target: "billing"}))
    with pytest.raises(ValueError, match=f"sends to the {target} billing.*raftq schedules delete nightly"):
        await drain(program(client, **NIGHTLY))
    assert len(definitions(client)) == 1


@with_memory_node
async def test_a_worker_defines_only_the_schedules_of_the_queues_that_it_serves(client):
    worker = program(client, **NIGHTLY)
    worker.handler("mails")(lambda: None)
    await worker.run(signals=False, until_empty=True, queues=["mails"])
    with pytest.raises(NotFound):
        await client.schedule("nightly")


@pytest.mark.sweep
@pytest.mark.parametrize("is_bulk", [False, True])
@with_memory_node
async def test_a_schedule_without_its_decorator_keeps_running_and_is_reported_once(client, caplog, is_bulk):
    await drain(program(client, **NIGHTLY))
    worker = program(client)
    if is_bulk:
        worker = Worker(client)

        @worker.bulk_handler("reports", size=5)
        async def report(bodies: list[str]) -> None: ...

    for _ in range(2):
        await client.run_schedule("nightly")
    await drain(worker)

    [warning] = [message for message in caplog.messages if "@worker.schedule" in message]
    assert "Unless a newer release" in warning
    assert warning.endswith("raftq schedules delete nightly")
    assert (await client.stats("reports"))["totals"]["acked"] == 2


@pytest.mark.sweep
@pytest.mark.parametrize("fields", [{}, NIGHTLY], ids=["removed", "declared"])
async def test_raftq_check_warns_of_a_schedule_without_its_decorator(client, fields):
    await drain(program(client, **NIGHTLY))
    [report] = await check_workers({"tasks:worker": program(client, **fields)})
    assert ("raftq schedules delete nightly" in repr(report.findings)) == (not fields)


class Keys:
    """Encodes with the first key, and decodes with any."""

    def __init__(self, *keys):
        self.keys = keys

    def encode(self, data):
        return self.keys[0] + data

    def decode(self, data):
        return next(data.removeprefix(key) for key in self.keys if data.startswith(key))


@pytest.mark.sweep
async def test_each_start_encodes_the_body_with_the_current_key_and_keeps_the_next_tick(node, client):
    await drain(program(client, **NIGHTLY))
    first = await client.schedule("nightly")
    for keys in [(b"old",), (b"new", b"old")]:
        async with AsyncClient(node.url, codec=Keys(*keys), patience=IMPATIENT) as encoding:
            await drain(program(encoding, **NIGHTLY))
    assert (await client.schedule("nightly"))["message"]["body"] != "sales"

    async with AsyncClient(node.url, codec=Keys(b"new"), patience=IMPATIENT) as rotated:
        assert await rotated.schedule("nightly") == first

    await drain(program(client, **NIGHTLY))
    assert await client.schedule("nightly") == first


async def test_a_worker_whose_token_is_refused_says_what_it_needs():
    async with AsyncClient("http://node", transport=ScriptedTransport(lambda _: problem(403, "no"))) as client:
        with pytest.raises(Forbidden, match="`admin` on nightly, and `produce` on reports"):
            await drain(program(client, **NIGHTLY))


async def test_a_worker_waits_for_the_cluster_to_define_its_schedule(node, monkeypatch):
    monkeypatch.setattr(schedules.queue_setup, "PAUSE_SECONDS", 0.001)
    faults = ["refused", None, "lost"]
    transport = FaultyTransport(lambda exchange: faults.pop(0) if faults and "/schedules/" in exchange.url else None)
    patience = type(IMPATIENT)(timeout_seconds=0, attempt_seconds=90)
    async with AsyncClient(node.url, transport=transport, patience=patience) as client:
        await drain(program(client, **NIGHTLY))
        assert (faults, (await client.schedule("nightly"))["cron"]) == ([], NIGHTLY["cron"])


def test_the_recorder_accepts_a_schedule_and_defines_nothing():
    worker = Worker()
    calls = []

    @worker.schedule("nightly", cron="@daily")
    @worker.schedule("hourly", interval_seconds=3600)
    @worker.handler("reports")
    def report() -> None:
        calls.append(None)

    with Recorder() as recorder:
        report.enqueue()
        recorder.work(worker)
    assert len(calls) == 1


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("fields", "text"),
    [
        ({}, "either cron or interval_seconds"),
        ({"cron": "@daily", "interval_seconds": 5}, "either cron or interval_seconds"),
        ({"cron": "61 * * * *"}, "bad minute"),
        ({"cron": "daily"}, "five fields"),
        ({"cron": "@daily", "time_zone": "Berlin"}, "no time zone"),
        ({"cron": "@daily", "time_zone": UTC}, "time_zone"),
        ({"interval_seconds": 5, "time_zone": "UTC"}, "only for cron"),
        ({"interval_seconds": 0}, "interval_seconds"),
        ({"cron": "@daily", "missed": "all"}, "missed"),
        ({"cron": "@daily", "dedup_until": "forever"}, "dedup_until"),
        ({"cron": "@daily", "body": 7}, "str"),
        ({"cron": "@daily"}, "body"),
    ],
)
def test_bad_arguments_are_refused_at_the_declaration(fields, text):
    worker = Worker()

    @worker.handler("reports")
    def report(subject: str) -> None: ...

    with pytest.raises((TypeError, ValueError), match=text):
        worker.schedule("nightly", **fields)(report)


def test_only_a_handler_of_the_same_worker_can_have_a_schedule_and_a_name_is_used_once():
    worker = Worker()
    declare = worker.schedule("nightly", cron="@daily")
    for function in (lambda: None), Worker().handler("reports")(lambda: None):
        with pytest.raises(TypeError, match="no handler"):
            declare(function)

    declare(worker.handler("reports")(lambda: None))
    with pytest.raises(ValueError, match="already declares"):
        declare(worker.handler("mails")(lambda: None))
