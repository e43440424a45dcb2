"""Prints human-readable tables, and formats their values.

On a terminal the header is bold, and lines fit the width. Scripts should use --json.
"""

from __future__ import annotations

import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from raftq.cli.common.output import Styled, echo
from raftq.client.models import Cluster, ClusterNode
from raftq.terminals import escape_unprintable

_GAP = "  "
_NUMBER = re.compile(r"[-~]?[\d,.]+( s)?|-")
#: Columns are never truncated below this width.
_WIDTH_MIN = 8


class Table:
    """A table that is printed incrementally, so that it need not fit into memory. Later rows may widen its columns."""

    def __init__(self, head: tuple[str, ...]) -> None:
        self._header = head
        self._widths: Sequence[int] = [0] * len(head)

    def add(self, rows: Sequence[tuple[str, ...]]) -> None:
        is_first = not any(self._widths)
        self._widths = _column_widths([self._header, *_escaped(rows)], self._widths)
        head, *rest = format_rows([self._header, *rows], head=True, width=terminal_width(), min_widths=self._widths)
        if is_first:
            echo(Styled(head, bold=True))
        for line in rest:
            echo(line)


def print_table(rows: Sequence[tuple[str, ...]], *, head: bool = False) -> None:
    """Print `rows` as a table. With `head`, the first row is the header, and numeric columns are right-aligned."""
    for number, line in enumerate(format_rows(rows, head=head, width=terminal_width())):
        echo(Styled(line, bold=True) if head and not number else line)


def terminal_width() -> int | None:
    """Return the terminal's width in characters, or None if stdout is not a terminal."""
    return shutil.get_terminal_size().columns if sys.stdout.isatty() else None


def format_rows(
    rows: Sequence[tuple[str, ...]], *, head: bool, width: int | None, min_widths: Sequence[int] | None = None
) -> list[str]:
    """Format the rows as aligned lines of at most `width` characters, unless that would make a column too narrow.

    `min_widths` gives a minimum width for each column.
    """
    rows = _escaped(rows)
    columns = list(zip(*rows, strict=True))
    widths = _shrink_to_fit(_column_widths(rows, min_widths or [0] * len(columns)), width)
    right = [head and len(column) > 1 and all(map(_NUMBER.fullmatch, column[1:])) for column in columns]
    return [_GAP.join(map(_cell, row, widths, right)).rstrip() for row in rows]


def _escaped(rows: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Escape the cells before they are measured, so that each row stays one aligned line."""
    return [tuple(map(escape_unprintable, row)) for row in rows]


def _column_widths(rows: Sequence[tuple[str, ...]], min_widths: Sequence[int]) -> list[int]:
    return [max(width, *map(len, column)) for width, column in zip(min_widths, zip(*rows, strict=True), strict=True)]


def _shrink_to_fit(widths: list[int], width: int | None) -> list[int]:
    """Narrow the widest columns until a line fits into `width`."""
    fitted = list(widths)
    while width is not None and sum(fitted) + len(_GAP) * (len(fitted) - 1) > width and max(fitted) > _WIDTH_MIN:
        fitted[fitted.index(max(fitted))] -= 1
    return fitted


def _cell(text: str, width: int, right: bool) -> str:
    cut = text if len(text) <= width else f"{text[: width - 1]}…"
    return cut.rjust(width) if right else cut.ljust(width)


def format_value(value: Any) -> str:
    """Format a setting, a count or another value for a table cell."""
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):
        return msgspec.json.encode(value).decode()
    return f"{value:,}" if isinstance(value, int) else str(value)


def format_utc(wall_ms: int | None) -> str:
    """Format a Unix time in milliseconds as UTC text."""
    if wall_ms is None:
        return "-"
    return datetime.fromtimestamp(wall_ms / 1000, UTC).strftime("%Y-%m-%d %H:%M:%SZ")


def format_period(since: datetime | None, until: datetime | None) -> str:
    """Return how --since and --until were understood, with a leading space, or "" if neither was given."""
    ends = {"from": since, "until": until}
    return "".join(f" {word} {format_utc(int(at.timestamp() * 1000))}" for word, at in ends.items() if at is not None)


def format_utc_ms(wall_ms: int) -> str:
    """Like `format_utc`, but exact to the millisecond."""
    return f"{format_utc(wall_ms).removesuffix('Z')}.{wall_ms % 1000:03} UTC"


def format_pause(pause: Mapping[str, Any]) -> str:
    """Format the `pause` of a queue: `by worker crm-1 until 2026-12-24 18:00:00Z`."""
    who = f"{pause['source']} {escape_unprintable(pause['by'])}" if pause["by"] else f"the {pause['source']}"
    return f"by {who} until {'resumed' if pause['until_ms'] is None else format_utc(pause['until_ms'])}"


def cluster_headline(cluster: Cluster) -> str:
    leads = f"{cluster.leader} leads in term {cluster.term}" if cluster.leader else f"no leader in term {cluster.term}"
    return f"cluster {cluster.cluster_id}: {leads}"


def format_role(node: ClusterNode) -> str:
    """Return the node's Raft role, or for how long the node has been unreachable."""
    if node.reachable:
        return node.role
    return "not reachable" + ("" if node.silent_seconds is None else f" for {format_duration(node.silent_seconds)}")


def format_duration(seconds: float | None) -> str:
    """Return a duration as short text: 0.4 s, 12 s, 5 m, 3 h, 8 d."""
    if seconds is None:
        return "-"
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.1f} s"
