"""Decides whether a node can be restarted safely: the other voters must include a responsive, caught-up majority.

Normally the leader evaluates this rule. Leaders older than 0.4.0 do not know it, so the command line then evaluates it
itself.
"""

from __future__ import annotations

from collections.abc import Mapping

#: A voter that lags by at most this many log entries counts as caught up, since it catches up almost at once.
_LAG_ENTRIES_MAX = 1_000


def why_needed(node: str, lags: Mapping[str, int | None]) -> str:
    """Return why the cluster needs this node now, or "" if it can be restarted.

    lags: voter -> how many log entries it is behind the leader, or None if it does not respond.
    """
    missing = {
        voter: "does not answer" if entries is None else f"is {entries:,} entries behind"
        for voter, entries in lags.items()
        if entries is None or entries > _LAG_ENTRIES_MAX
    }
    needed, left = len(lags) // 2 + 1, len(lags) - len(missing) - 1
    if node not in lags or node in missing or left >= needed:
        return ""
    if len(lags) <= 2:
        return "it is the only node" if len(lags) == 1 else "a cluster of two nodes needs both"
    *first, last = (f"{voter} {problem}" for voter, problem in missing.items())
    listed = f"{', '.join(first)} and {last}" if first else last
    return f"{listed}, and {needed} of {len(lags)} must work"
