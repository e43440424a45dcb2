"""A compact time series of one queue's statistics over a day: fine resolution for the last hour, coarse before that.

Time is divided into sampling intervals, called steps. A series has a sample, called a row, only for steps in which its
queue changed. Invariant: a series is immutable, and an update returns a new series. So a thread can write it to disk
while sampling continues.
"""

import zlib
from collections.abc import Callable, Iterable, Sequence
from itertools import accumulate, chain
from operator import add
from struct import Struct
from typing import NamedTuple

import msgspec

HOUR_MS = 3_600_000
DAY_MS = 24 * HOUR_MS
#: The fields of one sample: the number of messages in three states at the end of the sampling interval, then four
#: counts of events within that interval.
FIELDS = ("ready", "leased", "delayed", "enqueued", "acked", "failed", "dead_lettered")
_STATE_FIELDS = 3
_COUNTER_FIELDS = len(FIELDS) - _STATE_FIELDS
_ROW_WIDTH = 1 + len(FIELDS)

#: One sample: the number of its sampling interval (counted from 1970), followed by the values of FIELDS.
Row = tuple[int, ...]
#: The values of FIELDS for one period. None means that the node was down.
Values = list[int | None]

_totals = Struct(f"<{_COUNTER_FIELDS}Q")
_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[int]).decode


class Resolution(NamedTuple):
    """Length of a sampling interval in milliseconds: `small_ms` within the last hour, `large_ms` for older data."""

    small_ms: int
    large_ms: int

    @property
    def ratio(self) -> int:
        return self.large_ms // self.small_ms


class Series(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, gc=False):
    #: Log index at which the queue was created. Distinguishes it from an earlier queue with the same name.
    created_index: int
    #: Running totals of the four event counters (enqueued, acked, failed, dead-lettered) at the last sample, packed as
    #: 64-bit integers. The next sample stores the increase since these totals.
    totals: bytes
    #: Number of the sampling interval of the last sample, counted from 1970.
    last_step: int = 0
    #: The samples of the last hour as concatenated msgpack integers. Each sample has the number of sampling intervals
    #: since the previous sample, then the values of FIELDS.
    rows: bytes = b""
    row_count: int = 0
    #: The samples from before the last hour, compressed. Although they are coarser, their times are also counted in
    #: intervals of `Resolution.small_ms`.
    old_rows: bytes = b""
    #: A series whose first event counter counts rejected messages, or None if there were none. It is separate, because
    #: the rows in stored files have a fixed number of fields.
    rejections: Series | None = None

    def with_row(self, resolution: Resolution, step: int, states: Sequence[int], totals: Sequence[int]) -> Series:
        """Return a copy of the series with a new sample for the sampling interval number `step`.

        `states` has the ready, leased and delayed counts, and `totals` has the running totals of the four event
        counters.
        """
        previous = _totals.unpack(self.totals)
        step = max(step, self.last_step)
        counts = [max(now - then, 0) for now, then in zip(totals, previous, strict=True)]
        # Old samples are merged once in each coarse interval, which is slower than appending. Offsetting the time by
        # `created_index`, which differs between queues, keeps the queues from all merging at the same moment.
        is_due = (step + self.created_index) // resolution.ratio != (
            self.last_step + self.created_index
        ) // resolution.ratio
        base = self._downsampled(resolution, step) if is_due else self
        row = _encode_items((step - base.last_step, *states, *counts))
        # Never let the stored totals decrease. The given totals can be lower on a node that has just restarted, and has
        # not yet reapplied all log entries that it had applied before.
        new_totals = _totals.pack(*map(max, totals, previous, strict=False))
        return Series(self.created_index, new_totals, step, base.rows + row, base.row_count + 1, base.old_rows)

    def _downsampled(self, resolution: Resolution, now: int) -> Series:
        """Return a copy of the series in which samples older than an hour are merged into intervals of `large_ms`."""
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
            # Transpose the samples before compressing, so that the values of each field are adjacent.
            zlib.compress(_encode([*chain(*zip(*_delta_encode([*old.values()]), strict=True))]), 1),
        )

    def _decode_recent(self) -> list[Row]:
        header = b"\xdd" + (self.row_count * _ROW_WIDTH).to_bytes(4)  # msgpack header of an array with this length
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
        """Return the values of `count` periods, each `stride` sampling intervals long.

        The last period ends with the interval number `until`. `steps_down` takes an interval number, and returns for
        how many intervals up to it the node was down. Events that were counted after a downtime are spread evenly over
        that downtime.
        """
        begin = until - count * stride
        rows = self._decode_recent()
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
    """Return a series without samples, whose event counts start from `totals`."""
    return Series(created_index, _totals.pack(*totals))


def constant_series(states: Sequence[int]) -> Series:
    """Return the series of a queue that has not changed for more than a day."""
    return Series(0, bytes(_totals.size), 0, _encode_items((0, *states, *[0] * _COUNTER_FIELDS)), 1)


def _encode_items(numbers: Sequence[int]) -> bytes:
    """Encode numbers as msgpack without the array header.

    Slicing also frees the spare capacity that `encode` allocates.
    """
    return _encode(numbers)[1 if len(numbers) < 16 else 3 :]


def _delta_encode(rows: Sequence[Row]) -> list[Row]:
    """Replace each sample's time (an interval number) with the number of intervals since the previous sample."""
    return [(row[0] - previous, *row[1:]) for row, previous in zip(rows, [0, *(row[0] for row in rows)], strict=False)]


def _delta_decode(rows: Iterable[Row]) -> list[Row]:
    """Restore each sample's absolute time (an interval number): the inverse of `_delta_encode`."""
    deltas = list(rows)
    return [(step, *row[1:]) for row, step in zip(deltas, accumulate(row[0] for row in deltas), strict=True)]


def _merge_periods(rows: Iterable[Row], stride: int) -> dict[int, Row]:
    """Merge samples into one sample for each period of `stride` sampling intervals, keyed by the period's last
    interval.

    A merged sample has the latest ready, leased and delayed counts, and the sums of the event counts.
    """
    periods: dict[int, Row] = {}
    for row in rows:
        end = -(-row[0] // stride) * stride
        previous = periods.get(end)
        counts = row[1 + _STATE_FIELDS :]
        if previous is not None:
            counts = tuple(map(add, counts, previous[1 + _STATE_FIELDS :], strict=False))
        periods[end] = (end, *row[1 : 1 + _STATE_FIELDS], *counts)
    return periods


def _spread_counts(values: list[Values], periods_down: int) -> None:
    """Spread the event counts of the last period evenly over it and the `periods_down` periods before it."""
    last = values[-1]
    for offset in range(_STATE_FIELDS, len(FIELDS)):
        total = last[offset] or 0
        for number, period in enumerate(values[-1 : -periods_down - 2 : -1]):
            period[offset] = total * (number + 1) // (periods_down + 1) - total * number // (periods_down + 1)
