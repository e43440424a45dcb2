"""Describes how far a member has got with copying the data."""

import time
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftq.client.models import ClusterNode

#: A copy can take hours, so its line changes only this often within one stage.
_REPEAT_SECONDS: Final = 5.0


class CopyStatus:
    def __init__(self) -> None:
        self._stage: str | None = None
        self._line = ""
        self._changed_at = 0.0

    def line(self, member: ClusterNode) -> str:
        """Return the line to show for `member`, or "" if it copies nothing."""
        now = time.monotonic()
        if member.copy_stage != self._stage or now - self._changed_at >= _REPEAT_SECONDS:
            description = _describe(member)
            self._stage = member.copy_stage
            self._line = description
            self._changed_at = now
        return self._line


def _describe(member: ClusterNode) -> str:
    done, total = (f"{(size or 0) / 1e6:,.1f}" for size in (member.copy_bytes, member.copy_total_bytes))
    match member.copy_stage:
        case "preparing":
            return f"the leader prepares a copy for {member.id}: {done} MB"
        case "sending":
            return f"{member.id} has received {done} of {total} MB"
        case "loading" if member.copy_bytes is None:
            return f"{member.id} loads {total} MB"
        case "loading" if member.copy_bytes == member.copy_total_bytes:
            return f"{member.id} has loaded {total} MB, and verifies them"
        case "loading":
            return f"{member.id} has loaded {done} of {total} MB"
    return ""
