"""Two programs of the guides keep their promises when real workers are killed: the job that repeats itself, and the
action after a final failure."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftq import Client
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.docs.programs import programs_of

pytestmark = pytest.mark.extended

QUEUE = "feeds"
KILL = "os.kill(os.getpid(), 9)"
WORK = 'print("polling", feed)'
TRANSACTION = "delivery.transact([later.message(feed)])"


def section(page: str, heading: str) -> list[str]:
    return [each.text for each in programs_of(f"docs/writing-jobs/{page}") if each.heading == heading]


def replaced(text: str, old: str, new: str) -> str:
    assert old in text
    return text.replace(old, new)


@pytest.fixture
def client(raftq_server: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTHONUNBUFFERED", "1")
    with Client() as client:
        yield client


@contextmanager
def worker(name: str, module: str) -> Iterator[subprocess.Popen[bytes]]:
    Path(f"{name}.py").write_text(f"import os, raftq\n{module}")
    command = [sys.executable, "-B", "-m", "raftq.cli", "worker", name]
    with Path("printed").open("a") as printed, subprocess.Popen(command, stdout=printed) as process:
        try:
            yield process
        finally:
            process.terminate()


def printed() -> list[str]:
    return Path("printed").read_text().splitlines()


def test_a_series_neither_ends_nor_doubles(client: Client) -> None:
    [module] = section("schedules.md", "Repeat a job after its last run")
    module = replaced(module, "interval_seconds=60", "interval_seconds=86_400")  # the test makes the ticks

    def waiting_runs() -> list[str]:
        wait_until(lambda: all(job.state == "delayed" for job in client.peek(QUEUE, state="any").messages), 120, "rest")
        return [job.id for job in client.find(QUEUE)]

    def tick() -> list[str]:
        client.run_schedule("keep-polling")
        return waiting_runs()

    with worker("feeds", module):
        wait_until(lambda: bool(client.schedules()), 120, "the schedule")
        [run] = tick()
        assert tick() == [run]
    assert printed() == ["polling news"]

    for line in WORK, TRANSACTION:
        client.make_ready(QUEUE, [run])
        with worker("feeds", replaced(module, line, f"{line}; {KILL}")) as process:
            assert process.wait() == -signal.SIGKILL

        with worker("feeds", module):
            client.run_schedule("keep-polling")  # after the first crash, the run is still leased
            wait_until(lambda: len(list(client.find(QUEUE))) == 1, 120, "the tick")
            client.end_leases(QUEUE, ids=[run])
            [run] = waiting_runs()
    assert len(printed()) == 4  # only the first crash has repeated its run

    client.make_ready(QUEUE, [run])
    with worker("feeds", replaced(module, WORK, "raise raftq.Rejected('no feed')")):
        assert waiting_runs() == []

    with worker("feeds", module):
        [run] = tick()
        [dead] = client.find(f"{QUEUE}.dead")
        client.redrive_messages(f"{QUEUE}.dead", [dead.id])
        assert waiting_runs() == [run]

        client.cancel_message(QUEUE, run)
        assert len(tick()) == 1
    assert len(printed()) == 7


def test_a_job_that_crashes_at_each_attempt_gets_its_callback_and_reaches_a_handler_of_dead_letters(
    client: Client,
) -> None:
    module, program = section("retries.md", "Act after the final failure")
    module = replaced(module, 'raise ConnectionError("the airline is down")', KILL)
    module = replaced(module, "retries=1", "retries=1, process=True, concurrency=1")
    module += """
@worker.handler("flights.dead", dead_letter_queue="unreported")
def report(arguments: dict, delivery: raftq.SyncDelivery):
    with open("reported", "a") as file:
        print(arguments, delivery.dead_letter.reason, file=file)
"""
    with worker("flights", module):
        subprocess.run([sys.executable, "-c", program], check=True)
        wait_until(lambda: bool(printed()) and Path("reported").exists(), 120, "both actions")

    [line] = printed()
    assert line.startswith("no ticket for order 7 - rejected: JobCrashed")
    assert Path("reported").read_text().startswith("{'order': 7} rejected: JobCrashed")
    assert list(client.find("flights.dead")) == []
