"""The files of a re-seed: the marker, and the damaged files that are kept."""

import os
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest

from raftq.storage import damage_record, damaged_files, reseed_marker
from raftq.storage.environment import Environment

NOW_MS = 1_800_000_000_000


class Crash(BaseException):
    pass


def damaged_folder(folder: Path) -> dict[Path, bytes]:
    """Create a data folder with a damage record, and return the files of its replicated data."""
    Environment(folder, map_bytes=1 << 24).close()
    (folder / "log.1" / "0000000001.wal").write_bytes(b"entries")
    damage_record.write(folder, damage_record.Damage("checksum", "a flipped bit", NOW_MS))
    files = contents(folder)
    (folder / "activity.jsonl").write_text("stays")
    return files


def contents(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_crash_at_any_step_leaves_the_old_folder_or_a_marker_that_finishes_the_move(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for crash_at in count():
        folder, calls = tmp_path / str(crash_at), count()
        files = damaged_folder(folder)

        def crashing(rename, calls=calls, crash_at=crash_at):
            def call(*paths: Path) -> None:
                if next(calls) == crash_at:
                    raise Crash
                rename(*paths)

            return call

        with monkeypatch.context() as patch, suppress(Crash):
            patch.setattr(Path, "rename", crashing(os.rename))
            patch.setattr(Path, "replace", crashing(os.replace))
            reseed_marker.begin(folder, NOW_MS, "a flipped bit")
            break
        if reseed_marker.read(folder) is None:
            assert files.items() <= contents(folder).items()
            continue
        reseed_marker.resume(folder)
        assert reseed_marker.read(folder) == reseed_marker.Marker("joining", NOW_MS, "a flipped bit")
        [kept] = damaged_files.kept(folder)
        assert (contents(kept.path), kept.moved_ms) == (files, NOW_MS)
        assert {path.name for path in folder.iterdir()} == {"activity.jsonl", "before-reseed", "reseed.json"}
    assert crash_at >= 6


def test_the_data_of_a_node_that_is_joining_is_not_moved(tmp_path: Path) -> None:
    damaged_folder(tmp_path)
    reseed_marker.begin(tmp_path, NOW_MS, "")
    (tmp_path / "data.mdb").write_text("new")
    reseed_marker.resume(tmp_path)
    assert (tmp_path / "data.mdb").read_text() == "new"


def test_a_second_reseed_never_overwrites_the_files_of_the_first(tmp_path: Path) -> None:
    for _ in range(2):
        damaged_folder(tmp_path)
        reseed_marker.begin(tmp_path, NOW_MS, "")
    assert [files.moved_ms for files in damaged_files.kept(tmp_path)] == [NOW_MS, NOW_MS + 1000]
    (tmp_path / "before-reseed" / "notes.txt").touch()
    for files in damaged_files.kept(tmp_path):
        damaged_files.remove(files)
    assert [path.name for path in (tmp_path / "before-reseed").iterdir()] == ["notes.txt"]


def test_an_unreadable_marker_makes_the_node_join(tmp_path: Path) -> None:
    (tmp_path / "reseed.json").write_bytes(b"\xff")
    assert reseed_marker.read(tmp_path) == reseed_marker.Marker("joining")


def test_an_operators_file_stays_in_the_data_folder(tmp_path: Path) -> None:
    damaged_folder(tmp_path)
    for name in ("log.txt", "log.1.gz", "log.2.part"):
        (tmp_path / name).touch()
    reseed_marker.begin(tmp_path, NOW_MS, "a flipped bit")
    assert sorted(path.name for path in tmp_path.glob("log.*")) == ["log.1.gz", "log.txt"]
