"""Checks the retention that implicit dead-letter queues inherit."""

from collections.abc import Collection, Iterable

from raftq.common import queue_names
from raftq.queues import versions
from raftq.queues.inherited_retention import Retentions
from raftq.queues.invariants import raise_invariant_broken
from raftq.queues.records import QueueRecord


def check(retentions: Retentions, queues: Iterable[QueueRecord], partitions: Collection[str], version: int) -> None:
    """`partitions` has the keys of all partitions."""
    by_name = {queue.key.rpartition(".")[0] if queue.key in partitions else queue.key: queue for queue in queues}
    for key, inheritance in retentions.inherited.items():
        is_allowed = version >= versions.IMPLICIT_DEAD_LETTERS and key == queue_names.implicit_key(inheritance.source)
        if not is_allowed or key not in by_name:
            raise_invariant_broken(f"{key} is no implicit dead-letter queue, and has {inheritance}")

        source = by_name.get(inheritance.source)
        if source is not None and retentions.of(source) != inheritance.retention_ms:
            raise_invariant_broken(f"{key} has {inheritance}, and its source the retention {retentions.of(source)}")
