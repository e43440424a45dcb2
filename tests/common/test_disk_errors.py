"""What a person reads when a file cannot be written: which disk, and what to do."""

import errno
import os
from pathlib import Path

import lmdb
import pytest

from raftq.common import disk_errors
from raftq.storage import damage_record, errors
from raftq.storage.errors import StorageFailed, StorageFull


def error(code: int) -> OSError:
    return OSError(code, os.strerror(code))


@pytest.mark.parametrize(
    ("code", "said"),
    [
        (errno.ENOSPC, "the disk of {} is full: make room there"),
        (errno.EDQUOT, "the disk quota for {} is used up: make room there"),
        (errno.EROFS, "the file system of {} is read-only: mount it writable, or use another folder"),
        (errno.EACCES, "Permission denied"),
    ],
)
def test_a_file_that_cannot_be_written_names_its_disk(tmp_path: Path, code: int, said: str) -> None:
    file = tmp_path / "out"
    assert disk_errors.format_write_error(file, error(code)) == f"cannot write {file}: {said.format(tmp_path)}"


@pytest.mark.parametrize(
    ("code", "free_bytes", "kind", "said"),
    [
        (errno.ENOSPC, 1 << 30, StorageFull, "the disk of {} is full"),
        (errno.EIO, 0, StorageFull, "the disk of {} is full"),
        (errno.EIO, 1 << 30, StorageFailed, "{}: commit failed: input/output error"),
        (errno.EROFS, 1 << 30, StorageFailed, "the file system of {} is read-only"),
    ],
)
def test_a_commit_that_lmdb_cut_short_is_a_full_disk_when_no_room_is_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int, free_bytes: int, kind: type[StorageFailed], said: str
) -> None:
    """LMDB reports it as an input/output error."""
    monkeypatch.setattr(errors, "_free_bytes", lambda _: free_bytes)
    cause = lmdb.Error("mdb_txn_commit", code)
    cause.code = code
    failure = errors.commit_failure(tmp_path / "n1", cause)
    assert type(failure) is kind
    assert said.format(tmp_path / "n1") in str(failure)


def test_a_read_after_a_failed_commit_does_not_mark_the_folder_as_damaged(tmp_path: Path) -> None:
    """Once the write of a meta page has failed, LMDB refuses every transaction until it is opened again."""
    panic = lmdb.PanicError("mdb_txn_begin: MDB_PANIC: Update of meta page failed or environment had fatal error")
    panic.code = -30795
    for failure in (errors.read_failure("table 'tables'", panic), errors.commit_failure(tmp_path, panic)):
        assert (type(failure), damage_record.damage_of(failure, 0)) == (StorageFailed, None)
