from pathlib import Path

from raftq.common.node_process import last_line


def test_a_deleted_log_is_no_error(tmp_path: Path) -> None:
    """Otherwise `raftq up` would stop all nodes when one of them ends."""
    log = tmp_path / "n1.log"
    assert last_line(log) == f"cannot read {log}: No such file or directory"
    log.write_text("first\nlast\n")
    assert last_line(log) == "last"
