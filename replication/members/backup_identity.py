"""Keeps nodes apart that were restored from different backups.

Raft assumes that two logs with the same index and term have the same history. A restore creates that history outside
Raft, so nodes from different backups would confirm entries that they never stored. A restore therefore records the
identity of its backup, and the handshake compares it.

Invariants: the refusal is never final, because neither node knows which of them is wrong. A missing identity matches
every other. A node without an identity stores its leader's no later than the first entry from that leader.
"""

from collections.abc import Mapping

import structlog

from raftq.replication.network.wire import OTHER_BACKUP, Hello, Refusal
from raftq.replication.raft import metadata_keys
from raftq.replication.registry import StoredState
from raftq.storage.log_format import Record

_log = structlog.get_logger("raftq.replica")


def stored_in(named: Mapping[str, bytes]) -> str:
    """Return the identity in the named values of a log, or "" if they have none."""
    return named.get(metadata_keys.BACKUP, b"").decode()


class BackupIdentity(StoredState):
    def __init__(self, node_id: str, named: Mapping[str, bytes]) -> None:
        self._node_id = node_id
        self.value = stored_in(named)
        #: True while this node has no identity, although a peer has shown one.
        self.is_missing = False
        self._has_logged = False

    def check(self, hello: Hello) -> Refusal | None:
        """Return the refusal for a peer from another backup, or None."""
        if hello.backup in ("", self.value):
            return None
        if not self.value:
            self.is_missing = True
            return None
        reason = (
            f"the nodes {OTHER_BACKUP}: {self._node_id} from {self.value}, and {hello.node_id} from {hello.backup}. "
            "If a majority serves clients, keep its nodes. Stop each other node, move its data folder aside, and run "
            "raftq restore there with a copy of the same file, and the same options"
        )
        if not self._has_logged:
            self._has_logged = True
            _log.error(reason)
        return Refusal(reason)

    def adopt(self, value: str) -> None:
        self.value = value
        self.is_missing = False
        self.save(now=True)

    def add_to(self, record: Record) -> None:
        record.named[metadata_keys.BACKUP] = self.value.encode()
