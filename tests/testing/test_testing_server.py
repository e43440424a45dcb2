"""`raftq.testing.Server` and the fixture `raftq_server`, as programs that use raftq have them."""

import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from raftq import AsyncClient, Client, NewMessage, NotFound, OutcomeUnknown, Patience
from raftq.testing import Server

pytestmark = pytest.mark.extended


async def test_a_server_works_and_is_deleted_afterwards() -> None:
    async with Server() as server, AsyncClient(server.url) as client:
        await client.queue("jobs").enqueue("hello")
        assert [message.body for message in await client.lease("jobs")] == ["hello"]
        folder = server.folder
        assert folder.exists()
    assert not folder.exists()
    with pytest.raises(AssertionError, match="not started"):
        server.url  # noqa: B018


@pytest.mark.timeout(90)
def test_the_folder_of_a_killed_process_is_deleted() -> None:
    program = "from raftq.testing import Server\nwith Server() as server: print(server.folder, flush=True), input()"
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        folder = Path(process.stdout.readline().strip())
        assert (folder / "data").exists()
        process.kill()
    while folder.exists():
        time.sleep(0.01)


def test_the_exit_of_a_forked_child_leaves_the_server_running() -> None:
    program = """
import os, sys
from raftq import Client
from raftq.testing import Server
with Server() as server:
    if not os.fork():
        sys.exit()
    os.wait()
    assert server.folder.exists()
    Client(server.url).queue("jobs").enqueue(1)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_two_servers_are_independent() -> None:
    with Server() as one, Server() as other:
        assert one.url != other.url


def test_a_server_accepts_settings_of_a_node() -> None:
    with pytest.raises(RuntimeError, match="body-bytes-max"), Server("--body-bytes-max=much"):
        pass


def test_without_the_server_extra_the_error_says_what_to_install(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "lmdb.py").write_text("raise ModuleNotFoundError('No module named lmdb', name='lmdb')")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with pytest.raises(RuntimeError, match=r"with the extra \[server\]"), Server():
        pass


async def test_a_clear_leaves_nothing_behind() -> None:
    async with Server() as server, AsyncClient(server.url) as client:
        for _ in range(2):
            await client.define_queue("jobs", {"partitions": 4, "dead_letter_queue": "dead"})
            await client.define_topic("news")
            await client.subscribe("news", "readers")
            every = {"queue": "later", "interval_seconds": 3600, "message": {"body": 1}}
            await client.define_schedule("hourly", every)
            assert (await client.queue("jobs").enqueue(1, dedup_id="one")).duplicate is False
            server.clear()
            for missing in (client.stats("jobs"), client.schedule("hourly"), client.subscribe("news", "readers")):
                with pytest.raises(NotFound):
                    await missing


def test_a_clear_frees_the_names_of_batches() -> None:
    with Server() as server, Client(server.url) as client:
        for count in (1, 2):
            with client.batch("import") as batch:
                client.queue("jobs").enqueue_many([NewMessage(body=1, batch=batch)] * count)
            assert batch.wait(0).parts == count
            server.clear()


async def test_a_silent_server_answers_again_afterwards() -> None:
    hasty = Patience(timeout_seconds=0.5, attempt_seconds=0.2)
    async with Server() as server, AsyncClient(server.url) as client:
        await client.queue("jobs").enqueue(1)
        async with AsyncClient(server.url, patience=hasty) as other:
            with server.silent(), pytest.raises(OutcomeUnknown):
                await other.queue("jobs").enqueue(2)
        assert (await client.cluster()).leader == "test"


TESTS = """
import os
import urllib.request

import raftq

client = raftq.Client()

def test_an_earlier_test_uses_the_client(raftq_recorder):
    client.queue("jobs").enqueue("recorded")

def enqueue(url):
    return urllib.request.urlopen(f"{url}/q/jobs", b"hello").status

def test_one(raftq_server):
    assert enqueue(os.environ["RAFTQ_URL"]) == 201
    assert not {"RAFTQ_OUTBOX", "RAFTQ_TOKEN", "RAFTQ_CA"} & set(os.environ)

def test_without_the_fixture():
    assert os.environ["RAFTQ_URL"] == os.environ["RAFTQ_OUTBOX"] == "http://127.0.0.1:1"

def test_other(raftq_server):
    client.queue("jobs").enqueue("hello")
    stats = urllib.request.urlopen(f"{raftq_server.url}/v1/queues/jobs/stats").read()
    assert b'"ready":1,' in stats.replace(b" ", b"")
"""


def test_the_fixture_needs_no_import_and_gives_each_test_a_clear_server_instead_of_the_real_cluster(
    tmp_path: Path,
) -> None:
    (tmp_path / "test_program.py").write_text(TESTS)
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    environ |= dict.fromkeys(["RAFTQ_URL", "RAFTQ_OUTBOX"], "http://127.0.0.1:1")
    environ |= {"RAFTQ_TOKEN": f"rq_{'0' * 12}_{'a' * 43}", "RAFTQ_CA": ""}
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:schemathesis", "-p", "no:cacheprovider", tmp_path],
        cwd=tmp_path,
        env=environ,
        capture_output=True,
        text=True,
        check=False,
    )
    assert "4 passed" in ended.stdout, ended.stdout + ended.stderr


NAMESPACE_TESTS = """
import pytest

import raftq

@pytest.mark.parametrize("turn", [1, 2])
def test_one_job(raftq_server, turn):
    with raftq.Client() as client:
        client.queue("jobs").enqueue(turn)
        assert client.stats("jobs")["ready"] == 1
"""


@pytest.mark.extended
def test_the_fixture_also_empties_the_namespace_that_the_environment_names(tmp_path: Path) -> None:
    (tmp_path / "test_program.py").write_text(NAMESPACE_TESTS)
    environ = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST")}
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:schemathesis", "-p", "no:cacheprovider", tmp_path]

    ended = subprocess.run(
        command, cwd=tmp_path, env=environ | {"RAFTQ_NAMESPACE": "shop"}, capture_output=True, text=True, check=False
    )
    assert "2 passed" in ended.stdout, ended.stdout
