"""`Provenance`: names the backup and the queue from which a restore copies."""

from collections.abc import Sequence
from typing import NamedTuple

from raftq.api.repairs import restore_schemas
from raftq.queues.views.view import View
from raftq.replication.raft import membership
from raftq.storage.snapshot import SnapshotHead


class Provenance(NamedTuple):
    """Where the messages of a restore come from."""

    #: Equal ids mean equal messages.
    content_id: str
    cluster_id: str
    #: `View.own_clock` of the backup.
    clock: int
    #: The key of the queue. For a partition, the key of its whole queue.
    queue: str
    #: The uuids of the data folders of the cluster's members.
    folders: Sequence[str] = ()
    #: The numbers of the restored queue or partitions, with which the ids of their messages begin.
    numbers: frozenset[int] = frozenset()
    #: The cluster's time when the backup was made.
    wall_ms: int = 0

    @classmethod
    def of(cls, content_id: str, head: SnapshotHead, view: View, key: str) -> Provenance:
        folders = membership.decode_base(head.membership)[1].folders() if head.membership else []
        keys = [f"{key}.{index}" for index in range(view.partitions(key) or 0)] or [key]
        numbers = frozenset(map(view.number_of, keys))
        return cls(content_id, head.cluster_id, view.own_clock, view.names(key)[-1], folders, numbers, view.wall_ms)

    def scope_in(self, state: restore_schemas.RestoreTarget) -> str:
        """Return the name of the backup's cluster in the identities of copies."""
        return state.scope or self.cluster_id

    def clock_name(self, clock: int) -> str:
        """Return the name of one of the cluster's clocks in other clusters. Its id alone may not be unique."""
        return f"{self.cluster_id}/{min(self.folders, default=self.content_id)}/{clock}"
