"""The secure clusters of docs/machines.md and docs/security.md, set up by their commands.

127.0.0.1 to 127.0.0.3 stand for the machines.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftq.free_ports import free_port
from raftq.node.polling import wait_until
from tests.cluster.conftest import LASTING_LEADER
from tests.cluster.up import READY, Up
from tests.docs.blocks import ROOT, of

pytestmark = [pytest.mark.cluster, pytest.mark.skipif(sys.platform != "linux", reason="only Linux has 127.0.0.2")]

[ONE_MACHINE] = (block.text for block in of(ROOT / "docs" / "security.md") if block.text.startswith("raftq up"))
_INSTALL, CERTIFICATES, SECRETS, COPY, CHECK, TOKENS, PROGRAMS, FAILOVER, BACKUP = (
    block.text for block in of(ROOT / "docs" / "machines.md") if block.language == "sh"
)
[SETTINGS] = (block.text for block in of(ROOT / "docs" / "machines.md") if block.language == "toml")
#: Lines of the unit that makes a backup.
UNIT = dict(
    line.split("=", 1)
    for block in of(ROOT / "docs" / "machines.md")
    if block.name.endswith(": [Service]")
    for line in block.text.splitlines()[1:]
)
[PROMETHEUS] = (block.text for block in of(ROOT / "docs" / "monitoring.md"))
#: Stand-ins for the commands that reach other machines.
REMOTE = 'scp() { cp "${@:1:$#-1}" "${!##*:}"; }; ssh() { chmod 600 /etc/raftq/*; };'


class Machines:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.ports = {":7701": f":{free_port()}", ":8701": f":{free_port()}"}
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        self.environment = environment | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}

    def here(self, text: str, node: int = 1) -> str:
        """Return `text` with the addresses and folders of this test, for n1 or another node."""
        every = "0.0.0.0"  # noqa: S104 - it is replaced
        own = {"n1.": f"n{node}.", '"n1"': f'"n{node}"', every: f"127.0.0.{node}", "//10.0.0.1": f"//10.0.0.{node}"}
        folders = {"/etc/raftq": f"{self.folder}/etc{node}", "/var/lib/raftq": f"{self.folder}/data{node}"}
        for old, new in (own | folders | self.ports | {"10.0.0.": "127.0.0."}).items():
            text = text.replace(old, new)
        return text

    def run(self, script: str, token: str = "") -> subprocess.CompletedProcess[str]:
        """Run `script` with `token` typed in."""
        command, typed = ["bash", "-euo", "pipefail", "-c", script], f"{token}\n"
        return subprocess.run(
            command, cwd=self.folder, env=self.environment, input=typed, capture_output=True, text=True, check=False
        )

    def do(self, script: str, token: str = "") -> str:
        ended = self.run(script, token)
        assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
        return ended.stdout


def test_the_commands_make_a_secure_cluster_that_loses_its_leader_and_is_backed_up(tmp_path: Path) -> None:
    machines = Machines(tmp_path)
    machines.do(machines.here(CERTIFICATES))
    [token] = re.findall(r"rq_\S+", machines.do(SECRETS))
    nodes = []
    with ExitStack() as running:
        for node in (1, 2, 3):
            etc = machines.folder / f"etc{node}"
            etc.mkdir()
            machines.do(machines.here(REMOTE + COPY, node))
            (etc / "raftq.toml").write_text(machines.here(SETTINGS, node))
            command = ["raftq", "node", "--config", etc / "raftq.toml", *LASTING_LEADER]
            log = running.enter_context((machines.folder / f"n{node}.log").open("w"))
            nodes.append(running.enter_context(subprocess.Popen(command, env=machines.environment, stderr=log)))
            running.callback(nodes[-1].kill)
        check = machines.here(CHECK)
        wait_until(lambda: machines.run(check, token).returncode == 0, 90, "the cluster answers")
        machines.do(check + PROMETHEUS + TOKENS.replace("FIRST-ID", token.split("_")[1]) + PROGRAMS, token)
        assert "revoked" in machines.run(check, token).stderr

        reach = check.removesuffix("raftq cluster\n") + "export RAFTQ_TOKEN=$(cat ann.token)\n"
        [leader] = re.findall(r"n(\d) leads", machines.do(reach + "raftq cluster", token))
        kill = f"ssh() {{ kill -KILL {nodes[int(leader) - 1].pid}; }};"
        lost = machines.do(reach + kill + FAILOVER.replace("--seconds 20", "--seconds 8"), token)
        assert "every acknowledged message was delivered" in lost
        other = 2 if leader != "2" else 3
        machines.do(reach + machines.here(REMOTE + BACKUP, other), token)
        backup = machines.here(UNIT["ExecStart"], other).replace("%%", "%").replace("/var/backups/raftq", str(tmp_path))
        urls = machines.here(UNIT["Environment"].replace("10.0.0.2", "10.0.0.1"), other)
        assert "saved cluster orders" in machines.do(f"{urls} {backup}")


@pytest.mark.usefixtures("lasting_leader")
def test_one_command_makes_one_on_this_machine(up: Callable[..., Up], tmp_path: Path) -> None:
    running = up("--secure")
    running.wait_for(READY)
    [token] = re.findall(r"RAFTQ_TOKEN=(rq_\S+)", running.text)
    start, _, others = ONE_MACHINE.partition("\n")
    assert start.startswith("raftq up --secure ")
    others = others.replace("rq_...", token).replace("https://127.0.0.1:7702", running.node("n2").api_url)
    assert Machines(tmp_path).do(others.replace("curl ", "curl -sS --fail-with-body ")).endswith('"hello"')
