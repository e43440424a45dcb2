"""The Recorder refuses or warns of the same calls as a node, and agrees with it on request ids and namespaces."""

import asyncio
import subprocess
import sys
from collections import Counter
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

from raftq import AsyncClient, Client, Delivery, NewMessage, NextMessage, NotFound, Refused, SyncDelivery, Worker
from raftq.client.lease_guard import guard
from raftq.client.transactions import Enqueue
from raftq.testing import Recorder
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time

pytestmark = pytest.mark.sweep

#: Most of these are refused, and some only in certain states or calls.
ODD_MESSAGES = [
    {"group": ""},
    {"group": "é" * 65},
    {"dedup_id": ""},
    {"replace_key": "k" * 129},
    {"dedup_until": "done"},
    {"wait_for": "paid"},
    {"priority": 10},
    {"attributes": {"big": 1 << 63}},
    {"attributes": {str(number): 1 for number in range(65)}},
    {"body": "x" * 300_000},
    {"body": "x" * 1_100_000},
    {"then": [NextMessage(queue="b", body=1, group="")]},
    {"then": [NextMessage(queue="b", body=1, attributes={"batch": "own"})]},
    {"then": [NextMessage(queue="b", body="x" * 20_000)]},
]
MESSAGES = [{}, {}, {"group": "x"}, {"batch": "import"}, {"wait_for": "paid", "delay_seconds": 1000}]
ODD_SETTINGS = [
    {"max_failures": 0},
    {"max_failure": 1},
    {"dead_letter_queue": "a"},
    {"dead_letter_queue": "no name"},
    {"backoff": {"initial_seconds": 9, "max_seconds": 1}},
    {"group_rate_limit": 5},
    {"partitions": 2},
]
SETTINGS = [{}, {"max_leased_per_group": 1}, {"delay_seconds": 1000}]
SCHEDULES = [{"cron": "0 0 1 1 *"}, {"interval_seconds": 9999}, {"cron": "61 * * * *"}, {"cron": "0 0 30 2 *"}, {}]
VERBS = ["enqueue"] * 5 + ["publish", "transact", "signal", "define"] * 2
VERBS += ["pause", "resume", "schedule", "batch", "close", "work"]
WORK_SECONDS = 3


class Program:
    """Makes random calls in two namespaces. Each call depends only on its seed."""

    def __init__(self, clients: list[AsyncClient], recorder: Recorder | None) -> None:
        self.clients = clients
        self.recorder = recorder
        self.handled = Counter()
        self.ids = {}

    async def set_up(self) -> None:
        for client in self.clients:
            await client.define_topic("news")
            await client.batch("import").create()
            for queue in "ab":
                await client.define_queue(queue, {})
            await client.subscribe("news", "a")

    async def outcome(self, seed: str) -> Any:
        try:
            result = await self.call(Random(seed))
        except Refused, ValueError:
            return "refused"
        if self.recorder and self.recorder.refusals:
            return "refused"
        return result

    async def call(self, rng: Random) -> Any:
        client = rng.choice(self.clients)
        queue = rng.choice("aab")
        is_odd = rng.random() < 0.25
        fields = {"body": rng.randrange(1000)} | rng.choice(ODD_MESSAGES if is_odd else MESSAGES)
        messages = [NewMessage(**fields)] * rng.choice([0, *[1] * 12, 2, 2])
        request = {"request_id": rng.choice(["", *[None, "r", "s"] * 6]), "request_seconds": rng.choice([None, 2])}
        match rng.choice(VERBS):
            case "enqueue":
                return self.numbered(await client.enqueue(queue, messages, **request))
            case "publish":
                return (await client.publish("news", messages, **request)).messages
            case "transact":
                return self.numbered((await client.transact([Enqueue(queue, messages)], **request)).operations[0])
            case "signal":
                name = rng.choice(["paid", "paid", "sent"])
                return await client.signal(queue, name, fields["body"], request_id=request["request_id"])
            case "define":
                settings = rng.choice(ODD_SETTINGS if is_odd else SETTINGS)
                await client.define_queue(queue, settings, if_missing=rng.random() < 0.2)
            case "pause":
                await client.pause(queue, group=rng.choice([None, None, "x", ""]), seconds=rng.choice([None, 0, 999]))
            case "resume":
                await client.resume(queue, group=rng.choice([None, None, "x"]))
            case "schedule":
                await client.define_schedule("daily", {"queue": queue, "message": fields} | rng.choice(SCHEDULES))
            case "batch":
                return (await client.batch("import", dead=rng.choice(["wait", "count"])).create()).parts
            case "close":
                return (await client.batch("import").close()).left
            case "work":
                return await self.work(client)
        return None

    def numbered(self, response: Any) -> list[int]:
        return [self.ids.setdefault(message.id, len(self.ids)) for message in response.messages]

    async def work(self, client: AsyncClient) -> Counter:
        async def handle(delivery: Delivery) -> None:
            self.handled[client.namespace, delivery.queue, str(delivery.body)[:9], delivery.signal] += 1

        worker = Worker(client)
        for queue in "ab":
            worker.handler(queue)(handle)
        if self.recorder:
            await self.recorder.work(worker, seconds=WORK_SECONDS)
        else:
            asyncio.get_running_loop().call_later(WORK_SECONDS, worker.stop)
            await worker.run(signals=False)
        return self.handled.copy()


