"""`raftq up` before it starts a node, and its last line. tests/cluster/test_up.py runs whole clusters."""

from __future__ import annotations

import signal
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftq.cli.local import up
from raftq.cli.main import run
from raftq.node.exit_codes import Fatal


@pytest.fixture
def not_a_cluster(tmp_path: Path) -> Iterator[Path]:
    """Return a folder that `raftq up` refuses. Afterwards, restore the signal handlers."""
    (tmp_path / "data.mdb").touch()
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGHUP)}
    yield tmp_path
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.mark.parametrize("handler", [signal.SIG_IGN, signal.SIG_DFL])
def test_with_nohup_a_cluster_outlives_its_terminal(not_a_cluster: Path, handler: signal.Handlers) -> None:
    signal.signal(signal.SIGHUP, handler)
    with pytest.raises(Fatal):
        run(["up", "--data", str(not_a_cluster)])
    assert (signal.getsignal(signal.SIGHUP) is signal.SIG_IGN) == (handler is signal.SIG_IGN)


@pytest.mark.parametrize(
    ("closes", "said"),
    [
        ([[]], "stopped 2 nodes"),
        ([["n1"]], "stopped 2 nodes; killed after 10 s: n1"),
        ([KeyboardInterrupt, ["n1", "n2"]], "stopped 2 nodes; killed at the second signal: n1, n2"),
    ],
)
def test_the_last_line_says_which_nodes_were_killed_and_when(
    closes: list[object], said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    up._stop(Mock(running=["n1", "n2"], close=Mock(side_effect=closes)))
    assert capsys.readouterr().out.rstrip().endswith(said)
