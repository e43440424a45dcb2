"""The summary of a full archive file: which series it has, with their ranges.

Summaries stay on disk, because their size grows with the number of queues. Memory holds only a small filter for each
file, with which most files that lack a queue are skipped.
"""

import re
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftq.queues.archive.records import Series

_FILTER_BYTES_PER_QUEUE = 16
_FILTER_BYTES_MAX = 4096
#: An encoded `Summary`: a msgpack array of eight unsigned integers.
_ENCODED_SUMMARY: Final = re.compile(rb"\x98(?:[\x00-\x7f]|\xcc.|\xcd.{2}|\xce.{4}|\xcf.{8}){8}", re.DOTALL)


class Summary(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """The sums and ranges over all chunks of a series in one file. The fields mean the same as in `segment.Chunk`."""

    size: int
    messages: int
    first_index: int
    last_index: int
    first_ms: int
    last_ms: int
    first_number: int
    last_number: int


_decode_all = msgspec.msgpack.Decoder(tuple[int, list[tuple[Series, Summary]]]).decode


def encode(file_bytes: int, summaries: Mapping[Series, Summary]) -> bytes:
    return msgspec.msgpack.encode((file_bytes, list(summaries.items())))


def describes(encoded: bytes, file_bytes: int) -> bool:
    """Return whether the summaries were made for a file of this size."""
    return encoded.startswith(msgspec.msgpack.encode(file_bytes), 1)


def decode(encoded: bytes) -> dict[Series, Summary]:
    return dict(_decode_all(encoded)[1])


def find(encoded: bytes, series: Series) -> Summary | None:
    """Return the summary of one series. A search of the bytes is much faster than decoding all summaries."""
    key = b"\x92" + msgspec.msgpack.encode(series)  # the start of the pair (series, summary)
    start = encoded.find(key)
    found = None if start < 0 else _ENCODED_SUMMARY.match(encoded, start + len(key))
    return None if found is None else msgspec.msgpack.decode(found[0], type=Summary)


class QueueFilter:
    """A Bloom filter with one hash function: it contains all the given queue keys, and some others."""

    def __init__(self, queues: Collection[str]) -> None:
        self._bits = bytearray(min(_FILTER_BYTES_PER_QUEUE * len(queues) + 1, _FILTER_BYTES_MAX))
        for queue in queues:
            index, bit = self._position(queue)
            self._bits[index] |= 1 << bit

    def __contains__(self, queue: str) -> bool:
        index, bit = self._position(queue)
        return bool(self._bits[index] >> bit & 1)

    def _position(self, queue: str) -> tuple[int, int]:
        return divmod(xxh3_64_intdigest(queue.encode()) % (8 * len(self._bits)), 8)
