"""deploy/move-aside.sh empties a data folder, and loses no file."""

import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftq.node.exit_codes import Exit
from raftq.storage.environment import Environment
from tests.release.lock import ROOT

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the script runs in the image")


def move_aside(data: Path) -> int:
    with (ROOT / "deploy" / "move-aside.sh").open() as script:
        return subprocess.run(["sh"], stdin=script, env=os.environ | {"RAFTQ_DATA": str(data)}, check=False).returncode


def test_each_run_keeps_its_files_in_a_folder_of_their_own(tmp_path: Path) -> None:
    (tmp_path / "lost+found").mkdir()
    for content in ("first", "second"):
        (tmp_path / "data.mdb").write_text(content)
        assert move_aside(tmp_path) == move_aside(tmp_path) == 0
    assert {path.name for path in tmp_path.iterdir()} == {"lost+found", "old"}
    assert sorted((path / "data.mdb").read_text() for path in tmp_path.glob("old/*")) == ["first", "second"]


def test_an_interrupted_run_is_completed_without_overwriting_a_file(tmp_path: Path) -> None:
    (tmp_path / "old" / "moving").mkdir(parents=True)
    names = ["data.mdb", "log.1", "old/moving/data.mdb"]
    for name in names:
        (tmp_path / name).write_text(name)
    assert move_aside(tmp_path) == 0
    [kept] = tmp_path.glob("old/*")
    assert sorted(file.read_text() for file in kept.iterdir()) == names


def test_the_folder_of_a_running_node_is_refused(tmp_path: Path) -> None:
    with closing(Environment(tmp_path)):
        assert move_aside(tmp_path) == Exit.FOLDER_IN_USE
    assert (tmp_path / "data.mdb").exists()
