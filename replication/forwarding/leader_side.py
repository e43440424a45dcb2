"""The leader's side of commands and reads that reach followers (`forwards` is the follower's side).

The commands of a frame enter the log as if this node's own clients had sent them. Each is refused, or placed in an
entry, and the follower is told. The follower answers when it applies the entry. If it lacks the entry by then, the
leader sends it the reply, too.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from raftq.replication import replica
from raftq.replication.commands import UnknownCommand
from raftq.replication.disk_space import DiskSpace
from raftq.replication.forwarding.outcome_sender import OutcomeSender
from raftq.replication.network.peers import Peers
from raftq.replication.proposals import ForwardedProposal, Proposals, Waiter
from raftq.replication.raft.raft import Raft
from raftq.replication.raft.state import PeerMessage
from raftq.replication.replica import ChangeRefused, NotLeader, ReplicaError, TooLarge
from raftq.replication.state_machine import AppendGuard, RemoteClient, StateMachine


class _LastFrame(NamedTuple):
    """The last frame of commands that came from a node."""

    process: tuple[str, int] | None
    term: int
    #: Number after its last command.
    next_number: int


class ForwardHandler:
    def __init__(
        self,
        raft: Raft,
        peers: Peers,
        proposals: Proposals,
        disks: DiskSpace,
        *,
        check_leading: Callable[[], None],
        wall_ms: Callable[[], int],
    ) -> None:
        """`check_leading` raises ReplicaError when this node takes no commands."""
        self._raft, self._peers, self._proposals, self._disks = raft, peers, proposals, disks
        self._check_leading, self._wall_ms = check_leading, wall_ms
        self.outcomes = OutcomeSender(raft, peers, raft.clock)
        self.refuse = self.outcomes.refuse
        #: Kept when the connection is lost: each number of a process is taken once.
        self._last_frames: dict[str, _LastFrame] = {}
        #: Frames of nodes that have applied more than this one.
        self.deferred: deque[tuple[str, PeerMessage]] = deque()
        #: Node -> index of the last entry with its commands, until the node was told that it is committed.
        self._last_entry_index: dict[str, int] = {}
        self._announced_commit = 0

    def on_commands(self, node: str, message: PeerMessage, machine: StateMachine[Any]) -> None:
        """Commands of a follower have arrived."""
        first, before = message["first"], self._last_frames.get(node)
        process, term = self._process(node), self._raft.term
        if before is not None and before.process == process:
            if first < before.next_number:
                return  # a repeated or overtaken frame
            if before.term == term:  # since an earlier term, another leader may have taken what is missing here
                for number in range(before.next_number, first):
                    self.refuse(node, number, NotLeader(None))  # its frame was lost, and is ignored if it still comes
        self._last_frames[node] = _LastFrame(process, term, first + len(message["commands"]))
        self.deferred.append((node, message))
        self.admit(machine)

    def admit(self, machine: StateMachine[Any]) -> None:
        """Check the commands, and let them wait for an entry.

        A node that has applied more may know a token that this one does not know yet."""
        while self.deferred and self.deferred[0][1]["seen"] <= self._raft.applied_index:
            node, message = self.deferred.popleft()
            try:
                self._check_leading()
            except ReplicaError as error:
                self._refuse_all(node, message, error)
                continue
            now_ms = self._wall_ms()
            for number, (encoded, weight, client, token, digest) in enumerate(message["commands"], message["first"]):
                try:
                    append_guard = self._admit(machine, encoded, RemoteClient(token, digest, now_ms))
                    self._proposals.add(
                        encoded, weight, ForwardedProposal(node, number, self.refuse), client, append_guard
                    )
                except ReplicaError as error:
                    self.refuse(node, number, error)
        self.outcomes.send()

    def _admit(self, machine: StateMachine[Any], encoded: bytes, sender: RemoteClient) -> AppendGuard | None:
        """Raises ReplicaError."""
        if len(encoded) > replica.COMMAND_BYTES_MAX:
            raise TooLarge.of(encoded)
        try:
            command = machine.decode(encoded)
        except UnknownCommand as error:  # in the log it would end every node
            raise ChangeRefused(str(error)) from error
        disk_error = (
            self._disks.refusal(len(encoded), self._proposals.waiting_bytes) if self._disks.almost_full else None
        )
        return machine.admit(command, sender, disk_error)

    def _refuse_all(self, node: str, message: PeerMessage, error: ReplicaError) -> None:
        for number in range(message["first"], message["first"] + len(message["commands"])):
            self.refuse(node, number, error)

    def sender(self, token: str, digest: bytes) -> RemoteClient:
        return RemoteClient(token, digest, self._wall_ms())

    def refuse_pending(self) -> None:
        """This node does not lead any more: refuse what did not reach the log."""
        while self.deferred:
            self._refuse_all(*self.deferred.popleft(), NotLeader(None))
        self._last_entry_index.clear()
        self.outcomes.forget_all()
        self.outcomes.send()

    def on_disconnected(self, node: str) -> None:
        self._last_entry_index.pop(node, None)
        self.outcomes.forget(node)
        self.deferred = deque(frame for frame in self.deferred if frame[0] != node)

    def _process(self, node: str) -> tuple[str, int] | None:
        hello = self._peers.hello_of(node)
        return None if hello is None else (hello.node_uuid, hello.boot)

    def announce_positions(self, index: int, waiters: Sequence[Waiter] | None) -> None:
        """Tell the followers which of their commands are in the new entry. This must leave before the entry."""
        placed: dict[str, tuple[list[int], list[int]]] = {}
        for position, waiter in enumerate(waiters or ()):
            if type(waiter) is ForwardedProposal:
                numbers, positions = placed.setdefault(waiter.node, ([], []))
                numbers.append(waiter.number)
                positions.append(position)
        for node, (numbers, positions) in placed.items():
            self._last_entry_index[node] = index
            message = {"type": "placed", "term": self._raft.term, "index": index}
            self._peers.send([node], message | {"numbers": numbers, "positions": positions})

    def nodes_missing(self, index: int) -> list[str]:
        """Return the nodes whose clients wait for commands, and that lack the entry at `index`."""
        return [node for node in self._last_frames if (self._raft.match_index(node) or 0) < index]

    def announce_commit(self, *, appended: bool) -> None:
        """Tell the commit index to the followers whose clients wait for it, unless an append of this cycle does."""
        commit, before = self._raft.commit_index, self._announced_commit
        if commit == before:
            return
        self._announced_commit = commit
        if self._last_entry_index:
            waiting = [node for node, index in self._last_entry_index.items() if index > before]
            self._last_entry_index = {node: index for node, index in self._last_entry_index.items() if index > commit}
            if waiting and not appended:
                self._peers.send(waiting, {"type": "committed", "term": self._raft.term, "commit": commit})
