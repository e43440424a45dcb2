"""Lets a node that runs on an empty data folder ask to take the place of its lost folder, and tells its operator how.

The request is part of the node's normal handshake. Once the leader or an operator has replaced the member by its own
name, the same handshake is admitted, and the node is a learner like any other.
"""

from collections.abc import Callable
from typing import Final

import structlog

from raftq.replication.members import peer_admission
from raftq.replication.network.wire import Refusal, ReseedRequest
from raftq.replication.raft.journal import FIRST_INDEX
from raftq.replication.raft.raft import Raft
from raftq.replication.replica import Reseed
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.reseed.conditions import replace_command

#: The advice is logged again after this long, even if nothing has changed.
_REPEAT_SECONDS: Final = 60.0
#: A refusal counts for this long. Peers are redialed every few seconds.
_CURRENT_SECONDS: Final = 10.0
_UNDECIDED: Final = "a leader must agree"

_log = structlog.get_logger("raftq.replica")


class EmptyFolder:
    def __init__(self, config: ReplicaConfig, raft: Raft, free_bytes: Callable[[], int]) -> None:
        self._config = config
        self._raft = raft
        self._free_bytes = free_bytes
        self._logged_reason = ""
        self._logged_at = float("-inf")
        #: When a peer first and last refused this node because the member has another folder.
        self._refused_since = self._refused_at = float("-inf")

    def request(self) -> ReseedRequest | None:
        """Return the request for this node's handshake, or None if it has entries or must wait for an operator."""
        config = self._config
        if not (config.reseed_empty and config.join and self._raft.journal.last_index == FIRST_INDEX):
            return None
        return ReseedRequest("empty", spare_bytes=self._free_bytes() - config.disk_reserve_bytes)

    def reports(self) -> list[Reseed]:
        """Return this node's own state while its peers refuse it, because it cannot ask the leader for a report."""
        config = self._config
        now = self._raft.clock()
        is_admitted = self._raft.leader is not None or self._raft.journal.last_index != FIRST_INDEX
        if is_admitted or now - self._refused_at > _CURRENT_SECONDS:
            return []
        command = replace_command(config.node_id, config.peer_address)
        seconds = now - self._refused_since
        reason = self._logged_reason or _UNDECIDED
        return [Reseed(config.node_id, "waiting", "empty", seconds, command, reason, config.reseed_empty)]

    def on_refused(self, refusal: Refusal) -> None:
        """Log what to do, if a peer has refused this node because the member has another data folder."""
        config = self._config
        now = self._raft.clock()
        if not (
            config.join and self._raft.journal.last_index == FIRST_INDEX and peer_admission.is_other_folder(refusal)
        ):
            return
        if now - self._refused_at > _CURRENT_SECONDS:
            self._refused_since = now
        self._refused_at = now
        reason = refusal.reseed.reason if refusal.reseed and config.reseed_empty else ""
        if reason in ("", self._logged_reason) and now - self._logged_at < _REPEAT_SECONDS:
            return
        self._logged_reason = reason or self._logged_reason
        self._logged_at = now
        waits = f"waits to copy the data: {reason or _UNDECIDED}" if config.reseed_empty else "waits"
        _log.warning(
            f"this data folder is empty, but the member {config.node_id} had another one. The node {waits}. If its "
            "volume is only not mounted, stop the node and mount it. If the old folder is lost, run: "
            f"{replace_command(config.node_id, config.peer_address)}"
        )
