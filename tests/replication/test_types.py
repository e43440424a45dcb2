"""mypy refuses the typos that an untyped base class, or an untyped message, would hide."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]

#: A comment gives the code of the error that mypy must report for its line. All other lines must pass.
PROGRAM = """
from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.network.peers import Peers
from raftq.replication.peer_messages import AppendEntries, Echo, TimeoutNow
from raftq.replication.registry import Registry

class Node(ExtendedRaft):
    def on_entries(self, node: str, message: AppendEntries) -> None:
        print(self._leader_commit)
        print(self._leader_comit)  # attr-defined
        self._reset_electon_timer()  # attr-defined
        print(message["round"])
        print(message["ruond"])  # typeddict-item
        message["ruond"] = 1  # typeddict-unknown-key

def send(peers: Peers) -> None:
    complete: Echo = {"type": "echo", "term": 1, "round": 2}
    incomplete: Echo = {"type": "echo", "term": 1}  # typeddict-item
    peers.send(["n2"], {"type": "echo", "term": 1, "round": 2})
    peers.send(["n2"], {"type": "echo", "term": 1})  # typeddict-item
    peers.send(["n2"], {"type": "echo", "term": 1, "ruond": 2})  # arg-type

def register(registry: Registry, node: Node) -> None:
    registry.in_cycle(node.on_entries, AppendEntries)
    registry.in_cycle(node.on_entries, TimeoutNow)  # arg-type
"""


@pytest.mark.timeout(900)  # without the cache that `make check` leaves, mypy first analyzes the whole engine
def test_mypy_refuses_a_misspelled_attribute_a_misspelled_field_and_a_missing_field(tmp_path):
    program = tmp_path / "typos.py"
    program.write_text(PROGRAM)
    lines = enumerate(PROGRAM.splitlines(), 1)
    expected = {(number, line.partition("  # ")[2]) for number, line in lines if "  # " in line}

    command = [sys.executable, "-m", "mypy", str(program)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    errors = re.findall(r":(\d+): error: .*\[([a-z-]+)\]$", result.stdout, re.MULTILINE)
    assert {(int(number), code) for number, code in errors} == expected, result.stdout + result.stderr
