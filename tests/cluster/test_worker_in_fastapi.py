"""The worker inside FastAPI of hosts.md, under a real uvicorn."""

import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from raftq import Client
from raftq.common.free_ports import free_port
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.cluster.client import ask
from tests.cluster.programs import Start, done, serves
from tests.docs.programs import programs_of

pytestmark = pytest.mark.extended

PROGRAM, COMMAND = (each.text for each in programs_of("docs/integrations/hosts.md"))
#: Holds each job until the worker is stopping.
HELD_JOBS = """
@worker.middleware
async def hold(delivery, proceed):
    logging.info("holding a job")
    while not worker.is_stopping:
        await asyncio.sleep(0.01)
    await proceed()
"""


class Web(NamedTuple):
    process: subprocess.Popen[str]
    url: str
    log: Path

    def wait_for_log(self, text: str, count: int = 1) -> None:
        wait_until(lambda: self.log.read_text().count(text) >= count, 120, text)

    def sign_up(self, user: int) -> None:
        serves(self.process, self.url)
        assert ask("POST", f"{self.url}/users/{user}").status == 202

    def stop(self) -> list[str]:
        """Return the lines that the jobs have printed."""
        self.process.terminate()
        return self.process.communicate(timeout=120)[0].splitlines()


Serve = Callable[..., Web]


@pytest.fixture
def serve(start: Start, tmp_path: Path) -> Iterator[Serve]:
    started: list[subprocess.Popen[str]] = []

    def serve_one(*flags: str, appended: str = "") -> Web:
        # A slow machine may need longer for an enqueue than the page allows.
        (tmp_path / "app.py").write_text(PROGRAM.replace("timeout_seconds=5", "timeout_seconds=60") + appended)
        port = free_port()
        command = [*COMMAND.split(), f"--app-dir={tmp_path}", f"--port={port}", "--no-access-log", *flags]
        log = tmp_path / "log"
        with log.open("wb") as file:
            started.append(start(*command, stderr=file))
        return Web(started[-1], f"http://127.0.0.1:{port}", log)

    yield serve_one
    for process in started:
        process.terminate()  # a kill would leave uvicorn's children running
        process.wait(120)


def acked(server: Server) -> int:
    with Client(server.url) as client:
        return client.stats("raftq.tasks")["totals"]["acked"]


def test_a_running_job_finishes_and_is_acked_when_the_server_stops(raftq_server: Server, serve: Serve) -> None:
    web = serve(appended=HELD_JOBS)
    web.sign_up(7)
    web.wait_for_log("holding a job")

    assert web.stop() == ["welcomed 7"]
    assert acked(raftq_server) == 1
    assert "Traceback" not in web.log.read_text()


def test_the_server_starts_while_the_cluster_is_down(raftq_server: Server, serve: Serve) -> None:
    with raftq_server.silent():
        web = serve()
        serves(web.process, web.url)

    web.sign_up(7)
    wait_until(lambda: acked(raftq_server), 120, "the job")
    assert web.stop() == ["welcomed 7"]


def test_the_server_stops_if_the_worker_is_refused(
    serve: Serve, environ: dict[str, str], start: Start, tmp_path: Path
) -> None:
    token_file = tmp_path / "first-token"
    done(start("raftq.cli", "tokens", "first", str(token_file)))
    with Server("--tokens", f"--first-token-file={token_file}") as server:
        environ["RAFTQ_URL"] = server.url
        web = serve()
        assert web.process.wait(120) == -signal.SIGTERM

    assert "Unauthorized" in web.log.read_text().partition("the worker has failed")[2]


def test_several_processes_share_the_jobs(raftq_server: Server, serve: Serve) -> None:
    web = serve("--workers=2", "--timeout-worker-healthcheck=120")
    web.wait_for_log("tasks of raftq.tasks", count=2)
    for user in range(10):
        web.sign_up(user)
    wait_until(lambda: acked(raftq_server) == 10, 120, "all jobs")

    assert sorted(web.stop()) == [f"welcomed {user}" for user in range(10)]
    assert web.log.read_text().count("Application shutdown complete") == 2
