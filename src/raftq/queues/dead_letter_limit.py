"""Finds out whether a queue's own dead letters have reached their `max_bytes`, so that it refuses producers.

A failed message makes room in its queue, and dead-lettering is never refused. So nothing else bounds a producer whose
messages all fail.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftq.common import queue_names
from raftq.queues import versions
from raftq.queues.records import QueueKey, QueueRecord
from raftq.queues.state import State


class FullDeadLetters(NamedTuple):
    #: The key of `QUEUE.dead`.
    key: QueueKey
    bytes: int
    max_bytes: int

    def describe(self) -> str:
        name = self.key.partition("/")[2]
        return f"its dead letters in {name} have {self.bytes} of at most {self.max_bytes} bytes"


def find_full(state: State, queue: QueueRecord, lookup: Callable[[str], QueueRecord | None]) -> FullDeadLetters | None:
    """Return the figures of `QUEUE.dead`, if it has reached its own `max_bytes`, or else that of `queue`.

    A dead-letter queue with another name may be shared, so it holds back nobody.

    lookup: returns the record of a queue. A query passes one that caches nothing.
    """
    if not queue.dead_lettered or state.cluster.version < versions.FULL_DEAD_LETTERS:
        return None

    key = queue_names.implicit_key(state.whole_queue_key(queue.key))
    is_own = queue.settings.dead_letter_queue in (None, key)
    dead = lookup(state.first_queue_key(key)) if is_own else None
    if dead is None:
        return None

    max_bytes = dead.settings.max_bytes or queue.settings.max_bytes
    if max_bytes is None or dead.bytes < max_bytes:
        return None
    return FullDeadLetters(key, dead.bytes, max_bytes)
