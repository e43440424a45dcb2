"""Prints human-readable tables, and formats their values.

On a terminal the header is bold, and lines fit the width. Scripts should use --json.
"""

import re
import shutil
import sys
import unicodedata
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

import msgspec

from raftq.cli.common.output import Styled, echo
from raftq.client.models import Cluster, ClusterNode
from raftq.common.terminals import escape_unprintable

_GAP = "  "
_NUMBER = re.compile(r"[-~]?[\d,.]+( s)?|[-?]")
#: Columns are never truncated below this width.
_WIDTH_MIN = 8
_TIME = re.compile(r"(\d{4})-(\d\d-\d\d) (\d\d:\d\d)(:\d\d)Z(, in .*)?")
#: Matches the cells that are useless if they are truncated: times, also in their short forms, and message ids.
_INDIVISIBLE = re.compile(r"([\d-]+ )?[\d:]{5,8}Z(, in [\d.]+ \w)?|\d{1,10}-\d-\d{1,18}")
#: The headings of the cells that say what went wrong. These cells are never truncated.
_DETAILS = ("error", "reason", "failed with", "signal")


class Table:
    """A table that is printed incrementally, so that it need not fit into memory. Later rows may widen its columns.

    A table that is wider than the terminal becomes *compact*: its times are shorter, and an error follows its row on a
    line of its own.
    """

    def __init__(self, head: tuple[str, ...]) -> None:
        self._header = head
        self._widths: Sequence[int] | None = None
        self._is_compact = False

    def add(self, rows: Sequence[tuple[str, ...]]) -> None:
        width = terminal_width()
        whole = _escaped([self._header, *rows])
        if width is not None and not self._is_compact and _line_width(_column_widths(whole, self._widths)) > width:
            self._is_compact = True
            self._widths = None
        shown = list(map(self._compact, whole)) if self._is_compact else whole
        needs_header = self._widths is None
        self._widths = _column_widths(shown, self._widths)
        head, *rest = format_rows(shown, head=True, width=width, min_widths=self._widths)
        if needs_header:
            echo(Styled(head, bold=True))
        for line, row in zip(rest, whole[1:], strict=True):
            echo(line)
            if self._is_compact:
                self._print_details(row)

    def _compact(self, row: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(_short_time(cell) for name, cell in zip(self._header, row, strict=True) if name not in _DETAILS)

    def _print_details(self, row: tuple[str, ...]) -> None:
        for name, cell in zip(self._header, row, strict=True):
            if name in _DETAILS and cell not in ("", "-"):
                echo(f"{_GAP}{name}: {cell}")


def print_table(rows: Sequence[tuple[str, ...]], *, head: bool = False) -> None:
    """Print `rows` as a table. With `head`, the first row is the header, and numeric columns are right-aligned."""
    if head and rows:
        Table(rows[0]).add(rows[1:])
        return
    fitted = format_rows(rows, head=False, width=terminal_width())
    for row, line, whole in zip(rows, fitted, format_rows(rows, head=False, width=None), strict=True):
        echo(whole if row[0] in _DETAILS else line)


def _short_time(cell: str) -> str:
    """Leave out the date of a time today, and the year and the seconds of another time in this year."""
    if (found := _TIME.fullmatch(cell)) is None:
        return cell
    year, day, minute, second, rest = found.groups("")
    now = datetime.now(UTC)
    if int(year) != now.year:
        return cell
    return f"{minute}{second}Z{rest}" if day == f"{now:%m-%d}" else f"{day} {minute}Z{rest}"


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
    widths = _column_widths(rows, min_widths)
    if width is not None:
        _shrink_to_fit(widths, columns, width)
    right = [head and len(column) > 1 and all(map(_NUMBER.fullmatch, column[1:])) for column in columns]
    return [_GAP.join(map(_cell, row, widths, right, strict=False)).rstrip() for row in rows]


def _escaped(rows: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Escape the cells before they are measured, so that each row stays one aligned line."""
    return [tuple(map(escape_unprintable, row)) for row in rows]


def _text_width(text: str) -> int:
    """Return how many columns of a terminal the text fills."""
    return len(text) if text.isascii() else sum(map(_character_width, text))


def _character_width(character: str) -> int:
    if unicodedata.category(character) in ("Mn", "Me"):
        return 0
    return 2 if unicodedata.east_asian_width(character) in ("W", "F") else 1


def _column_widths(rows: Sequence[tuple[str, ...]], min_widths: Sequence[int] | None) -> list[int]:
    widths = [max(map(_text_width, column)) for column in zip(*rows, strict=True)]
    return list(map(max, widths, min_widths or widths, strict=False))


def _line_width(widths: Sequence[int]) -> int:
    return sum(widths) + len(_GAP) * (len(widths) - 1)


def _shrink_to_fit(widths: list[int], columns: Sequence[tuple[str, ...]], width: int) -> None:
    """Narrow the widest columns until a line fits into `width`."""
    floors = [max([_WIDTH_MIN, *[len(cell) for cell in column if _INDIVISIBLE.fullmatch(cell)]]) for column in columns]
    widths[:] = [min(own, max(width, floor)) for own, floor in zip(widths, floors, strict=True)]
    while _line_width(widths) > width:
        shrinkable = [index for index, floor in enumerate(floors) if widths[index] > floor]
        if not shrinkable:
            return
        widths[max(shrinkable, key=widths.__getitem__)] -= 1


def _cell(text: str, width: int, right: bool) -> str:
    if _text_width(text) > width:
        text = text[:width]
        while _text_width(text) >= width:
            text = text[:-1]
        text += "…"
    padding = " " * (width - _text_width(text))
    return padding + text if right else text + padding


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
    if failed := pause.get("failed_message"):
        return f"stopped at the failed job {failed}"

    who = f"{pause['source']} {escape_unprintable(pause['by'])}" if pause["by"] else f"the {pause['source']}"
    return f"by {who} until {'resumed' if pause['until_ms'] is None else format_utc(pause['until_ms'])}"


def cluster_headline(cluster: Cluster) -> str:
    leads = f"{cluster.leader} leads in term {cluster.term}" if cluster.leader else f"no leader in term {cluster.term}"
    return f"cluster {cluster.cluster_id}: {leads}"


def format_role(node: ClusterNode) -> str:
    """Return the node's Raft role, or for how long the node has been unreachable."""
    if node.reachable:
        return node.role
    return "not reachable" + ("" if node.silent_seconds is None else f" for {format_seconds(node.silent_seconds)}")


def format_seconds(seconds: float | None) -> str:
    """Return a duration as short text: 0.4 s, 12 s, 5 m, 3 h, 8 d."""
    if seconds is None:
        return "-"
    for unit, size in (("d", 86_400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds:.0f} s" if seconds >= 10 else f"{seconds:.1f} s"
