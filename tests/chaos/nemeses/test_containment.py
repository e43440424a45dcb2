"""Real nodes under load contain planted defects, and repair damaged data."""

from pathlib import Path

import pytest

from raftq.chaos.alarms import find_alarms
from raftq.chaos.checkers import Analysis, check
from raftq.chaos.plan import Plan
from raftq.chaos.run import run
from raftq.storage import damaged_files

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

NODES = ("n1", "n2", "n3")


async def run_valid(nemesis: str, folder: Path) -> Analysis:
    plan = Plan(workload="queue", nemeses=(nemesis,), cluster="local", seconds=1.0, seed=7)
    analysis = check(await run(plan, folder, print))
    broken = {name: verdict for name, verdict in analysis.verdicts.items() if verdict.outcome != "valid"}
    assert broken.keys() <= {"availability"}, broken  # a busy machine may be slow
    assert analysis.faults == 3
    return analysis


async def test_a_defect_stops_only_its_queue_and_loses_no_message(tmp_path: Path) -> None:
    analysis = await run_valid("defect", tmp_path)
    assert "paused_seconds" in analysis.verdicts["availability"].counts
    for node in NODES:
        log = (tmp_path / f"{node}.log").read_bytes()
        assert log.count(b"entries voided") == 3
        assert len(find_alarms(log)) == 2  # without this nemesis, the halt and the void would have failed the run


async def test_a_leader_a_follower_and_a_stopped_node_repair_flipped_bits(tmp_path: Path) -> None:
    await run_valid("self-repair", tmp_path)
    for node in NODES:
        assert len(damaged_files.kept(tmp_path / node)) == 1
        assert find_alarms((tmp_path / f"{node}.log").read_bytes())
