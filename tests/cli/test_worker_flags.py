"""Each option of `Worker` has a flag that also works with `--reload`. A new option fails here until it is listed."""

import inspect
import json
import signal
from unittest.mock import MagicMock

import pytest
from click.testing import CliRunner

from raftq import Worker
from raftq.cli.local import dev
from raftq.cli.workers import worker
from raftq.cli.workers.reloader import Reloader

#: Option -> its flag, and a value that is not the default.
FLAGS = {
    "concurrency": ("--concurrency", 7),
    "total_concurrency": ("--total-concurrency", 9),
    "processes": ("--processes", 3),
    "max_jobs_per_process": ("--max-jobs-per-process", 11),
    "max_process_memory_bytes": ("--max-process-memory", 2**30),
    "grace_seconds": ("--grace", 1000),
    "cleanup_seconds": ("--cleanup", 2000),
    "health_port": ("--health-port", 8099),
    "health_host": ("--health-host", "127.0.0.2"),
    "name": ("--name", "mailer"),
    "app_version": ("--app-version", "v7"),
}
#: A reason -> the options that have no flag for it.
WITHOUT_FLAG = {
    "RAFTQ_URL sets it": {"urls"},
    "it is a Python object": {"patience", "codec"},
    "producers, which get no flags, must agree on it": {"task_queue"},
    "it matters to producers, which get no flags": {"outbox"},
    "tasks and handlers copy it when they are declared, before the flags apply": {
        "retries",
        "backoff_seconds",
        "retry_on",
        "timeout_seconds",
        "dead_letter_queue",
        "circuit_breaker_seconds",
        "keep_log",
    },
}
#: The durations that have a flag, but do not delay a worker's exit.
NOT_AT_EXIT = set()

ALL_FLAGS = [f"{flag}={value}" for flag, value in FLAGS.values()]
PROGRAM = """
import json
import raftq

class Worker(raftq.Worker):
    async def run(self, **_):
        print(json.dumps({name.removeprefix("_"): value for name, value in vars(self).items()}, default=repr))

worker = Worker()
"""


def test_each_option_has_a_flag_or_a_reason():
    listed = [*FLAGS, *(option for options in WITHOUT_FLAG.values() for option in options)]

    assert sorted(listed) == sorted(inspect.signature(Worker).parameters)


@pytest.mark.slow
async def test_each_flag_reaches_a_reloading_worker(raftq):
    (raftq.folder / "tasks.py").write_text(PROGRAM)

    process = await raftq.start("worker", "tasks", "--reload", *ALL_FLAGS)
    try:
        options = json.loads(await process.stdout.readline())
    finally:
        process.send_signal(signal.SIGINT)
        await process.communicate()

    assert {name: options[name] for name in FLAGS} == {name: value for name, (_, value) in FLAGS.items()}


@pytest.mark.parametrize(("command", "flags"), [(worker.worker, ["--reload"]), (dev.dev, [])], ids=["worker", "dev"])
def test_the_reloader_waits_for_each_duration_before_it_kills_a_worker(command, flags, monkeypatch):
    waits = []

    def note_wait(_reloader, seconds):
        waits.append(seconds)
        raise SystemExit

    monkeypatch.setattr(Reloader, "__init__", note_wait)
    monkeypatch.setattr(dev, "dev_cluster", MagicMock())
    monkeypatch.setattr(dev, "interrupt_on_signals", MagicMock())
    for module in (worker, dev):
        monkeypatch.setattr(module, "setup_logging", MagicMock())
        monkeypatch.setattr(module, "adjust_logging", MagicMock())

    CliRunner().invoke(command, ["tasks", *flags, *ALL_FLAGS], catch_exceptions=False)

    durations = [value for name, (_, value) in FLAGS.items() if name.endswith("_seconds") and name not in NOT_AT_EXIT]
    assert waits == [sum(durations)]
