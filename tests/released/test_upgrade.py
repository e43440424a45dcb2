"""The manual's upgrade works as printed, from every release, under load, with old and new clients.

The releases come from the history of the repository, so a clone without it skips these tests.
`make test SUITE=upgrades` runs all of them; otherwise only those from 0.3.0 and from the newest release run.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftq import Client
from raftq.chaos.alarms import find_alarms
from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.support.clusters import Layout

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
RELEASES = {
    "0.1.0": "5886490",
    "0.2.0": "cd1f3f7",
    "0.3.0": "5a19e73e",
    "0.4.0": "5049dd95",
    "0.5.0": "47d5a581",
    "0.6.0": "61d5ba06",
    "0.7.0": "f6dcb25c",
    "0.8.0": "92a8715e",
}
TESTED = list(RELEASES) if os.environ.get("UPGRADE_TESTS") == "all" else ["0.3.0", max(RELEASES)]
NODES = ("n1", "n2", "n3")
#: Enqueues 0, 1, 2, ... and reads the cluster until its input closes. Prints the number of messages.
LOAD = """
import select, sys
from raftq import Client
with Client(sys.argv[1].split(",")) as client:
    count = 0
    while not select.select([sys.stdin], [], [], 0.02)[0]:
        client.queue("jobs").enqueue(count)
        client.cluster()
        count += 1
print(count)
"""
#: Acks each message of a queue with its next lease, until its input closes, and then twice more. Prints for each job
#: whether the nodes had refused the field `ack`.
ONE_AT_A_TIME = """
import json, select, sys
from raftq import Client
from raftq.client.connection import ack_with_lease
ack_with_lease.RETRY_FIELD_SECONDS = 0
refusals, record = [], ack_with_lease.AckFieldSupport.record_refusal
ack_with_lease.AckFieldSupport.record_refusal = lambda self: (refusals.append(1), record(self))
with Client(sys.argv[1].split(",")) as client:
    refused, receipts, left = [], [], 2
    while left:
        left -= bool(select.select([sys.stdin], [], [], 0.1)[0])
        client.queue("single").enqueue(len(refused))
        refusals.clear()
        messages = client.lease("single", lease_seconds=3600, ack=receipts)
        assert [message.body for message in messages] == [len(refused)]
        assert [result.status for result in messages.acked] == ["done"] * len(receipts)
        refused.append(bool(refusals))
        receipts = [messages[0].receipt]
        if len(refused) == 2:
            print("started", flush=True)
