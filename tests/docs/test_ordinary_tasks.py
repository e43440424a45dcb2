"""The short recipes of the guides do what their text says. `test_guide.py` checks only what they print."""

import asyncio
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftq import Client, NotFound, Rejected, Worker, current_delivery
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs.blocks import ROOT
from tests.docs.programs import programs_of
from tests.support.waiting import until
from tests.worker.helpers import at_work

pytestmark = pytest.mark.extended

QUEUE = "raftq.tasks"
WORKER = "from raftq import Worker\nworker = Worker()\n"


def example(page: str, heading: str) -> str:
    [text] = [each.text for each in programs_of(f"docs/writing-jobs/{page}") if each.heading == heading]
    return text


def load(source: str) -> dict[str, Any]:
    names: dict[str, Any] = {"__name__": "tasks"}
    exec(compile(WORKER + source, "<example>", "exec", dont_inherit=True), names)  # noqa: S102 - the manual's code
    return names


def work(worker: Worker) -> None:
    asyncio.run(worker.run(until_empty=True))


@pytest.fixture
def client(raftq_server: Server) -> Iterator[Client]:
    with Client() as client:
        yield client


def test_a_new_schedule_runs_once_at_the_first_start_of_several_workers(
    client: Client, capsys: pytest.CaptureFixture[str]
) -> None:
    source = example("schedules.md", "Prevent overlapping runs")
    source += example("schedules.md", "Run at once, and then periodically")
    source = source.replace("interval_seconds=300", "interval_seconds=86_400").replace("...", 'print("syncing")')

    async def start_together() -> None:
        await asyncio.gather(*(load(source)["worker"].run(signals=False, until_empty=True) for _ in range(3)))

    asyncio.run(start_together())
    assert capsys.readouterr().out == "syncing\n"
    work(load(source.replace('"first"', '"after the dedup window"'))["worker"])
    assert capsys.readouterr().out == ""


def test_the_old_id_of_a_job_that_was_moved_to_the_front_leads_to_its_result(client: Client) -> None:
    tasks = load("@worker.task(result_seconds=3600)\ndef echo(text: str) -> str: return text")
    work(tasks["worker"])
    job = tasks["echo"].enqueue("ada")
    client.edit_message(QUEUE, job.id, priority=9)
    assert [copy.id == job.id for copy in client.find(QUEUE)] == [False]
    work(tasks["worker"])
    assert job.result(wait_seconds=60) == "ada"


