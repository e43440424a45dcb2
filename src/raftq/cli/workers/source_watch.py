"""Reports the changes of the Python files below a folder, for `raftq worker --reload`.

A recursive watch ends at the first unreadable folder, so each folder gets its own. An event only starts a scan, which
is compared with the previous scan. So no change is lost while the watches are replaced.
"""

import os
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from watchfiles import Change, PythonFilter, watch

from raftq.client.log import Log

#: The longest time for which events are collected. A cluster in ./data writes files without a pause.
_DEBOUNCE_MS = 300

_log = Log("raftq.worker")


class _Scan(NamedTuple):
    #: The path of each Python file -> values that every edit changes.
    files: dict[str, tuple[int, ...]]
    #: The folders with Python files at any depth, and their subfolders, which may become packages.
    folders: set[str]


class SourceWatch:
    """Reports the changes since its creation."""

    def __init__(self, root: Path) -> None:
        self._root = str(root)
        self._is_source = PythonFilter()
        self._last = self._scan()
        # Otherwise each write to a log file in the folder would be logged, and cause the next write.
        Log("watchfiles").setLevel("WARNING")

    def changes(self, stop: threading.Event) -> Iterator[set[str]]:
        """Yield the paths of changed files, until `stop` is set. Raises OSError."""
        force_polling = None
        while not stop.is_set():
            folders = self._last.folders
            try:
                yield from self._watch(folders, stop, force_polling)
            except OSError as error:
                if changed := self._rescan():
                    yield changed
                if self._last.folders != folders:  # a folder has gone since the scan
                    continue
                if force_polling:
                    raise
                _log.warning("cannot watch the files in %s, so they are polled: %s", self._root, error)
                force_polling = True

    def _watch(self, folders: set[str], stop: threading.Event, force_polling: bool | None) -> Iterator[set[str]]:
        """Yield changes until the folders need new watches."""

        def is_relevant(change: Change, path: str) -> bool:
            return self._is_source(change, Path(path).name) or path in folders or Path(path).is_dir()

        is_first = True
        for events in watch(
            *folders,
            watch_filter=is_relevant,
            debounce=_DEBOUNCE_MS,
            stop_event=stop,
            rust_timeout=_DEBOUNCE_MS,
            yield_on_timeout=True,
            force_polling=force_polling,
            recursive=False,
            ignore_permission_denied=False,
        ):
            if (events or is_first) and (changed := self._rescan()):
                yield changed

            # A watch ends with its folder, even if a new folder gets the same path, as in a checkout.
            is_replaced = any(path in folders and change != Change.modified for change, path in events)
            if is_replaced or self._last.folders != folders:
                return
            is_first = False

    def _rescan(self) -> set[str]:
        earlier = self._last
        self._last = self._scan()
        return {path for path, _ in earlier.files.items() ^ self._last.files.items()}

    def _scan(self) -> _Scan:
        scan = _Scan({}, {self._root})
        self._add_folder(self._root, scan, set())
        return scan

    def _add_folder(self, folder: str, scan: _Scan, visited: set[str]) -> bool:
        """Return whether the folder can be watched. `visited` has real paths, since symlinks may form a cycle."""
        if (real_path := os.path.realpath(folder)) in visited:
            return False
        visited.add(real_path)

        try:
            with os.scandir(folder) as found:
                entries = list(found)
        except OSError as error:
            self._warn(folder, error)
            return False

        is_virtual_environment = folder != self._root and any(entry.name == "pyvenv.cfg" for entry in entries)
        if is_virtual_environment:
            return False

        files_before = len(scan.files)
        subfolders = []
        for entry in entries:
            try:
                if entry.is_dir():
                    if entry.name not in self._is_source.ignore_dirs and self._add_folder(entry.path, scan, visited):
                        subfolders.append(entry.path)
                elif self._is_source(Change.modified, entry.name):
                    status = entry.stat()
                    scan.files[entry.path] = status.st_ino, status.st_size, status.st_mtime_ns
            except OSError as error:
                self._warn(entry.path, error)

        if len(scan.files) > files_before or folder == self._root:
            scan.folders.update(subfolders)
        return True

    def _warn(self, path: str, error: OSError) -> None:
        if not isinstance(error, FileNotFoundError):
            _log.warning_once(f"cannot watch {path}, so edits there restart nothing: {error.strerror}")
