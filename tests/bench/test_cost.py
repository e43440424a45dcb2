"""`make cost`, without running valgrind."""

import json
import shutil
import sys
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.bench.connection import BenchmarkError
from raftq.bench.cost import baseline, nodes
from raftq.bench.cost.client_loads import CLIENT_LOADS, ClientLoad
from raftq.bench.cost.clients import count_clients
from raftq.bench.cost.cluster import COUNT_MS, STEP_MS, CountedCluster
from raftq.bench.cost.loads import LOADS
from raftq.common.free_ports import free_port_range
from raftq.replication.checkpoints import Checkpoints

pytestmark = pytest.mark.sweep


def counts(leader: float, follower: float) -> dict[str, dict[str, float]]:
    return {"leader": {"total": leader}, "follower": {"total": follower}}


def test_a_load_has_grown_if_one_role_needs_over_five_percent_more() -> None:
    before = {"same": counts(100, 50), "grown": counts(100, 50)}
    now = {"same": counts(104, 40), "grown": counts(80, 53), "new": counts(900, 900)}
    assert baseline.grown_loads(now, before) == ["grown"]


def test_counts_of_another_python_are_not_compared(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, results = tmp_path / "baseline.json", {"load": counts(100, 50)}
    baseline.write(path, results)
    assert baseline.read(path) == results
    path.write_text(json.dumps({"python": "2.7", "loads": results}))
    assert baseline.read(path) == {}
    assert "SAVE=1" in capsys.readouterr().err


def test_the_baseline_has_every_load() -> None:
    saved = json.loads(baseline.INSTRUCTIONS.read_text())["loads"]
    roles = {load.name: load.roles for load in LOADS} | {load.name: (load.role,) for load in CLIENT_LOADS}
    assert {name: tuple(counted) for name, counted in saved.items()} == roles


@pytest.mark.bench
@pytest.mark.skipif(sys.platform != "linux", reason="make cost runs only on Linux")
@pytest.mark.parametrize("load", CLIENT_LOADS, ids=lambda load: load.run.__name__)
def test_the_count_of_a_client_repeats_and_includes_its_connection(load: ClientLoad) -> None:
    first, second = (count_clients([load], None, by_function=True)[load.name][load.role] for _ in range(2))

    assert abs(baseline.growth(second, first)) < 0.02
    assert any("request_head" in function or "aiohttp/" in function for function in first)


def test_a_checkpoint_is_due_only_at_the_end_of_each_count(monkeypatch: pytest.MonkeyPatch) -> None:
    class Pinned(Checkpoints):
        pass

    clock = Mock(**{"monotonic.return_value": 7.0})
    monkeypatch.setattr(nodes, "time", clock)
    nodes.pin_checkpoints(Pinned, COUNT_MS)
    config = Mock(checkpoint_pause=0.5, checkpoint_bytes=100, checkpoint_quiet_factor=20)
    checkpoints = Pinned(config, Mock(), Mock(pending_bytes=1), clock, on_written=Mock(), on_failure=Mock())
    due = []
    for ms in range(0, 2 * COUNT_MS, STEP_MS):
        clock.monotonic.return_value = 7 + ms / 1000
        if checkpoints.is_due(applied=1):
            due.append(ms % COUNT_MS)
    assert due == [360, 400, 440, 480] * 2


@pytest.mark.skipif(not Path("/proc/self/schedstat").exists(), reason="make cost runs only on Linux")
@pytest.mark.parametrize(("program", "named"), [("cc", "a C compiler"), ("valgrind", "valgrind")])
def test_a_missing_tool_is_named(program: str, named: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shutil, "which", lambda name: None if name == program else sys.executable)
    with pytest.raises(BenchmarkError, match=f"needs {named},"):
        CountedCluster(tmp_path, 0, by_function=False)


@pytest.mark.extended
@pytest.mark.skipif(not (shutil.which("valgrind") and shutil.which("cc")), reason="needs cc and valgrind's headers")
def test_every_count_of_an_idle_cluster_has_the_same_periodic_work(tmp_path: Path) -> None:
    with closing(CountedCluster(tmp_path, free_port_range(3, 3), by_function=True)) as cluster:
        cluster.start(None, [])
        cluster.end_warm_up()
        _first, *idle_counts = [cluster.count(lambda _: None) for _ in range(11)]

    for role in ("leader", "follower"):
        totals = [sum(idle[role].values()) for idle in idle_counts]
        assert max(totals) < 1.02 * min(totals)
