"""The figures of one queue over a day, packed: small steps in the last hour, large ones before.

A series has a row only for a step in which its queue changed. Invariant: a series never changes, another one replaces
it. So a thread can write it to disk meanwhile.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain
from operator import add
from struct import Struct
from typing import NamedTuple

import msgspec

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
#: Numbers of messages in each state at the end of a step, and what was counted within it.
FIELDS = ("ready", "leased", "delayed", "enqueued", "acked", "failed", "dead_lettered")
_STATE_FIELDS = 3
_COUNTER_FIELDS = len(FIELDS) - _STATE_FIELDS
_ROW_WIDTH = 1 + len(FIELDS)

#: The number of a step since 1970, and the values of FIELDS at its end.
Row = tuple[int, ...]
#: The values of FIELDS. None: the node was away.
Values = list[int | None]

_totals = Struct(f"<{_COUNTER_FIELDS}Q")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[int]).decode


class Resolution(NamedTuple):
    """How many milliseconds a step takes: in the last hour, and before."""

    small_ms: int
    large_ms: int

    @property
    def ratio(self) -> int:
        return self.large_ms // self.small_ms


class Series(msgspec.Struct, frozen=True, array_like=True, gc=False):
    #: Index of the entry that created the queue. It tells a queue from an earlier one with the same name.
    created_index: int
    #: Totals behind the last of FIELDS at the last row.
    totals: bytes
    #: Step of the last row.
    last_step: int = 0
    #: Numbers in msgpack, row after row: the steps since the row before it, and the fields.
    rows: bytes = b""
    row_count: int = 0
    #: Rows from before the last hour, compressed. They count small steps, too.
    old_rows: bytes = b""

    def with_row(self, resolution: Resolution, step: int, states: Sequence[int], totals: Sequence[int]) -> Series:
        """Return the series with another row."""
        previous, step = _totals.unpack(self.totals), max(step, self.last_step)
        counts = [max(now - then, 0) for now, then in zip(totals, previous, strict=True)]
        # Not all queues at once, because this takes longer than the rest.
        is_due = (step + self.created_index) // resolution.ratio != (
            self.last_step + self.created_index
        ) // resolution.ratio
        base = self._downsampled(resolution, step) if is_due else self
        row = _encode_items((step - base.last_step, *states, *counts))
        # A node that has just started may still lack entries that it had applied before.
        new_totals = _totals.pack(*map(max, totals, previous))
        return Series(self.created_index, new_totals, step, base.rows + row, base.row_count + 1, base.old_rows)

    def _downsampled(self, resolution: Resolution, now: int) -> Series:
        """Return the series with large steps for the rows that are older than an hour."""
        rows = self._decode_recent()
        cutoff = (now - HOUR_MS // resolution.small_ms) // resolution.ratio * resolution.ratio
        old_count = sum(row[0] <= cutoff for row in rows)
        if not old_count:
            return self
        day = now - DAY_MS // resolution.small_ms
        old = _merge_periods(
            [*(row for row in self._decode_old() if row[0] > day), *rows[:old_count]], resolution.ratio
        )
        recent = rows[old_count:]
        return Series(
            self.created_index,
            self.totals,
            recent[-1][0] if recent else 0,
            _encode_items([*chain(*_delta_encode(recent))]),
            len(recent),
            zlib.compress(_encode([*chain(*zip(*_delta_encode([*old.values()]), strict=True))]), 1),  # fields together
        )

    def _decode_recent(self) -> list[Row]:
        header = b"\xdd" + (self.row_count * _ROW_WIDTH).to_bytes(4)  # of an array with that length in msgpack
        numbers = iter(_decode(header + self.rows))
        return _delta_decode(zip(*[numbers] * _ROW_WIDTH, strict=True))

    def _decode_old(self) -> list[Row]:
        if not self.old_rows:
            return []
        numbers = _decode(zlib.decompress(self.old_rows))
        count = len(numbers) // _ROW_WIDTH
        return _delta_decode(
            zip(*(numbers[offset : offset + count] for offset in range(0, len(numbers), count)), strict=True)
        )

    def resample(self, stride: int, until: int, count: int, steps_down: Callable[[int], int]) -> list[Values]:
        """Return the values in `count` periods of `every` small steps. The last one ends with the step `until`.

        missed: returns for how many steps up to this one the node was away. What was counted in that time is spread
        evenly over it."""
        begin, rows = until - count * stride, self._decode_recent()
        if not rows or rows[0][0] > begin:
            rows = self._decode_old() + rows
        periods = _merge_periods(rows, stride)
        earlier = [row for step, row in periods.items() if step <= begin]
        states = earlier[-1][1 : 1 + _STATE_FIELDS] if earlier else None
        values: list[Values] = []
        for step in range(begin + stride, until + 1, stride):
            row = periods.get(step)
            if row is not None:
                periods_down = 0 if states is None else -(-steps_down(step - stride) // stride)
                values.append([*row[1:]])
                if periods_down:
                    _spread_counts(values, periods_down)
                states = row[1 : 1 + _STATE_FIELDS]
            elif states is None or steps_down(step):
                values.append([None] * len(FIELDS))
            else:
                values.append([*states, *[0] * _COUNTER_FIELDS])
        return values


def empty_series(created_index: int, totals: Sequence[int]) -> Series:
    """Return a series without rows."""
    return Series(created_index, _totals.pack(*totals))


def constant_series(states: Sequence[int]) -> Series:
    """Return the series of a queue that has not changed for more than a day."""
    return Series(0, bytes(_totals.size), 0, _encode_items((0, *states, *[0] * _COUNTER_FIELDS)), 1)


def _encode_items(numbers: Sequence[int]) -> bytes:
    """Return numbers in msgpack, without the head of an array. The slice also gives back what `encode` reserves."""
    return _encode(numbers)[1 if len(numbers) < 16 else 3 :]


def _delta_encode(rows: Sequence[Row]) -> list[Row]:
    """Return rows with the steps since the row before them."""
    return [(row[0] - previous, *row[1:]) for row, previous in zip(rows, [0, *(row[0] for row in rows)], strict=False)]


def _delta_decode(rows: Iterable[Row]) -> list[Row]:
    """Reverse `_differences`."""
    deltas = list(rows)
    return [(step, *row[1:]) for row, step in zip(deltas, accumulate(row[0] for row in deltas), strict=True)]


def _merge_periods(rows: Iterable[Row], stride: int) -> dict[int, Row]:
    """Return one row for each period of `every` steps, under its last step: the later states, and the sums of what was
    counted."""
    periods: dict[int, Row] = {}
    for row in rows:
        end = -(-row[0] // stride) * stride
        previous = periods.get(end)
        counts = row[1 + _STATE_FIELDS :]
        if previous is not None:
            counts = tuple(map(add, counts, previous[1 + _STATE_FIELDS :]))
        periods[end] = (end, *row[1 : 1 + _STATE_FIELDS], *counts)
    return periods


def _spread_counts(values: list[Values], periods_down: int) -> None:
    """Divide what the last period counted among itself and the `away` periods before it."""
    last = values[-1]
    for offset in range(_STATE_FIELDS, len(FIELDS)):
        total = last[offset] or 0
        for number, period in enumerate(values[-1 : -periods_down - 2 : -1]):
            period[offset] = total * (number + 1) // (periods_down + 1) - total * number // (periods_down + 1)
