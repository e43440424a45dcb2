"""Lets a member ask for a re-seed if it needs a snapshot that does not fit beside its outdated data.

The member keeps running, with its data and its vote, and repeats the request in a peer message. Once the leader has
committed the change, the member is excluded like any replaced folder. It then confirms the approval as a damaged node
does, before it deletes anything.
"""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

import msgspec
import structlog

from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.members.members import Members
from raftq.replication.network.wire import Hello, ReseedDecision, ReseedRequest
from raftq.replication.peer_messages import OutdatedRequest, OutdatedResponse
from raftq.replication.registry import Registry
from raftq.replication.replica import Reseed
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.reseed.conditions import OUTDATED, replace_command

#: A request that has no response for this long is reported as undecided. Requests are repeated each second.
_UNANSWERED_SECONDS: Final = 5.0
_UNDECIDED: Final = "a leader must agree"

_log = structlog.get_logger("raftq.replica")


class OutdatedNode:
    def __init__(
        self,
        config: ReplicaConfig,
        raft: ExtendedRaft,
        members: Members,
        decide: Callable[[Hello, ReseedRequest], ReseedDecision],
    ) -> None:
        self._config = config
        self._raft = raft
        self._members = members
        self._decide = decide
        self._since = self._asked_at = self._answered_at = float("-inf")
        self._reason = ""

    def register(self, registry: Registry) -> None:
        registry.in_cycle(self._on_request, OutdatedRequest)
        registry.in_cycle(self._on_answer, OutdatedResponse)

    def ask(self, request: ReseedRequest) -> None:
        """Send the request to the leader. Call this each second, for as long as the snapshot does not fit."""
        now = self._raft.clock()
        leader = self._raft.leader
        if leader is None or leader == self._raft.id:
            return
        if now - self._asked_at > _UNANSWERED_SECONDS:
            self._since = self._answered_at = now
        self._asked_at = now
        self._members.peers.send([leader], {"type": "outdated", "request": msgspec.msgpack.encode(request)})
        if now - self._answered_at > _UNANSWERED_SECONDS:
            self._report(_UNDECIDED)

    def reports(self) -> list[Reseed]:
        """Return this node's own state while the leader does not respond to its request."""
        config = self._config
        now = self._raft.clock()
        if self._reason != _UNDECIDED or now - self._asked_at > _UNANSWERED_SECONDS:
            return []
        command = replace_command(config.node_id, config.peer_address)
        return [Reseed(config.node_id, "waiting", OUTDATED, now - self._since, command, _UNDECIDED)]

    def _on_request(self, node: str, message: OutdatedRequest) -> None:
        hello = self._members.hello_of(node)
        if hello is None or node not in self._raft.snapshot_candidates():
            return
        with suppress(msgspec.DecodeError, RecursionError, UnicodeError):
            request = msgspec.msgpack.decode(message["request"], type=ReseedRequest)
            request = msgspec.structs.replace(request, cause=OUTDATED, uuid=hello.node_uuid, boot=hello.boot)
            self._members.peers.send([node], {"type": "outdated_answer", "reason": self._decide(hello, request).reason})

    def _on_answer(self, _node: str, message: OutdatedResponse) -> None:
        self._answered_at = self._raft.clock()
        self._report(message["reason"])

    def _report(self, reason: str) -> None:
        if reason and reason != self._reason:
            _log.warning(f"a new copy does not fit beside this node's outdated data. It waits to replace it: {reason}")
        self._reason = reason
