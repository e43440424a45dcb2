"""`examples/counter.py`: another state machine on the same engine, in three processes."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.common.free_ports import free_port

pytestmark = pytest.mark.slow


class Counters:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._ports = [str(free_port()) for _ in range(3)]
        self.running: dict[str, subprocess.Popen[str]] = {}

    def start(self, number: str) -> None:
        command = [sys.executable, "-m", "examples.counter", str(self._folder), number, *self._ports]
        self.running[number] = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def add(self, number: str, amount: int) -> int | None:
        """Return the new total, or None if the outcome is unknown."""
        process = self.running[number]
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(f"{amount}\n")
        process.stdin.flush()
        while answer := process.stdout.readline().strip():  # log lines come between the answers
            if answer.isdecimal():
                return int(answer)
            if answer.startswith("added or not"):
                return None
        pytest.fail(f"process {number} has ended")

    def kill(self, number: str) -> None:
        process = self.running.pop(number)
        process.kill()
        process.communicate()


@pytest.fixture
def counters(tmp_path: Path) -> Iterator[Counters]:
    made = Counters(tmp_path)
    for number in "123":
        made.start(number)
    yield made
    for number in list(made.running):
        made.kill(number)


def test_a_replicated_counter_survives_the_loss_of_any_process(counters: Counters) -> None:
    possible = {0}

    def add(number: str) -> None:
        """Add 1 until that is confirmed."""
        nonlocal possible
        while (total := counters.add(number, 1)) is None:
            possible |= {before + 1 for before in possible}
        assert total - 1 in possible
        possible = {total}

    for number in "123":
        add(number)
    for lost in "123":
        counters.kill(lost)
        add(next(iter(counters.running)))
        counters.start(lost)
        add(lost)
