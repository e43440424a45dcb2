"""When a node can be restarted: without it, a majority must answer and be nearly as far as the leader.

The leader applies this rule. The command line applies it for leaders older than 0.4.0, which do not know it.
"""

from __future__ import annotations

from collections.abc import Mapping

#: A node that is behind by less catches up in a moment.
_LAG_ENTRIES_MAX = 1_000


def why_needed(node: str, lags: Mapping[str, int | None]) -> str:
    """Return why the cluster needs this node now, or "" if it does not.

    behind: for each voter, how many entries it is behind the leader. None: it does not answer."""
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
