"""Draws the timeline of a chaos run: faults, throughput, latency and node roles over one time axis.

The result is self-contained SVG. Its colours come from the stylesheet of the report (`report.py`).
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from html import escape
from itertools import groupby
from typing import Final, NamedTuple

from raftq.chaos.checkers import cluster_health
from raftq.chaos.history_db import FaultSpan, HistoryDb

_WIDTH: Final = 1080
_LEFT: Final = 124
_RIGHT: Final = 1040
_BUCKETS: Final = 240
_BUCKET_SECONDS_MIN: Final = 0.2
#: Approximate width of a label's character, in pixels.
_CHARACTER_WIDTH: Final = 6.1
_LATENCIES: Final = (0.001, 0.01, 0.1, 1.0, 10.0)

_DONE: Final = """SELECT CAST(coalesce(ended, began) / ? AS INTEGER) AS bucket, sum(outcome = 'ok'),
  sum(outcome <> 'ok') FROM op WHERE began >= ? GROUP BY bucket"""
#: Query for operation latencies by time bucket. It excludes leases, which wait for messages, and file copies, which
#: take long.
_DURATIONS: Final = """SELECT CAST(ended / ? AS INTEGER) AS bucket, ended - began AS seconds FROM op
WHERE outcome = 'ok' AND kind IN ('enqueue', 'publish', 'transact', 'ack', 'nack', 'release', 'extend', 'reject')
ORDER BY bucket, seconds"""


class Row(NamedTuple):
    """One of the charts that are stacked above the time axis."""

    title: str
    height: int
    #: Draws the chart. Its argument is the y coordinate of the upper edge.
    draw: Callable[[int], Iterator[str]]


class Segment(NamedTuple):
    """An interval during which a node's state did not change."""

    began: float
    ended: float
    state: str
    term: int | None