def test_a_job_is_retried_beyond_the_default_until_it_expires(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    source = example("retries.md", "Retry for a time").replace("retries=", "backoff_seconds=delay, retries=")
    source = source.replace("...", "attempts.append(url); raise ConnectionError")
    # The 30th retry is due after the job's expiry, which the test cannot wait for.
    tasks = load(f"attempts = []\ndelay = lambda attempt, error: 0 if attempt < 30 else 3600\n{source}")

    async def work_until_the_long_delay() -> None:
        working = asyncio.create_task(tasks["worker"].run())
        await asyncio.to_thread(wait_until, lambda: len(tasks["attempts"]) == 30, 120, "30 attempts")
        tasks["worker"].stop()
        await working

    tasks["notify"].enqueue("hook")
    asyncio.run(work_until_the_long_delay())
    assert [job.state for job in client.find(QUEUE)] == ["delayed"]

    client.queue(QUEUE).purge()
    tasks["notify"].using(expires_seconds=1).enqueue("hook")
    hurried = load(f"attempts = []\ndelay = 0.1\n{source}")
    work(hurried["worker"])
    [dead] = client.find(f"{QUEUE}.dead")
    assert dead.dead_letter.reason.startswith("retention")
    assert [record.message for record in caplog.records if record.levelname == "ERROR"] == []


def test_a_job_that_retries_forever_outlasts_the_default_limits(client: Client) -> None:
    source = example("retries.md", "Retry forever").replace("retries=", "backoff_seconds=0, retries=")
    source = source.replace("...", "attempts.append(year); assert len(attempts) == 30")
    tasks = load(f"attempts = []\n{source}")

    tasks["file_report"].enqueue(2026)
    work(tasks["worker"])
    assert len(tasks["attempts"]) == 30
    assert client.stats("tax-reports")["totals"]["acked"] == 1


def test_only_a_dead_job_keeps_its_progress(client: Client) -> None:
    worker = Worker()

    @worker.task(result_seconds=3600)
    def scan(fails: bool) -> None:
        current_delivery().report({"page": 1})
        if fails:
            raise Rejected("torn")

    work(worker)
    jobs = [scan.enqueue(False), scan.enqueue(True)]
    work(worker)
    assert [job.status().progress for job in jobs] == [None, {"page": 1}]


def test_the_first_list_of_a_bulk_handler_is_short_if_its_bodies_are_large(client: Client) -> None:
    worker = Worker()
    lengths = []

    @worker.bulk_handler("pages", size=20)
    def store(pages: list[str]) -> None:
        lengths.append(len(pages))

    store.enqueue_many([str(number) * 10_000 for number in range(10)])
    work(worker)
    assert lengths[0] < sum(lengths) == 10


def test_a_worker_is_seen_alive_and_pauses_and_resumes_by_its_capacity(client: Client, tmp_path: Path) -> None:
    queue = "pings"  # the node remembers the workers of the other tests' queue
    page = (ROOT / "docs/writing-jobs/workers.md").read_text(encoding="utf-8")
    [check] = re.findall(r"`(any\(consumer\.live .*?)`", page)

    def is_alive() -> bool:
        return eval(check.replace(QUEUE, queue), {"client": client})  # noqa: S307 - the manual's code

    def run_job() -> None:
        client.queue(queue).enqueue({}, attributes={"kind": "crawler.ping"})
        wait_until(lambda: not list(client.find(queue)), 120, "the job")

    with pytest.raises(NotFound):
        is_alive()
    client.queue(queue).define()
    assert not is_alive()

    capacity = example("workers.md", "Change a worker's capacity while it runs")
    (tmp_path / "crawler.py").write_text(f"{WORKER}@worker.task(queue={queue!r})\ndef ping() -> None: ...\n{capacity}")
    with subprocess.Popen([sys.executable, "-m", "raftq", "worker", "crawler"], cwd=tmp_path) as process:
        try:
            run_job()
            assert is_alive()

            (tmp_path / "maintenance").touch()
            wait_until(lambda: not is_alive(), 180, "the pause")
            assert process.poll() is None

            (tmp_path / "maintenance").unlink()
            run_job()
            assert is_alive()

            process.terminate()
            process.wait(120)
        finally:
            process.kill()


def blocks(page: str, heading: str) -> list[str]:
    return [each.text for each in programs_of(f"docs/writing-jobs/{page}") if each.heading == heading]


@pytest.mark.usefixtures("client")
async def test_results_are_handled_as_they_finish_and_a_failure_ends_no_other(capsys, monkeypatch) -> None:
    worker, printed = Worker(), []

    @worker.task(result_seconds=60)
    async def export(customer: str) -> str:
        if customer == "bad":
            raise Rejected("no such customer")
        if customer == "slow":
            await until(lambda: len(printed) == 2)
        return customer

    monkeypatch.setitem(sys.modules, "tasks", SimpleNamespace(export=export))
    names = load(example("results.md", "Handle results as they finish").rpartition("asyncio.run")[0])
    names["print"] = printed.append
    await worker.run(signals=False, until_empty=True)
    async with at_work(worker):
        await names["export_all"](["slow", "bad", "quick"])
    assert "bad has failed" in printed[:2]
    assert printed[2] == "3 of 3 are done"


def test_a_sealed_argument_is_hidden_and_the_others_are_not(client: Client, monkeypatch) -> None:
    monkeypatch.setenv("JOBS_KEY", "A" * 43 + "=")
    names = load(blocks("encryption.md", "Hide one argument")[0])
    names["connect"].enqueue("ada", names["fernet"].encrypt(b"hunter2").decode())
    [job] = client.find("mailboxes")
    assert job.body["user"] == "ada"
    assert "hunter2" not in repr(job)


@pytest.mark.usefixtures("client")
def test_a_throttled_worker_pauses_after_each_job_even_if_it_fails() -> None:
    names = load(example("queues.md", "Throttle each worker"))
    starts = []

    def fetch(*_: object) -> None:
        starts.append(time.monotonic())
        if len(starts) == 2:
            raise Rejected("not found")

    names["print"] = fetch
    names["scrape"].enqueue_many(names["scrape"].message(url) for url in "abcd")
    work(names["worker"])
    assert [later - earlier >= 0.25 for earlier, later in pairwise(starts)] == [True] * 3


def test_a_held_task_uses_no_retry_and_runs_once_after_its_release(client: Client, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    switch = Path("held", "tasks.risky")
    switch.parent.mkdir()
    switch.touch()
    imports = "from collections.abc import Awaitable, Callable\nfrom raftq import Delivery\n"
    worker = load(imports + example("middleware.md", "Hold back one task").replace("=60", "=0.01"))["worker"]
    runs = []

    @worker.task(name="tasks.risky", retries=0)
    def risky() -> None:
        runs.append("risky")

    @worker.task
    def other() -> None:
        wait_until(lambda: any(job.deliveries > 3 for job in client.find(QUEUE)), 120, "several releases")
        runs.append("other")
        switch.unlink()

    risky.enqueue()
    other.enqueue()
    work(worker)
    assert runs == ["other", "risky"]


def test_a_snoozed_job_uses_no_retry(client: Client, capsys) -> None:
    names = load(example("retries.md", "Snooze a job").replace("=600", "=0.01").replace("task\n", "task(retries=0)\n"))
    hours = iter([5, 6, 7, 8])
    names["datetime"] = SimpleNamespace(now=lambda: SimpleNamespace(hour=next(hours)))
    names["call"].enqueue("ada")
    work(names["worker"])
    assert (capsys.readouterr().out, client.stats(QUEUE)["totals"]["acked"]) == ("calling ada\n", 1)


def test_no_two_processes_have_one_number_and_a_replacement_gets_the_free_one(client: Client, tmp_path) -> None:
    jobs = """
import os, time
from pathlib import Path

@worker.task(queue="numbered", process=True, retries=0, prefetch=0)
def meet(round: int) -> None:
    Path(f"met-{round}-{process_number.value}").touch(exist_ok=False)
    while len(list(Path().glob(f"met-{round}-*"))) < 2:
        time.sleep(0.01)
    os._exit(1)
"""
    module = blocks("processes.md", "Run jobs in processes")[0] + example("processes.md", "Give each process a number")
    (tmp_path / "photos.py").write_text(module + jobs)
    for number in (1, 1, 2, 2):
        client.queue("numbered").enqueue({"round": number}, attributes={"kind": "photos.meet"})

    command = [sys.executable, "-m", "raftq", "worker", "photos", "--queue", "numbered", "--until-empty"]
    subprocess.run(command, cwd=tmp_path, check=True)
    assert sorted(file.name for file in tmp_path.glob("met-*")) == ["met-1-0", "met-1-1", "met-2-0", "met-2-1"]
