"""Recognizes the messages that may have an external id, so that other messages need not pay for that feature.

Nothing here raises, whatever the bytes are.
"""

from struct import unpack_from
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
    count = int.from_bytes(blob[:4], "little")
    if len(blob) < count * _SEARCHED_BYTES:
        return min(blob.count(_MARK), count)

    # This runs for each large message, so it calls no function for one without attributes.
    found = 0
    size_at = first_size_at = 4 + 4 * count + message_format.ATTRIBUTES_SIZE_OFFSET
    try:
        for end in unpack_from(f"<{count}I", blob, 4) if count else ():
            if blob[size_at] or blob[size_at + 1]:
                found += is_marked(blob, size_at - message_format.ATTRIBUTES_SIZE_OFFSET)
            size_at = first_size_at + end
    except IndexError:  # the blob is malformed
        return count
    return found
