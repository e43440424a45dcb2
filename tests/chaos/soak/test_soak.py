"""The soak finds raftq level, and finds a planted leak."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.chaos.soak import caps

pytestmark = pytest.mark.sweep

ROOT = Path(__file__).parents[3]
linux_only = pytest.mark.skipif(sys.platform != "linux", reason="the census reads /proc")

LEAKING_PROGRAM = """
import os, threading
from tests.chaos.soak import caps, probe

class Planted:
    __module__ = "raftq.planted"

leak = Planted()
leak.names, first = {}, probe.census()
for number in range(50):
    leak.names[number] = b"x" * 500_000
    leak.names[-1 - number] = tuple(object() for _ in range(2000))
    os.open(os.devnull, os.O_RDONLY)
    threading.Thread(target=threading.Event().wait, daemon=True).start()
for number in range(30):
    cycle = [b"x" * 500_000]
    cycle.append(cycle)
print(*caps.violations({"n1": first}, {"n1": probe.census()}, []), sep="\\n")
"""


def run_python(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], cwd=ROOT, capture_output=True, text=True)


def exceeded(lines: list[str]) -> set[str]:
    return {line.partition(": ")[2].partition(" has gone")[0] for line in lines}


@linux_only
@pytest.mark.extended
def test_nodes_workers_and_producer_are_level_under_churn():
    run = run_python("-m", "tests.chaos.soak", "--rounds", "24")
    assert run.returncode == 0, run.stdout + run.stderr


@linux_only
def test_the_census_finds_a_planted_leak():
    run = run_python("-c", LEAKING_PROGRAM)
    expected = {"Planted.names", caps.HEAP, caps.GARBAGE, caps.OBJECTS, caps.DESCRIPTORS, caps.THREADS}
    assert exceeded(run.stdout.splitlines()) == expected, run.stderr


@pytest.mark.parametrize(
    ("figure", "allowed", "too_large"),
    [
        (caps.SERIES, 150, 300),
        (caps.table(ord("q")), 110, 130),
        ("ConsumerTracker._queues", 16, 100),  # a cache must obey its cap, whatever it held before
        ("ExtendedRaft._rounds", 8192, 9000),
    ],
)
def test_a_figure_may_grow_only_to_its_cap(figure, allowed, too_large):
    first = {"n1": {figure: 100}}
    assert caps.violations(first, {"n1": {figure: allowed}}, []) == []
    assert exceeded(caps.violations(first, {"n1": {figure: too_large}}, [])) == {figure}


def test_records_that_expire_are_allowed_for_recent_rounds_only():
    request_ids = caps.table(ord("x"))
    first, later = {"tables": {}}, {"tables": {request_ids: 25_000}}
    assert caps.violations(first, later, [10.0] * 1000) == []
    assert exceeded(caps.violations(first, later, [10.0] * 100 + [1000.0] * 900)) == {request_ids}
