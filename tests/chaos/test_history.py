import itertools
from contextlib import closing
from pathlib import Path

import pytest

from raftq.chaos.history import Complete, Invoke, Run, Writer, read

pytestmark = pytest.mark.sweep


def _written(path: Path) -> list[Run | Invoke | Complete]:
    clock = itertools.count(100.0, 0.25)
    run = Run(workload="queue", nemeses=["kill"], cluster="local", seconds=5, seed=7, command="raftq chaos run")
    asked = Invoke(id=1, client="p0", op="enqueue", queue="jobs", given={"messages": [{"key": "p0-1"}]})
    answered = Complete(id=1, outcome="ok", index=9, got={"messages": [{"id": "1", "duplicate": False}]})
    with closing(Writer(path, clock=lambda: next(clock))) as writer:
        return [writer.write(run), writer.write(asked), writer.write(answered)]


def test_what_was_written_is_read(tmp_path: Path) -> None:
    written = _written(path := tmp_path / "history.jsonl")
    assert list(read(path)) == written
    assert [line.at for line in written] == [0.25, 0.5, 0.75]


def test_a_last_line_that_was_cut_off_is_left_out(tmp_path: Path) -> None:
    written = _written(path := tmp_path / "history.jsonl")
    path.write_bytes(path.read_bytes()[:-5])
    assert list(read(path)) == written[:-1]


def test_damaged_lines_and_other_files_are_refused(tmp_path: Path) -> None:
    _written(path := tmp_path / "history.jsonl")
    first, second, third = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(first + second[:9] + b"\n" + third)
    with pytest.raises(ValueError, match="line 2"):
        list(read(path))
    path.write_bytes(second)
    with pytest.raises(ValueError, match="does not begin with a run"):
        list(read(path))