print(json.dumps(refused))
"""


class Installation:
    """A version of raftq, as a command in a folder of its own."""

    def __init__(self, source: Path, folder: Path) -> None:
        folder.mkdir()
        command = folder / "raftq"
        command.write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} -P -m raftq.cli "$@"\n')
        command.chmod(0o700)
        self.folder = folder
        self.environ = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        self.environ |= {"PYTHONPATH": str(source / "src"), "PATH": f"{folder}{os.pathsep}{os.environ['PATH']}"}
        # Without cached bytecode, each of the many processes would spend most of its time compiling.
        self.environ |= {"PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(folder.parent / "bytecode")}

    def start(self, program: str, url: str) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-P", "-c", program, url]
        return subprocess.Popen(command, env=self.environ, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def run(self, line: str, url: str, code: int = 0) -> str:
        environ = self.environ | {"RAFTQ_URL": url}
        ended = subprocess.run(
            ["sh", "-c", line], env=environ, cwd=self.folder, capture_output=True, text=True, timeout=120, check=False
        )
        assert ended.returncode == code, (line, ended.stdout, ended.stderr)
        return ended.stdout + ended.stderr


class Nodes:
    def __init__(self, folder: Path) -> None:
        self._folder, self._starts = folder, 0
        self._layout = Layout(folder)
        self.urls = self._layout.urls
        self._running: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}

    def start(self, node: str, installation: Installation) -> None:
        self._starts += 1
        flags = [*self._layout.flags[node], "--log-format=json"]
        log = self._folder / f"{node}-{self._starts}.log"
        self._running[node] = spawn_node(flags, log, env=installation.environ), log

    def wait_until_ready(self) -> None:
        for process, log in self._running.values():
            wait_until_ready(process, log, 120)

    def wait_until_missed(self, node: str, by: str) -> None:
        def is_missed() -> bool:
            seen = ask("GET", f"{self.urls[by]}/v1/cluster").json()["nodes"]
            return any(one["id"] == node and not one["reachable"] for one in seen)

        wait_until(is_missed, 120, f"{by} to miss {node}")

    def stop(self, node: str) -> None:
        process, log = self._running.pop(node)
        process.communicate()  # closes its input, which stops it as SIGTERM does
        assert process.returncode == 0, log.read_text()

    def close(self) -> None:
        for process, _ in self._running.values():
            process.kill()
            process.communicate()

    def alarms(self) -> list[str]:
        """Return the alarms of all processes that have run."""
        return [alarm for log in self._folder.glob("n?-*.log") for alarm in find_alarms(log.read_bytes())]

    def leader(self) -> str:
        """Wait until all running nodes name the same one of them."""
        named: set[Any] = set()

        def agree() -> bool:
            named.clear()
            named.update(ask("GET", f"{self.urls[node]}/v1/cluster").json()["leader"] for node in self._running)
            return len(named) == 1 and named <= self._running.keys()

        wait_until(agree, 120, "a leader")
        return str(named.pop())


@pytest.fixture(params=TESTED)
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Installation:
    archive, source = tmp_path / "source.tar", tmp_path / "source"
    command = ["git", "archive", f"--output={archive}", RELEASES[request.param]]
    if subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode:
        pytest.skip(f"needs the commit {RELEASES[request.param]}: run `git fetch --unshallow`")
    source.mkdir()
    subprocess.run(["tar", "-xf", archive, "-C", source], check=True)
    installation = Installation(source, tmp_path / "old")
    assert request.param in installation.run("raftq --version", "")
    return installation


@pytest.fixture
def nodes(old: Installation, tmp_path: Path) -> Iterator[Nodes]:
    with closing(Nodes(tmp_path)) as started:
        for node in NODES:
            started.start(node, old)
        started.wait_until_ready()
        yield started


def printed_commands(page: str, heading: str) -> list[str]:
    section = (ROOT / "docs" / page).read_text().partition(f"## {heading}")[2].partition("\n#")[0]
    return re.findall(r"^ *((?:until )?raftq .+)", section, re.MULTILINE)


def test_the_upgrade_of_the_manual_works_as_printed(old: Installation, nodes: Nodes, tmp_path: Path, request) -> None:
    new, everyone = Installation(ROOT, tmp_path / "new"), ",".join(nodes.urls.values())
    backup, show, _deploy = printed_commands("operations.md", "Rolling upgrade and restart")
    [wait] = printed_commands("by-hand.md", "Restart the nodes one at a time")
    with old.start(LOAD, everyone) as load, new.start(ONE_AT_A_TIME, everyone) as worker:
        assert worker.stdout.readline() == b"started\n"
        assert re.search(r"n\d leads", new.run(f"{backup} && {show}", everyone))
        remaining = list(NODES)
        while remaining:
            leader = nodes.leader()
            node = min(remaining, key=lambda one: one == leader)
            remaining.remove(node)
            new.run(wait.replace("n2", node), everyone)
            nodes.stop(node)
            is_first = len(remaining) == len(NODES) - 1
            if is_first:
                leader = nodes.leader()
                nodes.wait_until_missed(node, leader)
                assert "must work" in new.run(f"raftq cluster can-restart {leader}", everyone, Exit.NEEDED)
            nodes.start(node, new)
            nodes.wait_until_ready()
            if is_first:  # the versions are mixed, and the commands reach only the upgraded node
                nodes.leader()
                for installation in (old, new):
                    installation.run(f"{show} && {backup}", nodes.urls[node])
        count, refused = int(load.communicate()[0]), json.loads(worker.communicate()[0])
    lacks_ack_field = request.node.callspec.params["old"] < "0.8.0"
    assert (refused[1], refused[-1]) == (lacks_ack_field, False)
    versions = {node["version"] for node in json.loads(new.run("raftq cluster --json", everyone))["nodes"]}
    assert len(versions) == 1
    assert not versions & RELEASES.keys()
    bodies: list[int] = []
    with Client(list(nodes.urls.values())) as client:
        while leased := client.lease("jobs", max=1000, lease_seconds=3600):
            bodies += [message.body for message in leased]
        assert client.stats("single")["totals"]["acked"] == len(refused) - 1
    assert count > 0
    assert bodies == list(range(count))
    new.run("raftq cluster verify", everyone)
    assert nodes.alarms() == []
