"""A node notices that a path no longer leads to its open file, and raises no false alarm."""

import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs

from raftq.node.file_watch import FileWatch
from raftq.storage import checkpoint
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record

A = Path("a")
B = Path("b")


@pytest.mark.parametrize(
    ("findings", "losses", "warnings"),
    [
        ([A, A], [A], 0),
        ([A, None, A, B, None], [], 0),
        ([OSError(), None, OSError()], [], 0),
        ([PermissionError()] * 4, [], 1),
    ],
)
async def test_only_what_is_seen_twice_counts_and_other_errors_only_warn(findings, losses, warnings):
    reported = []
    watch = FileWatch(Mock(side_effect=findings), reported.append)
    with capture_logs() as logs:
        for _ in findings:
            await watch.check()
    assert (reported, len(logs)) == (losses, warnings)


@pytest.fixture
def environment(tmp_path):
    (tmp_path / "disk").mkdir()
    (tmp_path / "link").symlink_to("disk")
    with closing(Environment(tmp_path / "link" / "n1")) as opened:
        opened.append({}, [(1, b"\x01")])
        yield opened


def replace_with_a_copy(path):
    shutil.copy(path, path.with_name("copy")).replace(path)


@pytest.mark.parametrize("change", [Path.unlink, replace_with_a_copy])
@pytest.mark.parametrize("pattern", ["data.mdb", "log.*/*.wal"])
def test_a_deleted_or_replaced_file_is_lost(environment, pattern, change):
    assert environment.lost_file() is None
    [path] = environment.folder.glob(pattern)
    change(path)
    assert environment.lost_file() == path


def test_checkpoints_and_measurements_work_without_the_folder(environment):
    segments = list(environment.folder.glob("log.*/*.wal"))
    shutil.rmtree(environment.folder)
    checkpoint.write(environment, checkpoint.Checkpoint({"clocks": b"late"}, {}, segments, reserve_bytes=1 << 50))
    assert environment.value("clocks") == b"late"
    assert min(environment.free_bytes(), environment.used_bytes(), environment.disk_bytes()) > 0


def test_a_new_segment_does_not_hide_the_loss_of_the_open_one(environment):
    [path] = environment.folder.glob("log.*/*.wal")
    path.unlink()
    with pytest.raises(FileNotFoundError):
        environment.log.append(Record(environment.log.last, [(2, b"\x01")]))  # a truncation begins a segment
    assert environment.lost_file() == path