class Timeline:
    def __init__(self, db: HistoryDb) -> None:
        self._db = db
        #: Range of the time axis: from the start of the clients to the end of the history.
        self._began = db.phases.get("faults", 0.0)
        self._ended = db.ended
        self._seconds = max(self._ended - self._began, 1.0)
        self._bucket = max(self._seconds / _BUCKETS, _BUCKET_SECONDS_MIN)
        self._lanes = _lanes(db.faults, lambda fault: self._fault_width(fault) / self._per_second)

    @property
    def _per_second(self) -> float:
        return (_RIGHT - _LEFT) / self._seconds

    def x(self, at: float) -> float:
        return round(_LEFT + min(max(at - self._began, 0.0), self._seconds) * self._per_second, 1)

    def svg(self) -> str:
        rows = [
            Row("faults", max(len(self._lanes), 1) * 20 + 6, self._faults),
            Row("operations/s", 170, self._throughput),
            Row("latency", 130, self._latency),
            Row("nodes", len(self._nodes) * 26 + 4, self._leaders),
        ]
        if self._db.ended >= cluster_health.TREND_SECONDS:
            rows += [Row(limit.name.split()[-1], 90, self._measure(limit)) for limit in cluster_health.RESOURCE_LIMITS]
        parts = []
        y = 18
        for row in rows:
            parts += [_text(0, y + 12, row.title, "title"), *row.draw(y)]
            y += row.height + 22
        bands = [f'<rect class="band" x="{x}" y="18" width="{width}" height="{y - 40}"/>' for x, width in self._bands()]
        axis = list(self._axis(y - 16))
        body = "".join([*bands, *self._phases(y - 22), *parts, *axis])
        return f'<svg viewBox="0 0 {_WIDTH} {y + 8}" role="img" aria-label="The run over time">{_HATCH}{body}</svg>'

    # Faults

    def _bands(self) -> Iterator[tuple[float, float]]:
        """Yield (x, width) of the background bands that mark when any fault was active."""
        end = -1.0
        for fault in sorted(self._db.faults, key=lambda fault: fault.began):
            began = max(self.x(fault.began), end)
            ended = self.x(fault.ended)
            if ended > began:
                yield began, round(ended - began, 1)
                end = ended

    def _fault_width(self, fault: FaultSpan) -> float:
        """Return the width of a fault's box in pixels, including its label if that does not fit inside."""
        inside = (fault.ended - fault.began) * self._per_second
        label_width = len(fault.what) * _CHARACTER_WIDTH + 10
        if self._crowded:
            return max(inside, 4)
        return inside if inside > label_width else inside + label_width

    @property
    def _crowded(self) -> bool:
        """Whether there are too many faults to label each."""
        return len(self._db.faults) > 24

    def _faults(self, top: int) -> Iterator[str]:
        if not self._db.faults:
            yield _text(_LEFT, top + 12, "none", "quiet")
        for lane, faults in enumerate(self._lanes):
            for fault in faults:
                x = self.x(fault.began)
                y = top + lane * 20
                width = max(self.x(fault.ended) - x, 3)
                tip = f"{fault.what} ({', '.join(fault.nodes)}), {fault.began:.1f} to {fault.ended:.1f} s"
                yield _box("fault", x, y, width, 16, tip)
                if not self._crowded:
                    yield self._name(fault, x, width, y + 12)

    def _name(self, fault: FaultSpan, x: float, width: float, y: float) -> str:
        """Return the fault's label, placed inside its box or next to it."""
        label_width = len(fault.what) * _CHARACTER_WIDTH + 10
        if width > label_width:
            return _text(x + 5, y, fault.what, "on-fault")
        if x + width + label_width > _WIDTH:
            return _text(x - 5, y, fault.what, "beside end")
        return _text(x + width + 5, y, fault.what, "beside")

    def _phases(self, height: int) -> Iterator[str]:
        for name in ("healed", "drain"):
            if name in self._db.phases:
                x = self.x(self._db.phases[name])
                yield f'<line class="phase" x1="{x}" x2="{x}" y1="2" y2="{height}"/>'
                yield _text(x - 4, 10, name, "end") if name == "healed" else _text(x + 4, 10, name, "quiet")

    # Charts of client operations

    def _throughput(self, top: int) -> Iterator[str]:
        height = 170
        rates = [
            (bucket, ok / self._bucket, bad / self._bucket)
            for bucket, ok, bad in self._db.query(_DONE, self._bucket, self._began)
        ]
        maximum = _round_up(max((ok + bad for _, ok, bad in rates), default=1.0))
        for value in (0.0, maximum / 2, maximum):
            yield from self._grid(top + height * (1 - value / maximum), f"{value:,.0f}")
        for bucket, ok, bad in rates:
            x = self.x(bucket * self._bucket)
            width = round(self._bucket * self._per_second + 0.15, 2)
            for kind, low, high in (("ok", 0.0, ok), ("bad", ok, ok + bad)):
                if high > low:
                    y = top + height * (1 - high / maximum)
                    tall = height * (high - low) / maximum
                    yield _box(kind, x, y, width, tall)
        yield from self._longest(top + height)

    def _longest(self, y: int) -> Iterator[str]:
        """Draw a marker for the longest interval without a successful operation."""
        window = max(cluster_health.success_gaps(self._db), key=lambda window: window.seconds, default=None)
        if window is not None and window.seconds >= 0.5:
            x = self.x(window.began)
            end = self.x(window.ended)
            yield f'<path class="gap" d="M{x} {y - 5}v5H{end}v-5"/>'
            label = f"{window.seconds:.1f} s without success"
            middle = min((x + end) / 2, _WIDTH - len(label) * _CHARACTER_WIDTH / 2 - 5)
            yield _text(middle, y - 9, label, "gap-text")

    def _latency(self, top: int) -> Iterator[str]:
        height = 130
        low = math.log10(_LATENCIES[0])
        high = math.log10(_LATENCIES[-1])

        def y(seconds: float) -> float:
            fraction = (min(max(math.log10(max(seconds, 1e-9)), low), high) - low) / (high - low)
            return round(top + height * (1 - fraction), 1)

        for value in _LATENCIES:
            yield from self._grid(y(value), f"{value:g} s" if value >= 1 else f"{value * 1000:g} ms")
        lines: dict[str, list[tuple[float, float]]] = {"p50": [], "p99": []}
        for bucket, rows in groupby(self._db.query(_DURATIONS, self._bucket), key=lambda row: row[0]):
            seconds = [seconds for _, seconds in rows]
            for name, share in (("p50", 0.5), ("p99", 0.99)):
                lines[name].append(((bucket + 0.5) * self._bucket, seconds[int(len(seconds) * share)]))
        for name, points in lines.items():
            yield f'<path class="line {name}" d="{self._path(points, y)}"/>'

    def _path(
        self, points: Sequence[tuple[float, float]], y: Callable[[float], float], gap: float | None = None
    ) -> str:
        """Return the SVG path of a line, with gaps where there are no values."""
        parts = []
        last = -math.inf
        for at, value in points:
            parts.append(f"{'L' if at - last <= (gap or self._bucket * 1.6) else 'M'}{self.x(at)} {y(value)}")
            last = at
        return "".join(parts)

    # Charts of the nodes

    @property
    def _nodes(self) -> list[str]:
        return [node for (node,) in self._db.query("SELECT DISTINCT node FROM sample ORDER BY node")]

    def _leaders(self, top: int) -> Iterator[str]:
        for row, node in enumerate(self._nodes):
            y = top + row * 26
            yield _text(_LEFT - 8, y + 15, node, "end")
            for segment in self._segments(node):
                x = self.x(segment.began)
                width = max(self.x(segment.ended) - x, 1)
                tip = f"{node}: {segment.state}, term {segment.term}, {segment.began:.1f} to {segment.ended:.1f} s"
                yield _box(segment.state, x, y, width, 20, tip)
                label = next((label for label in _labels(segment) if len(label) * _CHARACTER_WIDTH + 8 < width), None)
                if label is not None:
                    yield _text(x + 5, y + 14, label, f"on-{segment.state}")

    def _segments(self, node: str) -> Iterator[Segment]:
        """Yield the intervals in which the node's state (leader, follower, silent or down) does not change."""
        query = "SELECT at, up, role, term FROM sample WHERE node = ? ORDER BY at"
        current: Segment | None = None
        for at, up, role, term in self._db.query(query, node):
            state = {None: "silent", "leader": "leader"}.get(role, "follower") if up else "down"
            if current is not None and (state, term if state == "leader" else None) == (current.state, current.term):
                continue
            if current is not None:
                yield current._replace(ended=at)
            current = Segment(at, at, state, term if state == "leader" else None)
        if current is not None:
            yield current._replace(ended=self._ended)

    def _measure(self, limit: cluster_health.ResourceLimit) -> Callable[[int], Iterator[str]]:
        """Return a function that draws the use of one resource (memory, descriptors or disk), with a line per node."""

        def draw(top: int) -> Iterator[str]:
            column = limit.column
            query = f"SELECT at, {column} FROM sample WHERE node = ? AND {column} IS NOT NULL ORDER BY at"
            maximum = _round_up(float(self._db.scalar(f"SELECT max({column}) FROM sample") or 1) / limit.unit)

            def y(value: float) -> float:
                return round(top + 90 * (1 - value / maximum), 1)

            for value in (0.0, maximum):
                yield from self._grid(y(value), f"{value:,.0f}" + (" MiB" if limit.unit > 1 else ""))
            for index, node in enumerate(self._nodes):
                points = [(at, value / limit.unit) for at, value in self._db.query(query, node)]
                path = self._path(points[:: max(len(points) // 500, 1)], y, gap=30.0)
                yield f'<path class="line node{index % 5}" d="{path}"><title>{node}</title></path>'

        return draw

    # Axes

    def _grid(self, y: float, label: str) -> Iterator[str]:
        yield f'<line class="grid" x1="{_LEFT}" x2="{_RIGHT}" y1="{y:.1f}" y2="{y:.1f}"/>'
        yield _text(_LEFT - 8, y + 4, label, "end")

    def _axis(self, y: int) -> Iterator[str]:
        step = next(step for step in (1, 2, 5, 10, 20, 60, 120, 300, 600, 1800, 36000) if self._seconds / step <= 14)
        for at in range(-(-int(self._began) // step) * step, int(self._ended) + 1, step):
            if at >= self._began:
                yield _text(self.x(at), y + 10, _time(at) if step >= 60 else f"{at} s", "tick")


_HATCH: Final = (
    '<defs><pattern id="hatch" width="6" height="6" patternUnits="userSpaceOnUse" patternTransform="rotate(45)">'
    '<rect class="hatch-ground" width="6" height="6"/><line class="hatch" x1="0" y1="0" x2="0" y2="6"/></pattern>'
    "</defs>"
)


def _time(seconds: int) -> str:
    return f"{seconds // 60}:{seconds % 60:02}"


def _box(kind: str, x: float, y: float, width: float, height: float, tip: str = "") -> str:
    shape = f'<rect class="{kind}" x="{x}" y="{y:.1f}" width="{width:.2f}" height="{height:.1f}"'
    return f"{shape}><title>{escape(tip)}</title></rect>" if tip else f"{shape}/>"


def _text(x: float, y: float, label: str, kind: str) -> str:
    return f'<text class="{kind}" x="{x:.1f}" y="{y:.1f}">{escape(label)}</text>'


def _labels(segment: Segment) -> tuple[str, ...]:
    """Return possible labels for the segment, the longest first."""
    if segment.state == "leader":
        return f"leader, term {segment.term}", f"term {segment.term}", str(segment.term)
    return {"down": ("down",), "silent": ("no answer",), "follower": ()}[segment.state]


def _lanes(faults: Iterable[FaultSpan], seconds: Callable[[FaultSpan], float]) -> list[list[FaultSpan]]:
    """Arrange faults in rows, so that they do not overlap."""
    lanes: list[list[FaultSpan]] = []
    ends: list[float] = []
    for fault in sorted(faults, key=lambda fault: fault.began):
        lane = next((lane for lane, end in enumerate(ends) if end <= fault.began), len(lanes))
        if lane == len(lanes):
            lanes.append([])
            ends.append(0.0)
        lanes[lane].append(fault)
        ends[lane] = fault.began + seconds(fault)
    return lanes


def _round_up(value: float) -> float:
    """Round up to 1, 2 or 5 times a power of 10."""
    power = float(10 ** math.floor(math.log10(max(value, 1.0))))
    return next(step * power for step in (1.0, 2.0, 5.0, 10.0) if step * power >= value)
