"""The packed messages of an enqueue, as commands carry them and as features see them before they are stored."""

import msgspec


class EnqueuePart(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """The messages of one enqueue that have the same priority and delay, packed by `message_format.pack`."""

    #: 0 to 9. Higher priorities are delivered first.
    priority: int
    #: Time until the messages are ready. None: use the queue's default delay.
    delay_ms: int | None
    #: The packed messages (see `message_format`): at most 64 KiB, or a single larger message.
    blob: bytes
    #: Index of each message in the client's request. Set only if the request was split into several `EnqueuePart`s.
    request_indexes: list[int] | None = None
    #: The dedup id of each message, or None for a message without one. The whole field is None if no message has an id.
    dedup_ids: list[str | None] | None = None
    #: The replace key of each message, or None for a message without one. The whole field is None if no message has a
    #: key.
    replace_keys: list[str | None] | None = None
