"""Recorded data comes out of its archive as it went in."""

import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.support import recordings

TESTS = Path(__file__).parents[1]
contents = st.dictionaries(st.sampled_from(["data.mdb", "log.1/1.wal", "n1/log.1/1.wal"]), st.binary(), min_size=1)


def record(folder, name, files):
    with tempfile.TemporaryDirectory() as source:
        for path, content in files.items():
            Path(source, path).parent.mkdir(parents=True, exist_ok=True)
            Path(source, path).write_bytes(content)
        return recordings.pack(Path(source), folder, name)


@pytest.mark.sweep
@settings(max_examples=10)
@given(first=contents, second=contents)
def test_the_unpacked_files_are_those_of_the_present_archive(first, second):
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(temporary)
        for files in (first, second):
            archive = record(folder, "0.1.0", files)
            assert recordings.read_folder(recordings.unpacked(folder, folder / "cache") / "0.1.0") == files
            archive.unlink()


def test_a_recording_is_never_overwritten(tmp_path):
    archive = record(tmp_path, "0.1.0", {"data.mdb": b"released"})

    with pytest.raises(FileExistsError):
        record(tmp_path, "0.1.0", {"data.mdb": b"new"})
    assert recordings.read_archive(archive) == {"data.mdb": b"released"}


def test_a_process_that_unpacks_second_uses_the_files_of_the_first(tmp_path):
    record(tmp_path, "0.1.0", {"data.mdb": b"released"})
    target = recordings.unpacked(tmp_path, tmp_path / "cache")

    recordings._unpack(recordings.archives(tmp_path), target)

    assert recordings.read_folder(tmp_path / "cache") == {f"{target.name}/0.1.0/data.mdb": b"released"}


@pytest.mark.sweep
@pytest.mark.parametrize("path", ["storage/formats", "replication/frames"])
def test_no_test_has_changed_the_unpacked_data(path):
    """Git does not show such a change, and it would outlive the run."""
    unpacked = recordings.unpacked(TESTS / path)
    changed = [
        name
        for name, archive in recordings.archives(TESTS / path).items()
        if recordings.read_folder(unpacked / name) != recordings.read_archive(archive)
    ]

    assert changed == [], f"find the test that writes there, and delete {unpacked}"