async def outcomes(calls: list[str], recorder: Recorder | None) -> list[Any]:
    """Return the outcome of each call, and then what the workers have handled."""
    options = {} if recorder else {"transport": MemoryNode()}
    async with (
        AsyncClient(URL, namespace="default", **options) as first,
        AsyncClient(URL, namespace="shop", **options) as second,
    ):
        program = Program([first, second], recorder)
        await program.set_up()
        results = [await program.outcome(call) for call in calls]
        await program.work(first)
        return [*results, await program.work(second)]


async def compare(seed: int) -> None:
    """A call still takes effect after a warning. So each refused call ends a program of its own."""
    calls = [f"{seed} {number}" for number in range(30)]
    real = await outcomes(calls, None)
    accepted = []
    for call, outcome in zip(calls, real, strict=False):
        if outcome == "refused":
            with Recorder() as recorder:
                assert (await outcomes([*accepted, call], recorder))[-2] == "refused", call
        else:
            accepted.append(call)
    with Recorder() as recorder:
        assert await outcomes(accepted, recorder) == [each for each in real if each != "refused"], recorder.refusals


MORE_SEEDS = [pytest.param(seed, marks=pytest.mark.extended) for seed in range(6, 100)]


@pytest.mark.parametrize("seed", [*range(6), *MORE_SEEDS])
def test_generated_calls_end_as_on_a_node(
    seed: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(guard, "_can_start_processes", lambda: False)
    virtual_time.run(compare(seed))
    assert "could not check" not in caplog.text


def test_the_outbox_and_the_transactions_of_handlers_are_checked_too(caplog: pytest.LogCaptureFixture) -> None:
    def forward(delivery: SyncDelivery) -> None:
        delivery.transact([Enqueue("b", [NewMessage(body=2, dedup_id="")])])

    with Recorder() as recorder:
        recorder.record("a", NewMessage(body=1, group=""))
        recorder.messages[0].run(forward)
    assert [message.body for message in recorder.messages] == [1, 2]
    first, second = recorder.refusals
    assert "messages[0].group" in first
    assert "dedup_id" in second
    assert caplog.messages == recorder.refusals


def test_a_second_transaction_and_groups_without_a_limit_cause_warnings() -> None:
    worker = Worker(URL)

    @worker.handler("a", groups=["x"])
    def forward(delivery: SyncDelivery) -> None:
        for body in (1, 2):
            delivery.transact([Enqueue("b", [NewMessage(body=body)])])

    with Recorder() as recorder, Client(URL) as client:
        client.define_queue("a", {})
        client.queue("a").enqueue(0, group="x")
        recorder.work(worker)
    groups, transaction = recorder.refusals
    assert "max_leased_per_group" in groups
    assert "already settled" in transaction


def test_calls_that_a_cluster_may_accept_cause_no_warning() -> None:
    worker = Worker(URL)
    job = worker.handler("jobs")(lambda: None)
    with Recorder() as recorder, Client(URL) as client:
        client.publish("undefined", [NewMessage(body=1)])
        client.transact([Enqueue("other", [NewMessage(body=1, batch="undefined")])])
        client.queue("other").enqueue(1)
        client.pause("other", group="ada")
        client.define_queue("jobs", {"max_messages": 1})
        for _ in range(2):  # a producer that runs again
            with client.batch("import") as batch:
                job.enqueue(batch=batch, dedup_id="part")
            recorder.work(worker)
        job.enqueue()
        recorder.work(worker)
        client.define_queue("jobs", {"max_leased_per_group": 1})
    assert recorder.refusals == []


def test_a_late_part_and_the_removal_of_a_backlogs_group_limit_cause_warnings() -> None:
    with Recorder() as recorder, Client(URL) as client:
        with client.batch("import") as batch:
            pass
        client.queue("jobs").enqueue(1, batch=batch)
        client.define_queue("jobs", {"max_leased_per_group": 1})
        client.define_queue("jobs", {})
    part, limit = recorder.refusals
    assert "has ended" in part
    assert "max_leased_per_group can be removed only" in limit


def test_a_running_job_cannot_give_its_queue_a_group_limit() -> None:
    worker = Worker(URL)
    with Recorder() as recorder, Client(URL) as client:

        @worker.handler("jobs")
        def job() -> None:
            client.define_queue("jobs", {"max_leased_per_group": 1})

        job.enqueue()
        recorder.work(worker)
    [limit] = recorder.refusals
    assert "only while no message is leased" in limit


def test_only_a_client_without_a_namespace_sees_the_jobs_of_another(caplog: pytest.LogCaptureFixture) -> None:
    with Recorder(), Client(URL, namespace="shop") as shop, Client(URL, namespace="office") as office:
        job = shop.queue("jobs").enqueue(1)
        with pytest.raises(NotFound):
            office.message("jobs", job.id)
        with Client(URL) as unnamed:
            assert unnamed.message("jobs", job.id).body == 1
    assert "jobs without a namespace is in shop" in caplog.text


@pytest.mark.parametrize("now", [MagicMock(), -1e8, 1e18], ids=["mock", "1966", "far future"])
def test_calls_are_checked_whatever_time_the_test_has_set(now: Any) -> None:
    with patch("time.time", return_value=now):
        recorder = Recorder()
    with recorder, Client(URL) as client:
        client.queue("jobs").enqueue(1)
        client.queue("jobs").enqueue(2, group="")
    assert len(recorder.messages) == 2
    assert len(recorder.refusals) == 1


def test_a_mock_that_breaks_the_check_does_not_fail_the_call(caplog: pytest.LogCaptureFixture) -> None:
    with Recorder() as recorder, patch("asyncio.sleep", side_effect=AssertionError("must not sleep")):
        recorder.record("jobs", NewMessage(body=list(range(100_000))))
    assert len(recorder.messages) == 1
    assert recorder.refusals == []
    assert "could not check POST /v1/queues/jobs/messages" in caplog.text


USERS_TEST = """
from raftq import Client

def test_passes(raftq_recorder):
    with Client("http://127.0.0.1:1") as client:
        client.define_schedule("daily", {"cron": "@daily", "queue": "jobs", "message": {"body": 1}})
        client.queue("jobs").enqueue(1)
        client.queue("jobs").enqueue(1, group="")
        client.define_queue("jobs", {"group_rate_limit": 1})
"""


@pytest.mark.slow
def test_a_passing_test_shows_its_refusals_without_the_packages_of_a_node(tmp_path: Path) -> None:
    packages = "cramjam cronsim cryptography lmdb prometheus_client pysyncobj structlog uvloop xxhash"
    for package in packages.split():
        (tmp_path / f"{package}.py").write_text(f"raise ModuleNotFoundError(name={package!r})")
    (tmp_path / "test_user.py").write_text(USERS_TEST)
    command = [sys.executable, "-m", "pytest", "-Werror", "--disable-plugin-autoload", "-praftq.testing.fixtures"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "1 passed, 2 warnings" in ended.stdout
    assert "messages[0].group" in ended.stdout


@pytest.mark.parametrize(("missing", "is_ignored"), [("cronsim", True), ("structlog", False)])
def test_only_a_missing_cronsim_counts_as_acceptance(monkeypatch, missing, is_ignored):
    from raftq.node import dry_run

    async def handler(_ctx):
        __import__(missing)

    monkeypatch.setitem(sys.modules, missing, None)
    monkeypatch.setitem(dry_run._HANDLERS, "PUT /imports", handler)
    check = dry_run.DryRun(lambda: 0).check
    if is_ignored:
        assert check("PUT", "/imports", b"", None, 1000).refusal is None
    else:
        with pytest.raises(ImportError):
            check("PUT", "/imports", b"", None, 1000)
