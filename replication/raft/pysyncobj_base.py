"""The parts of pysyncobj that raftq uses, under plain names: role, term, vote, leader, log, and becoming a leader.

pysyncobj's attributes are private: Python stores its `__raftCurrentTerm` as `_SyncObj__raftCurrentTerm`. Here each such
name is a property of the plain one, so its code and ours use the same values. Each way into the rest of pysyncobj's
code raises `InvariantBroken`.
"""

from __future__ import annotations

from collections.abc import Callable
from operator import attrgetter
from typing import Any, Final, Literal, NoReturn

import pysyncobj
from pysyncobj.node import Node
from pysyncobj.syncobj import _COMMAND_TYPE, _RAFT_STATE
from pysyncobj.transport import Transport
from pysyncobj.version import VERSION

from raftq.replication.raft.journal import NO_OP, Journal

Role = Literal["leader", "follower", "candidate"]

PYSYNCOBJ_VERSION: Final = "0.3.17"

#: Private methods that run, or that are overridden here.
_RELIED_ON: Final = (
    "onBecomeLeader", "setState", "getCurrentLogIndex", "sendAppendEntries", "generateRaftTimeout", "onMessageReceived",
    "applyLogEntries", "doApplyCommand", "tryLogCompaction",
)  # fmt: skip

_ROLES: Final[dict[int, Role]] = {
    _RAFT_STATE.LEADER: "leader",
    _RAFT_STATE.FOLLOWER: "follower",
    _RAFT_STATE.CANDIDATE: "candidate",
}


class InvariantBroken(Exception):
    """Raft's safety is broken on this node. It stops, because it cannot trust its log any more."""


class _UnusedTransport(Transport):  # type: ignore[misc]
    """The transport given to pysyncobj. It never sends: `Raft` queues its own messages."""

    def __init__(self) -> None:
        super().__init__(None, None, [])

    def send(self, node: Node, message: dict[str, Any]) -> bool:
        raise InvariantBroken(f"pysyncobj sent {message['type']!r} to {node}: an override is missing")


def _alias(name: str) -> property:
    return property(attrgetter(name), lambda self, value: setattr(self, name, value))


def _blocked(what: str) -> Callable[..., NoReturn]:
    def fail(*_arguments: object) -> NoReturn:
        raise InvariantBroken(f"pysyncobj's {what} was called")

    return fail


class PysyncobjBase(pysyncobj.SyncObj):  # type: ignore[misc]
    role: Role
    #: `role`, for the many places that ask only this.
    is_leader: bool
    term: int
    #: The node for which this one voted in `term`.
    vote: str | None
    leader: str | None
    journal: Journal
    #: Leader: index of the no-op entry with which its term began.
    no_op_index: int
    #: Follower or candidate: when it campaigns.
    election_at: float

    def __init__(self, node_id: str) -> None:
        conf = pysyncobj.SyncObjConf(autoTick=False, dynamicMembershipChange=False)
        super().__init__(Node(node_id), [], conf, transport=_UnusedTransport())
        # pysyncobj has now set each plain attribute through its own name.
        missing = [name for name in PysyncobjBase.__annotations__ if name not in self.__dict__]
        missing += [name for name in _RELIED_ON if not hasattr(pysyncobj.SyncObj, f"_SyncObj__{name}")]
        if missing or VERSION != PYSYNCOBJ_VERSION or NO_OP[0] != _COMMAND_TYPE.NO_OP:
            raise InvariantBroken(f"pysyncobj {VERSION} is not {PYSYNCOBJ_VERSION}; missing: {', '.join(missing)}")

    def _become(self, role: Role) -> None:
        self.role, self.is_leader = role, role == "leader"

    def _become_leader(self) -> None:
        """Become the leader of this term, add a no-op entry, and call `broadcast`."""
        self._SyncObj__onBecomeLeader()

    def broadcast(self) -> None:
        raise NotImplementedError

    def _election_timeout(self) -> float:
        raise NotImplementedError

    # pysyncobj's names for the attributes

    _SyncObj__raftCurrentTerm = _alias("term")
    _SyncObj__votedForNodeId = _alias("vote")
    _SyncObj__raftLog = _alias("journal")
    _SyncObj__noopIDx = _alias("no_op_index")
    _SyncObj__raftElectionDeadline = _alias("election_at")
    _SyncObj__raftState = property(attrgetter("role"), lambda self, state: self._become(_ROLES[state]))
    _SyncObj__raftLeader = property(attrgetter("leader"), lambda self, node: setattr(self, "leader", node and node.id))

    # Methods that becoming a leader calls

    def _SyncObj__getCurrentLogIndex(self) -> int:
        return self.journal.last_index

    def _SyncObj__sendAppendEntries(self) -> None:
        self.broadcast()

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self._election_timeout()

    # Ways into code that must not run

    _onTick = _blocked("tick")
    _checkCommandsToApply = _blocked("proposal queue")
    _SyncObj__onMessageReceived = _blocked("message handler")
    _SyncObj__applyLogEntries = _blocked("apply loop")
    _SyncObj__doApplyCommand = _blocked("apply, which unpickles,")
    _SyncObj__tryLogCompaction = _blocked("compaction")
