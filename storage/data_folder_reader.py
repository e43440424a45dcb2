"""Opens the data folder of a stopped node read-only, in any released format. The disk itself may be read-only.

Nothing is repaired or converted: a corrupt or torn end of the log stays as it is, and an old folder keeps its format.
"""

import os
from pathlib import Path

from raftq.storage import log_location
from raftq.storage.database import Database
from raftq.storage.environment import lock_folder
from raftq.storage.errors import open_failure
from raftq.storage.format1_migration import Format1Log
from raftq.storage.log_reader import LogReader


class FolderReader(Database):
    log: LogReader | Format1Log

    def __init__(self, folder: Path) -> None:
        """Open `folder`. Raises StorageError, except for a corrupt log, which is reported in `log.damage`."""
        try:
            self._lock = lock_folder(folder, shared=True)
        except OSError as exc:
            raise open_failure(folder, exc) from exc
        try:
            super().__init__(folder, read_only=True)
        except BaseException:
            os.close(self._lock)
            raise

    def _after_open(self) -> None:
        found = log_location.find(self)
        if found is None:
            self.log = Format1Log(self)
            return
        self.log = LogReader(*found)
        if self.log.damage is None:
            log_location.check(self, self.log)

    def close(self) -> None:
        super().close()
        os.close(self._lock)


class TablesReader(FolderReader):
    """Opens a folder whose log is unusable. Its `log` is empty."""

    def _after_open(self) -> None:
        self.log = LogReader(self.folder, 0)  # the data folder itself has no segments
