"""Prints what a restore, a replay or an undo has left out, and the signals that it has copied."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

#: Maximum number of detail lines printed for each kind of omitted data. --json prints all of them.
_DETAILS_MAX = 20


def left_out_lines(left_out: dict[str, dict[str, Any]]) -> Iterator[str]:
    if "identity" in left_out:
        yield "The messages have new ids and enqueue times, so their retention starts again."
    entries = [entry for kind, entry in left_out.items() if kind != "identity"]
    if entries:
        yield "Left out:"
    for entry in entries:
        details = entry["details"]
        yield f"  {entry['text']}:" + ("" if details else f" {entry['count']:,}")
        yield from (f"    {detail}" for detail in details[:_DETAILS_MAX])
        if len(details) > _DETAILS_MAX:
            yield f"    and {len(details) - _DETAILS_MAX:,} more"


def copied_signals_lines(count: int) -> Iterator[str]:
    if count:
        yield f"copied {count:,} stored {'signal' if count == 1 else 'signals'}"
