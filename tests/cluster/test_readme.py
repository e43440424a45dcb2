"""The program and the commands of README.md, with `raftq dev`, and next to a cluster of `raftq up`."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.cluster.up import READY, Running, Up, prepare_dev_cluster
from tests.docs.blocks import NOT_RUN, ROOT, of

pytestmark = pytest.mark.slow

#: The manual says that an undo works in a cluster of `raftq up`, without any setting.
UNDO = """\
python -c 'import tasks; tasks.send.enqueue("carol")'
raftq queues purge raftq.tasks --yes
raftq queues undelete raftq.tasks --yes
"""


def test_the_quick_start_works_as_printed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    program, start, commands = [block.text for block in of(ROOT / "README.md")]
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    monkeypatch.setenv("RAFTQ_URL", url := prepare_dev_cluster(Path("data")))
    Path("tasks.py").write_text(program)

    dev = Running(*start.splitlines()[-1].split(), raftq=[])
    try:
        dev.wait_for("dashboard")
        subprocess.run(["bash", "-euc", commands.replace("http://127.0.0.1:7701", url)], check=True)
        dev.wait_for("sending a mail to ada")
        dev.wait_for("sending a mail to bob")
    finally:
        assert dev.interrupt() == 0


@pytest.mark.usefixtures("lasting_leader")
def test_the_worker_gets_the_messages_of_the_program_of_curl_and_of_an_undone_purge(
    up: Callable[..., Up], tmp_path: Path
) -> None:
    blocks = [block for block in of(ROOT / "README.md") if block.name not in NOT_RUN and block.language != "text"]
    program, commands = [block.text for block in blocks]
    commands += f"{UNDO}raftq worker tasks:worker\n"
    running = up()
    running.wait_for(READY)
    for node, port in zip(running.nodes(), (7701, 7702, 7703), strict=True):
        commands = commands.replace(f"http://127.0.0.1:{port}", node.api_url)
    commands = commands.replace("curl ", "curl -sS --fail ")
    (tmp_path / "tasks.py").write_text(program)
    ended = subprocess.run(
        ["bash", "-euc", commands.replace("tasks:worker", "tasks:worker --until-empty")],
        cwd=tmp_path,
        env=os.environ
        | {"RAFTQ_URL": running.nodes()[0].api_url, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert ended.returncode == 0, ended.stderr
    # Jobs run at once, so a line's end may be written after the text of another job.
    for text in "sending a mail to ada", "sending a mail to bob", "sending a mail to carol":
        assert ended.stdout.count(text) == 1
