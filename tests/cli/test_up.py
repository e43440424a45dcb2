"""`raftq up` before it starts a node, and its last line. tests/cluster/test_up.py runs whole clusters."""

import asyncio
import shlex
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest

from raftq.cli.local import up
from raftq.cli.local.git_ignore import ignore_in_git
from raftq.cli.main import run
from raftq.node.exit_codes import Fatal
from raftq.node.local.local_cluster import new_state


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


@pytest.mark.skipif(not shutil.which("git"), reason="needs Git")
@pytest.mark.parametrize("has_own_list", [False, True])
def test_git_ignores_the_files_of_the_cluster_and_not_those_of_the_project(tmp_path: Path, has_own_list: bool) -> None:
    nodes = new_state(tmp_path, 2, 7701, None, secure=True).nodes
    own = ["n1.csv", "notes/cluster.json", "products.log"]
    for name in [*own, "cluster.json", "secure/ca.key", "n1/data.mdb", "n1.log", "n2/data.mdb", "n2.log.1"]:
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    if has_own_list:
        (tmp_path / ".gitignore").write_text("dump.sql")
        (tmp_path / "dump.sql").touch()
        own.insert(0, ".gitignore")

    ignore_in_git(tmp_path, nodes[:1])
    ignore_in_git(tmp_path, nodes)

    command = ["sh", "-c", "git init -q && git ls-files --others --exclude-per-directory=.gitignore"]
    assert subprocess.check_output(command, cwd=tmp_path, text=True).split() == own
    assert (tmp_path / ".gitignore").read_text().count("/n1/") == 1


@pytest.mark.sweep
async def test_the_worker_of_the_banner_runs_the_call_of_the_banner(node, tmp_path, capsys, monkeypatch):
    up._show_first_steps(Mock(secure=None, nodes=[Mock(api_url=node.url)]), tmp_path)
    source, call, *_ = capsys.readouterr().out.partition("in another terminal:\n")[2].split("\n\n")
    monkeypatch.setenv("RAFTQ_URL", node.url)
    monkeypatch.setitem(sys.modules, "tasks", tasks := ModuleType("tasks"))
    exec(textwrap.dedent(source), vars(tasks))  # noqa: S102 - our own example

    await asyncio.to_thread(exec, shlex.split(call)[-1], {})
    await tasks.worker.run(signals=False, until_empty=True)

    assert capsys.readouterr().out == "hello, ada\n"
