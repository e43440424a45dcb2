"""Derives the identity that a copy carries. The results must never change, or a second run would add duplicates.

An identity is a hash of where the original was stored, followed by its sequence number and a time. So the identities
of one queue are consecutive keys, which keeps the writes of a large repair sequential.
"""

from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec

from raftq.queues import message_format
from raftq.queues.features.queue_export import MessageCopy

_HASH_BYTES: Final = 10
#: The highest bit of the sequence number, which no queue reaches.
_HAS_SIGNAL: Final = 0x80


@lru_cache(256)
def _hash(*names: str | int | bytes) -> bytes:
    return blake2b(msgspec.msgpack.encode(names), digest_size=_HASH_BYTES).digest()


def of_position(scope: str, queue: str, queue_number: int, number: int, at_ms: int) -> bytes:
    """The time tells apart two messages to which a recovery, or a deposed leader, has given the same id."""
    return _hash(scope, queue, queue_number) + number.to_bytes(8, "big") + at_ms.to_bytes(6, "big")


def of_copy(copy: MessageCopy, cluster_id: str, queue: str, salt: str) -> bytes:
    """Return the identity of an exported message. `queue` is the key of its whole queue.

    A message that is itself a copy stands for its original. A `salt` other than "" makes a new identity.

    So does a signal: an earlier copy may lack its value. That change is a bit, so a copy of the copy keeps it.
    """
    message = copy.message
    identity = copy.identity or of_position(
        cluster_id, queue, copy.queue_number, message.number, message.enqueued_at_ms
    )
    return salted(with_signal_mark(identity, message.data), salt)


def with_signal_mark(identity: bytes, data: bytes) -> bytes:
    """Set the bit that `of_copy` describes, if the packed message has got its signal."""
    return signal_marked(identity) if message_format.has_signal(data) else identity


def signal_marked(identity: bytes) -> bytes:
    marked = bytearray(identity)
    marked[_HASH_BYTES] |= _HAS_SIGNAL
    return bytes(marked)


def salted(identity: bytes, salt: str) -> bytes:
    return _hash(identity[:_HASH_BYTES], salt) + identity[_HASH_BYTES:] if salt else identity
