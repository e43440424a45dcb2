"""Draws the manual's chart of raftq's throughput relative to RabbitMQ and NATS, as SVG.

Four benchmarks contribute rows, and each can run alone. So the chart is drawn from the tables that they have written
to `bench/DESIGN.md`, and always shows the same figures as that page.
"""

import math
import re
from collections.abc import Iterator
from html import escape
from pathlib import Path
from typing import Final, NamedTuple

FILE: Final = Path("docs/pictures/peers.svg")
#: The benchmarks whose tables the chart shows.
SECTIONS: Final = ("peers", "peers-jobs", "peers-json", "peers-clients")
#: The first cell of a table's row -> its label in the chart, in the chart's order.
LABELS: Final = {
    "1 connection, 1 in flight": "Single enqueues, 1 connection",
    "32 connections, 1 in flight each": "Single enqueues, 32 connections",
    "256 connections, 1 in flight each": "Single enqueues, 256 connections",
    "2 KiB, single enqueues on 16 connections": "Single enqueues of 2 KiB, 16 connections",
    "20 KiB, single enqueues on 16 connections": "Single enqueues of 20 KiB, 16 connections",
    "32 workers, one request per job": "32 workers, each with one job at a time",
    "8 connections, 100 messages per request": "Bulk enqueues, 8 connections",
    "enqueue, deliver, ack, in bulk": "Enqueue, deliver and ack in bulk",
    "2 KiB, enqueue, deliver, ack, 100 per request": "The same with 2 KiB, 100 per request",
    "20 KiB, enqueue, deliver, ack, 12 per request": "The same with 20 KiB, 12 per request",
    "250 KiB, enqueue, deliver, ack, 1 per request": "The same with 250 KiB, 1 per request",
    "250 KiB, raftq with `--archive no-bodies`": "The same, raftq with --archive no-bodies",
    "20 KiB, varied JSON": "Varied JSON of 20 KiB, 12 per request",
    "250 KiB, varied JSON": "Varied JSON of 250 KiB, 1 per request",
    "20 KiB, incompressible": "Incompressible 20 KiB, 12 per request",
    "250 KiB, incompressible": "Incompressible 250 KiB, 1 per request",
    "Python, single enqueues": "Python: single enqueues",
    "Python, prefetching worker": "Python: prefetching worker",
    "Python, single enqueues, slow syncs": "Syncs of 2 ms, Python: single enqueues",
    "Python, prefetching worker, slow syncs": "Syncs of 2 ms, Python: prefetching worker",
    "1 connection, slow syncs": "Syncs of 2 ms: 1 connection",
    "32 connections, slow syncs": "Syncs of 2 ms: 32 connections",
    "32 workers, one job at a time, slow syncs": "Syncs of 2 ms: 32 workers, one job at a time",
}
#: In the order of the tables' columns.
_PEERS: Final = (("RabbitMQ", "#e08214"), ("NATS", "#2166ac"))
_TICKS: Final = (0.25, 0.5, 1, 2, 4, 8)
_WIDTH: Final = 860
_TOP: Final = 84
_ROW_HEIGHT: Final = 38
_BAR_HEIGHT: Final = 13
#: The position of the ratio 1, and the distance between a ratio and its double.
_LEVEL_X: Final = 465
_DOUBLING_WIDTH: Final = 75


class Ratio(NamedTuple):
    median: float
    lowest: float
    highest: float


class ChartRow(NamedTuple):
    label: str
    #: raftq's rate divided by the rate of each of `_PEERS`.
    ratios: list[Ratio]
    messages_per_second: str


def read_rows(page: str) -> list[ChartRow]:
    """Return the rows of the chart that the page's throughput tables contain."""
    tables = re.findall(r"^\| throughput \(higher is better\) \|.*\n((?:\|.*\n)+)", page, re.MULTILINE)
    lines = (line.strip("| ").split(" | ") for table in tables for line in table.splitlines())
    by_name = {cells[0]: cells for cells in lines}
    return [
        ChartRow(label, [_parse_ratio(cell) for cell in by_name[name][-3:-1]], by_name[name][-1])
        for name, label in LABELS.items()
        if name in by_name
    ]


