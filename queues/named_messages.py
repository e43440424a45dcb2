"""Recognizes the messages that may have an external id, so that other messages need not pay for that feature.

Nothing here raises, whatever the bytes are.
"""

from __future__ import annotations

from typing import Final

from raftq.queues import message_format
from raftq.requests import EXTERNAL_ID

#: Attributes without these bytes have no external id, because the API escapes no letters.
_MARK: Final = f'"{EXTERNAL_ID}"'.encode()
#: The rarest byte of the mark. Look for it first, because the search for a single byte is many times faster.
RARE_BYTE: Final = ord("q")
#: From this average size of a blob's messages on, it is faster to read their headers than to search their bodies too.
_SEARCHED_BYTES: Final = 1024


def is_marked(data: bytes, start: int = 0) -> bool:
    """Return whether the attributes of the packed message at `start` contain the name of the attribute."""
    return data.find(_MARK, *message_format.attributes_span(data, start)) >= 0


def count_marked(blob: bytes) -> int:
    """Return at least the number of the blob's messages that have an external id. It is 0 for nearly all others."""
    count = message_format.count_valid(blob)
    if len(blob) < count * _SEARCHED_BYTES:
        return min(blob.count(_MARK), count)

    base = 4 + 4 * count
    if count <= 1:
        return count * is_marked(blob, base)
    return sum([is_marked(blob, base + start) for start in [0, *message_format.end_offsets(blob)[:-1]]])
