"""Remembers whether this data folder has founded its cluster, or has joined it.

The first configuration of a cluster lists its voters without uuids. Only a founding folder may take such a voter for
itself. The setting `join` cannot decide that, because operators change it later.
"""

from raftq.replication.raft import membership, metadata_keys
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.registry import Registry, StoredState
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record


class FolderOrigin(StoredState):
    def __init__(self, config: ReplicaConfig, environment: Environment) -> None:
        self._stored = stored = environment.log.named.get(metadata_keys.FOUNDERS)
        #: The configuration before the first entry of the log. It is empty in a folder that has joined.
        self.founders = membership.bootstrap({} if config.join else config.members)
        if stored and environment.log.last > FIRST_INDEX:
            self.founders = membership.decode(stored)
        elif (base := environment.value(metadata_keys.MEMBERSHIP)) is not None:
            index, configuration = membership.decode_base(base)
            if index == 0:  # a restore has written the first configuration
                self.founders = configuration
        self.folder = membership.Folder(config.node_uuid, is_founder=config.node_id in self.founders.members)

    def register(self, registry: Registry) -> None:
        registry.store(self)
        if self._stored != self.founders.encode():
            self.save(now=True)

    def add_to(self, record: Record) -> None:
        record.named[metadata_keys.FOUNDERS] = self.founders.encode()
