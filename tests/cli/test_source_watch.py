"""Which changes `raftq worker --reload` notices."""

import errno
import os
import shutil
import threading

import pytest

from raftq.cli.workers import source_watch
from raftq.cli.workers.source_watch import SourceWatch


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that starts a watch. Its result waits until the given file is reported."""
    monkeypatch.setattr(source_watch._log, "_warned", set())
    stop = threading.Event()
    deadline = threading.Timer(60, stop.set)
    deadline.start()
    watches = []

    def start():
        watches.append(SourceWatch(tmp_path).changes(stop))

        def reported_until(path):
            reported = set()
            while str(path) not in reported:
                reported |= next(watches[0])
            return reported

        return reported_until

    yield start
    deadline.cancel()
    for watch in watches:
        watch.close()


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    return path


def test_edits_beside_an_unreadable_folder_are_noticed_and_the_folder_is_named(start, tmp_path, monkeypatch, caplog):
    def scandir(path, real=os.scandir):  # root may read every folder
        if str(path).endswith("volume"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(path)

    (tmp_path / "volume").mkdir()
    source = write(tmp_path / "shop/mails/text.py")
    monkeypatch.setattr(os, "scandir", scandir)
    reported_until = start()

    for text in "a", "bb":
        reported_until(write(source, text))
    assert caplog.text.count(f"cannot watch {tmp_path / 'volume'}") == 1


def test_new_and_removed_folders_are_noticed(start, tmp_path):
    (tmp_path / "empty").mkdir()
    reported_until = start()
    reported_until(write(tmp_path / "tasks.py"))

    reported_until(write(tmp_path / "empty/first.py"))
    source = write(tmp_path / "new/deep/text.py")
    reported_until(source)
    for text in "a", "bb":
        reported_until(write(source, text))

    shutil.rmtree(tmp_path / "new")
    reported_until(source)
    reported_until(write(tmp_path / "tasks.py", "a"))


def test_edits_in_a_replaced_folder_are_noticed(start, tmp_path):
    source = write(tmp_path / "shop/tasks.py")
    reported_until = start()
    reported_until(write(source, "a"))

    shutil.rmtree(source.parent)
    for text in "bb", "ccc", "dddd":
        reported_until(write(source, text))


def test_other_files_and_virtual_environments_are_ignored_and_a_cycle_of_links_ends(start, tmp_path):
    write(tmp_path / "env/pyvenv.cfg")
    (tmp_path / "cycle").symlink_to(tmp_path)
    reported_until = start()

    for name in "env/library.py", "node_modules/build.py", "notes.txt", ".#tasks.py":
        write(tmp_path / name)
    source = write(tmp_path / "tasks.py")
    assert reported_until(source) == {str(source)}


def test_files_are_polled_if_the_system_has_no_more_watches(start, tmp_path, monkeypatch, caplog):
    def watch(*folders, force_polling, real=source_watch.watch, **options):
        if not force_polling:
            raise OSError("OS file watch limit reached")
        return real(*folders, force_polling=True, **options)

    monkeypatch.setattr(source_watch, "watch", watch)
    reported_until = start()

    for name in "a.py", "b.py", "c.py":
        reported_until(write(tmp_path / name))
    assert "so they are polled: OS file watch limit reached" in caplog.text
