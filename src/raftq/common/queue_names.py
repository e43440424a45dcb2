"""The names of queues that are derived from the name of another queue. The state machine relies on them: never change
a result.
"""

from zlib import crc32

from raftq.requests import NAME_CHARACTERS_MAX


def with_suffix(name: str, suffix: str) -> str:
    """Append `suffix` to a queue's name. A long name is shortened, and a checksum keeps it apart from others."""
    room = NAME_CHARACTERS_MAX - len(suffix)
    if len(name) > room:
        name = f"{name[: room - 9]}-{crc32(name.encode()):08x}"
    return name + suffix


def implicit_dead_letter_queue(name: str) -> str:
    """Return the name of the queue that keeps the failed messages of a queue without `dead_letter_queue`."""
    return with_suffix(name, ".dead")


def implicit_key(key: str) -> str:
    """Return the key of `QUEUE.dead`. A key is `NAMESPACE/NAME`, and `key` is not that of a partition."""
    namespace, _, name = key.partition("/")
    return f"{namespace}/{implicit_dead_letter_queue(name)}"
