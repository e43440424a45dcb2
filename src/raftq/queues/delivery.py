"""The data types that describe leased messages: as ranges in the reply to a lease, and one by one for the worker."""

import msgspec


class LeasedRange(msgspec.Struct, array_like=True, gc=False):
    """Leased messages with the sequence numbers `first` to `first + count - 1` in one queue and priority, with equal
    delivery and failure counts.
    """

    priority: int
    first: int
    count: int
    #: Number of deliveries so far, including this delivery.
    deliveries: int
    failures: int


class Delivery(msgspec.Struct, gc=False, frozen=True, omit_defaults=True):
    """A leased message with everything that its worker receives."""

    priority: int
    number: int
    #: Number of deliveries so far, including this delivery.
    deliveries: int
    failures: int
    enqueued_at_ms: int
    #: The packed message. Decode it with `message_format.unpack_message`.
    data: bytes
    #: The reason given with the message's last nack in this queue, if any. See `message_format.Extension.last_reason`.
    nack_reason: str | None = None
    #: The progress that an earlier attempt reported last, as JSON text, or b"".
    progress: bytes = b""
    #: Key of the batch (a group of jobs that complete together) to which the message belongs. "" if the message is in
    #: no batch, but other messages are to be enqueued when it completes. None if neither applies.
    batch: str | None = None
    #: True if nothing will read the job's result: its batch retains no results, and no follow-up job receives it.
    drops_result: bool = False
    #: True if the message is a part of a named batch, and a follow-up of its own gets its result.
    part_passes_result: bool = False
    #: Wall time at which the message expires, or None. See `views/expiry_times.py`.
    expires_at_ms: int | None = None
