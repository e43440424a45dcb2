"""The workers in Go and JavaScript, examples/worker.*, on real nodes."""

import json
import os
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import ClassVar

import pytest

from raftq import Client, NotFound
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from raftq.testing import Server

pytestmark = pytest.mark.extended

EXAMPLES = Path(__file__).parents[2] / "examples"
LEASE_SECONDS = 6
SECONDS = 120
Worker = Callable[..., subprocess.Popen[str]]


@pytest.fixture(scope="module", params=["worker.go", "worker.mjs"])
def command(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> list[str]:
    """A worker whose leases are short."""
    program = "go" if request.param == "worker.go" else "node"
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    file = tmp_path_factory.mktemp("worker") / request.param
    text = (EXAMPLES / request.param).read_text(encoding="utf-8")
    assert text.count("30") == 1
    file.write_text(text.replace("30", str(LEASE_SECONDS)), encoding="utf-8")
    if program == "node":
        return ["node", str(file)]
    subprocess.run(["go", "build", "-o", file.with_suffix(""), file], check=True)
    return [str(file.with_suffix(""))]


@pytest.fixture
def start(command: list[str], tmp_path: Path) -> Iterator[Worker]:
    """Start the worker with these URLs. What it prints goes to files."""
    started: list[subprocess.Popen[str]] = []

    def start_one(*urls: str) -> subprocess.Popen[str]:
        environ = os.environ | {"RAFTQ_URL": ",".join(urls)}
        with (tmp_path / "stdout").open("w") as stdout, (tmp_path / "stderr").open("w") as stderr:
            started.append(subprocess.Popen(command, env=environ, stdout=stdout, stderr=stderr, text=True))
        return started[-1]

    yield start_one
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def invited(tmp_path: Path) -> Callable[[], list[str]]:
    """Return whom the worker has invited."""
    return lambda: [line.removeprefix("invited ") for line in (tmp_path / "stdout").read_text().splitlines()]


def test_it_keeps_a_long_job_and_explains_a_failed_one(
    start: Worker, invited: Callable[[], list[str]], raftq_server: Server
) -> None:
    process = start(raftq_server.url)  # before its queue exists
    with Client(raftq_server.url) as client:
        invites = client.queue("invites")
        invites.define(max_failures=2, dead_letter_queue="dead")
        invites.enqueue({"to": ""})
        invites.enqueue({"to": "ada", "seconds": 1.5 * LEASE_SECONDS})
        wait_until(lambda: invited() == ["ada"], SECONDS, "the long job to end")
        [dead] = client.peek("dead").messages
        assert "nobody to invite" in dead.nack_reason
        invites.enqueue({"to": "bob", "seconds": 2})
        wait_until(lambda: invites.stats()["totals"]["delivered"] == 4, SECONDS, "the last job to begin")
        process.terminate()
        assert process.wait(SECONDS) == 0
        assert invited() == ["ada", "bob"]
        totals = invites.stats()["totals"]
        assert (totals["acked"], totals["expired"]) == (2, 0)


class Busy(BaseHTTPRequestHandler):
    """Refuses two requests, as a busy node does, and redirects the others to the leader."""

    asked_at: ClassVar[list[float]] = []
    leader = ""

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        self.asked_at.append(time.monotonic())
        if len(self.asked_at) <= 2:
            self._answer([429, 503][len(self.asked_at) - 1], "Retry-After", "2")
        else:
            self._answer(307, "Location", self.leader + self.path)

    def _answer(self, status: int, name: str, value: str, body: bytes = b'{"detail": "The node is busy."}') -> None:
        self.send_response(status)
        self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None: ...


def test_it_waits_as_long_as_a_busy_node_says_and_follows_it_to_the_leader(
    start: Worker, invited: Callable[[], list[str]], raftq_server: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Busy, "leader", raftq_server.url)
    monkeypatch.setattr(Busy, "asked_at", [])
    with Client(raftq_server.url) as client, ThreadingHTTPServer(("127.0.0.1", 0), Busy) as node:
        client.queue("invites").enqueue({"to": "ada"})
        threading.Thread(target=node.serve_forever).start()
        start(f"http://127.0.0.1:{node.server_port}")
        wait_until(lambda: invited() == ["ada"], SECONDS, "the invite")
        node.shutdown()
    first, second, third, *_ = Busy.asked_at
    assert min(second - first, third - second) > 1.9


def test_it_finishes_a_lease_request_that_is_in_flight_at_sigterm(
    start: Worker, invited: Callable[[], list[str]], raftq_server: Server
) -> None:
    class Terminating(Busy):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            if self.path.endswith("/lease"):
                process.terminate()
            self._answer(307, "Location", raftq_server.url + self.path)

    with Client(raftq_server.url) as client, ThreadingHTTPServer(("127.0.0.1", 0), Terminating) as node:
        invites = client.queue("invites")
        invites.enqueue({"to": "ada"})
        process = start(f"http://127.0.0.1:{node.server_port}")
        threading.Thread(target=node.serve_forever).start()
        try:
            assert process.wait(SECONDS) == 0
        finally:
            node.shutdown()
        assert (invited(), invites.stats()["totals"]["acked"]) == (["ada"], 1)


def test_it_acks_with_its_next_lease(start: Worker, raftq_server: Server) -> None:
    requests = []

    class Recording(Busy):
        def do_POST(self) -> None:
            has_ack = "ack" in json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            requests.append("both" if has_ack else self.path.rpartition("/")[2])
            self._answer(307, "Location", raftq_server.url + self.path)

    with Client(raftq_server.url) as client, ThreadingHTTPServer(("127.0.0.1", 0), Recording) as node:
        invites = client.queue("invites")
        for name in ("ada", "bob", "eve"):
            invites.enqueue({"to": name})
        start(f"http://127.0.0.1:{node.server_port}")
        threading.Thread(target=node.serve_forever).start()
        try:
            wait_until(lambda: invites.stats()["totals"]["acked"] == 3, SECONDS, "the acks")
        finally:
            node.shutdown()
    expected = ["lease", "both", "both", "both"]
    assert [each for each in requests if each != "extend"][: len(expected)] == expected


def test_it_gets_the_message_of_a_lost_response_and_stops_although_its_queue_is_deleted(
    start: Worker, invited: Callable[[], list[str]], raftq_server: Server
) -> None:
    leases = []

    class Losing(Busy):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            if self.path.endswith("/lease") and not leases:
                leases.append(client.lease("invites", lease_seconds=3600, request_id=body.get("request_id", "none")))
                return
            if "ack" in body:
                with suppress(NotFound):
                    client.queue("invites").delete()
                process.terminate()
            self._answer(307, "Location", raftq_server.url + self.path)

    with Client(raftq_server.url) as client, ThreadingHTTPServer(("127.0.0.1", 0), Losing) as node:
        client.queue("invites").enqueue_many([{"body": {"to": name}} for name in ("ada", "bob")])
        process = start(f"http://127.0.0.1:{node.server_port}")
        threading.Thread(target=node.serve_forever).start()
        try:
            assert process.wait(SECONDS) == 0
        finally:
            node.shutdown()
    assert invited() == ["ada"]


def test_it_stops_at_sigterm_while_no_node_is_reachable(start: Worker, tmp_path: Path) -> None:
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        process = start(f"http://127.0.0.1:{refusing.getsockname()[1]}")
        wait_until(lambda: "127.0.0.1" in (tmp_path / "stderr").read_text(), SECONDS, "a failed request")
        process.terminate()
        assert process.wait(SECONDS) == 0


def test_it_continues_with_the_other_nodes_when_the_leader_dies(
    start: Worker, invited: Callable[[], list[str]], cluster: LocalCluster
) -> None:
    leader = cluster.wait_ready()
    with Client([node.api_url for node in cluster.nodes]) as client:
        client.queue("invites").enqueue({"to": "ada"})
        process = start(cluster.url(leader), *(node.api_url for node in cluster.nodes))
        wait_until(lambda: invited() == ["ada"], SECONDS, "the first invite")
        cluster.kill(leader)
        client.queue("invites").enqueue({"to": "bob"})
        wait_until(lambda: invited() == ["ada", "bob"], SECONDS, "the second invite")
    process.terminate()
    assert process.wait(SECONDS) == 0
