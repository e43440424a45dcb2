"""`raftq worker` with tasks in several modules."""

import importlib
import logging
import sys
from weakref import WeakValueDictionary

import pytest

from raftq import Worker
from raftq.cli.workers.loading import load_worker
from raftq.node.exit_codes import Fatal
from tests.client.fake_nodes import client_of

OWN_WORKER = "from raftq import Worker\nworker = Worker({})\n"
SHARED_WORKER = "from jobs import worker\n"


def task(name, options=""):
    return f"@worker.task({options})\ndef {name}() -> None:\n    print('ran {name}')\n"


@pytest.fixture
def write(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr("raftq.worker.worker._workers", WeakValueDictionary())
    names = []

    def write(**modules):
        names.extend(modules)
        for name, text in modules.items():
            (tmp_path / f"{name}.py").write_text(text)
        importlib.invalidate_caches()

    yield write
    for name in names:
        sys.modules.pop(name, None)


@pytest.mark.parametrize("web", ["from mails import send", "import mails, photos", "worker = 1\nimport mails"])
def test_a_module_that_imports_the_tasks_of_one_worker_is_accepted(write, web):
    write(jobs=OWN_WORKER.format(""), mails=SHARED_WORKER + task("send"), photos=SHARED_WORKER + task("crop"), web=web)
    assert load_worker("web") is sys.modules["jobs"].worker


def test_a_module_that_imports_the_tasks_of_two_workers_is_refused_and_names_them(write):
    own = OWN_WORKER.format("")
    write(mails=own + task("send"), photos=own + task("crop"), web="from mails import send\nimport photos")
    with pytest.raises(Fatal, match=r"several workers, such as mails\.send and photos\.crop"):
        load_worker("web")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("photos", "queues", "levels"),
    [
        (OWN_WORKER.format("") + task("crop"), [], ["WARNING"]),
        (OWN_WORKER.format("") + task("crop", "queue='photos'"), [], ["INFO"]),
        (OWN_WORKER.format("") + task("crop", "queue='photos'"), ["raftq.tasks"], []),
        (OWN_WORKER.format("'http://127.0.0.1:1'") + task("crop"), [], []),
        (OWN_WORKER.format("") + task("crop", "name='mails.send'"), [], []),
    ],
    ids=["shared queue", "own queue", "chosen queue", "other cluster", "same task"],
)
async def test_a_worker_names_the_tasks_that_it_leaves_out(write, node, monkeypatch, caplog, photos, queues, levels):
    monkeypatch.setenv("RAFTQ_URL", node.url)
    caplog.set_level(logging.INFO, "raftq.worker")
    write(mails=OWN_WORKER.format("") + task("send") + "import photos", photos=photos)

    await load_worker("mails").run(until_empty=True, queues=queues, signals=False)

    records = [record for record in caplog.records if "another Worker()" in record.message]
    assert [record.levelname for record in records] == levels
    assert all("photos.crop" in record.message for record in records)


async def test_the_worker_of_a_test_is_silent_about_the_tasks_of_the_application(write, node, caplog):
    write(mails=OWN_WORKER.format(repr(node.url)) + task("send"))
    load_worker("mails")
    worker = Worker(node.url)
    worker.task(name="local")(lambda: None)

    await worker.run(until_empty=True, signals=False)
    assert "another Worker()" not in caplog.text


@pytest.mark.slow
async def test_processes_find_the_worker_of_a_module_that_imports_its_tasks(write, raftq, node):
    write(jobs=OWN_WORKER.format(""), mails=SHARED_WORKER + task("send"), web="import mails")
    message = importlib.import_module("mails").send.message()
    async with client_of(node) as client:
        await client.queue("raftq.tasks").enqueue_many([message])

    ended = await raftq.process("worker", "web", "--processes", "1", "--until-empty")
    assert (ended.code, ended.out) == (0, "ran send\n")
