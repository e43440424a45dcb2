"""Decides when a follower tries again after it has failed to load a snapshot.

Invariant: failures repeat only with a growing pause. After a lack of room, the follower also waits for more room.
"""

from typing import Final, NamedTuple

from raftq.common import disk_errors
from raftq.storage.errors import StorageFull
from raftq.storage.snapshot import SnapshotError

#: Pause after a snapshot could not be written or loaded. It doubles each time, because a snapshot reads all data.
FAILED_SECONDS_MIN: Final = 10.0
FAILED_SECONDS_MAX: Final = 3600.0
#: With this much room per byte of tables, a "full" disk was full only for a moment, or has a quota.
_AMPLE_FACTOR: Final = 3


class CopySize(NamedTuple):
    file_bytes: int
    #: Up to twice `file_bytes`, because the tables use whole pages.
    tables_bytes: int


class LoadFailures:
    """The failures since the last snapshot that was loaded."""

    def __init__(self) -> None:
        #: The last error, or "" if there was none or it was a lack of room.
        self.error = ""
        self.retry_at = float("-inf")
        self._pause_seconds = 0.0
        #: Room per byte of tables that a load needs, after one has run out of room unexpectedly. That expires,
        #: because a raised quota does not show in the free space.
        self._room_factor = 0.0
        self._room_factor_until = float("-inf")

    def record(self, error: Exception, now: float, room_factor: float) -> None:
        """`room_factor` is the room per byte of tables, after the files of the failed load were deleted."""
        is_full = isinstance(error, StorageFull) or getattr(error, "errno", None) in disk_errors.DISK_FULL_ERRNOS
        is_full = is_full and room_factor < _AMPLE_FACTOR
        self.error = "" if is_full else str(error)
        if is_full:
            self._room_factor = room_factor * 9 / 8
            self._room_factor_until = now + FAILED_SECONDS_MAX
        # One invalid file is normal after a crash, so the first retry is immediate.
        pause = self._pause_seconds or (0.0 if isinstance(error, SnapshotError) else FAILED_SECONDS_MIN)
        self.retry_at = now + pause
        self._pause_seconds = min(max(2 * pause, FAILED_SECONDS_MIN), FAILED_SECONDS_MAX)

    def room_bytes_min(self, size: CopySize, now: float) -> int:
        """Return the room below which a load would fail as the last one did."""
        return round(self._room_factor * size.tables_bytes) if now < self._room_factor_until else 0