def _parse_ratio(cell: str) -> Ratio:
    """Parse the output of `report.with_range`."""
    return Ratio(*(float(number.replace(",", "")) for number in re.findall(r"\d[\d.,]*", cell)))


def draw(page: str) -> str:
    """Return the chart of the figures in `page`, which is the text of `bench/DESIGN.md`."""
    rows = read_rows(page)
    bottom = _TOP + len(rows) * _ROW_HEIGHT
    height = bottom + 56
    names = "|".join(SECTIONS)
    commits = sorted(set(re.findall(rf"raftq\.bench (?:{names}) .* commit (\S+)\.$", page, re.MULTILINE)))
    elements = [
        (
            f'<svg xmlns="http://www.w3.org/2000/svg" width="{_WIDTH}" height="{height}" '
            f'viewBox="0 0 {_WIDTH} {height}" font-family="sans-serif" font-size="13" fill="#222">'
        ),
        f'<rect width="{_WIDTH}" height="{height}" fill="#fff"/>',
        *_heading(),
        *_axis(bottom),
        *(element for at, row in enumerate(rows) for element in _row(row, _TOP + at * _ROW_HEIGHT)),
        _text(12, height - 12, f"Bars are medians, and lines span all rounds. Measured at {' and '.join(commits)}."),
        "</svg>",
    ]
    return "\n".join(elements) + "\n"


def _heading() -> Iterator[str]:
    yield _text(12, 24, "raftq's throughput, divided by that of")
    for at, (peer, colour) in enumerate(_PEERS):
        left = 310 + at * 110
        yield f'<rect x="{left}" y="13" width="{_BAR_HEIGHT}" height="{_BAR_HEIGHT}" fill="{colour}"/>'
        yield _text(left + 18, 24, peer)
    yield _text(12, _TOP - 12, "Bodies of 100 bytes, unless stated")
    yield _text(_LEVEL_X - 10, _TOP - 12, "raftq is slower", "end")
    yield _text(_LEVEL_X + 10, _TOP - 12, "raftq is faster")
    yield _text(_WIDTH - 12, _TOP - 28, "raftq's messages", "end")
    yield _text(_WIDTH - 12, _TOP - 12, "per second", "end")


def _axis(bottom: int) -> Iterator[str]:
    for tick in _TICKS:
        colour = "#222" if tick == 1 else "#ddd"
        yield f'<path d="M{_x(tick)} {_TOP - 4}V{bottom}" stroke="{colour}"/>'
        yield _text(_x(tick), bottom + 16, f"{tick:g}", "middle")


def _row(row: ChartRow, top: int) -> Iterator[str]:
    yield _text(12, top + 20, row.label)
    yield _text(_WIDTH - 12, top + 20, row.messages_per_second, "end")
    for at, ((_, colour), ratio) in enumerate(zip(_PEERS, row.ratios, strict=True)):
        left, right = sorted((_LEVEL_X, _x(ratio.median)))
        y = top + 2 + at * (_BAR_HEIGHT + 1)
        yield f'<rect x="{left}" y="{y}" width="{max(right - left, 2)}" height="{_BAR_HEIGHT}" fill="{colour}"/>'
        yield f'<path d="M{_x(ratio.lowest)} {y + _BAR_HEIGHT / 2}H{_x(ratio.highest)}" stroke="#222"/>'
        yield _text(max(_x(ratio.highest), _LEVEL_X) + 6, y + 11, f"{ratio.median:.2f}")


def _x(ratio: float) -> int:
    """The scale is logarithmic, so that half as fast and twice as fast get bars of the same length."""
    return round(_LEVEL_X + _DOUBLING_WIDTH * math.log2(ratio))


def _text(x: int, y: int, text: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}">{escape(text, quote=False)}</text>'
