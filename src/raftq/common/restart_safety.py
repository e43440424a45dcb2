"""Decides whether a node can be restarted safely: the other voters must include a responsive, caught-up majority."""

import math
from collections.abc import Mapping
from typing import NamedTuple

#: A voter with at most this lag catches up within a second, even over a link of 20 Mbit/s.
_LAG_ENTRIES_MAX = 1_000
_LAG_BYTES_MAX = 2 * 1024 * 1024


class Lag(NamedTuple):
    """How far a member is behind the committed log."""

    #: The entries that it has not applied.
    entries: int
    #: The size of the entries that it has not received. None if that is unknown.
    missing_bytes: int | None

    @property
    def is_small(self) -> bool:
        return (
            self.entries <= _LAG_ENTRIES_MAX and self.missing_bytes is not None and self.missing_bytes <= _LAG_BYTES_MAX
        )

    @property
    def severity(self) -> tuple[float, int]:
        """Orders lags. All small ones are equal, and bytes come first, because a commit waits only for those."""
        size = math.inf if self.missing_bytes is None else self.missing_bytes
        return max(size, _LAG_BYTES_MAX), max(self.entries, _LAG_ENTRIES_MAX if size <= _LAG_BYTES_MAX else 0)

    def __str__(self) -> str:
        size = f" ({self.missing_bytes / 2**20:,.1f} MiB)" if self.missing_bytes else ""
        return f"{self.entries:,} {'entry' if self.entries == 1 else 'entries'}{size}"


def why_needed(node: str, lags: Mapping[str, Lag | None]) -> str:
    """Return why the cluster needs this node now, or "" if it can be restarted.

    lags: voter -> its lag, or None if it does not respond.
    """
    if (own := lags.get(node)) is None:
        return ""
    # A voter can stand in for the node if it lags no more. So of several lagging voters, the last can be restarted.
    missing = {
        voter: "does not answer" if lag is None else f"is {lag} behind"
        for voter, lag in lags.items()
        if lag is None or lag.severity > own.severity
    }
    needed = len(lags) // 2 + 1
    left = len(lags) - len(missing) - 1
    if left >= needed:
        return ""
    if len(lags) <= 2:
        return "it is the only node" if len(lags) == 1 else "a cluster of two nodes needs both"
    *first, last = (f"{voter} {problem}" for voter, problem in missing.items())
    listed = f"{', '.join(first)} and {last}" if first else last
    return f"{listed}, and {needed} of {len(lags)} must work"
