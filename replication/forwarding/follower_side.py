"""A follower's side of commands and reads that the leader must decide (`followers` is the leader's side).

    commands      to the leader   numbered commands of this node's clients, many in one frame (work lane)
    placed        from it         the log index and position of each
    outcomes      from it         refusals, and the replies to commands whose entry this node lacks (work lane)
    committed     from it         the commit index, when no append tells it soon
    index_asked   to it           asks from which index on a read may be answered
    index         from it         the answer

A command is answered once: by the leader, by its own entry when this node applies that, or as unknown. It is unknown
when the connection, the leader or the term changes first, and when a snapshot passes its entry. It is never sent twice.
A leader that this node only believed to be silent may still answer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from raftq.replication.forwarding import error_codec
from raftq.replication.members.members import Members
from raftq.replication.network import wire
from raftq.replication.raft.proposal_batching import ProposalBatcher
from raftq.replication.raft.raft import Raft
from raftq.replication.raft.state import PeerMessage
from raftq.replication.replica import (
    Committed,
    ForwardLimitReached,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    ReplicaError,
    Token,
)
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.state_machine import StateMachine

#: On a connection that works, no message is lost. These two times only matter when one is.
_READ_RETRY_SECONDS = 1.0
_OUTCOME_TIMEOUT_SECONDS = 60.0
#: How long commands wait for a leader that has become silent.
_SILENT_SECONDS = 1.0


class _PendingCommand(NamedTuple):
    future: asyncio.Future[Committed]
    proposed_at: float


class Forwarder:
    def __init__(
        self,
        config: ReplicaConfig,
        raft: Raft,
        members: Members,
        clock: Callable[[], float],
        rand: Callable[[], float],
        machine: StateMachine[Any],
    ) -> None:
        """`clock` returns monotonic seconds, `dice` random numbers in [0, 1)."""
        self._decode_reply = msgspec.msgpack.Decoder(machine.reply_type).decode
        self._decode_details = msgspec.msgpack.Decoder(machine.details_type).decode
        self._config, self._raft, self._members, self._clock = config, raft, members, clock
        #: Number of the next command. The leader may still have commands of an earlier process of this node: a random
        #: first number keeps them apart.
        self._next_number = 1 + int(rand() * (1 << 52))
        #: Number -> a command without an answer, the oldest first.
        self._pending: dict[int, _PendingCommand] = {}
        #: Last leader and its term, and since when it is silent.
        self._last_leader: tuple[str | None, int] = (None, 0)
        self._silent_since: float | None = None
        #: Commands for the next frame. Their numbers are the last ones.
        self._unsent: list[tuple[bytes, int, str, str, bytes]] = []
        self._batcher = ProposalBatcher(clock, lambda: len(self._unsent), self._flush)
        #: How long the last answer took.
        self._last_latency = 0.0
        #: Log index -> (term, position -> number) of commands in entries that are not applied here.
        self._positions: dict[int, tuple[int, dict[int, int]]] = {}
        #: Reads that no question covers; those of the question that is on its way, its number, and when it left.
        self._unsent_reads: list[asyncio.Future[Any]] = []
        self._requested_reads: list[asyncio.Future[Any]] = []
        self._read_request_number, self._read_requested_at = (
            self._next_number,
            0.0,
        )  # also apart from those of an earlier process
        #: (index, reads that may be answered once it is applied)
        self._confirmed_reads: list[tuple[int, list[asyncio.Future[Any]]]] = []

    @property
    def idle(self) -> bool:
        return not self._pending

    @property
    def pending_count(self) -> int:
        """Commands and reads that wait for the leader."""
        indexed = sum(len(futures) for _, futures in self._confirmed_reads)
        return len(self._pending) + len(self._unsent_reads) + len(self._requested_reads) + indexed

    def leader(self) -> str | None:
        """Return the leader, if it takes commands from this node."""
        leader = self._raft.leader
        if leader is None or leader == self._raft.id or not self._members.supports_forwarding(leader):
            return None
        return leader

    # Commands

    def propose(self, command: bytes, weight: int, client: str, token: Token | None) -> asyncio.Future[Committed]:
        """Raises NotLeader and Overloaded."""
        self._schedule_flush()
        future: asyncio.Future[Committed] = asyncio.get_running_loop().create_future()
        self._pending[self._next_number] = _PendingCommand(future, self._clock())
        self._next_number += 1
        credentials = ("", b"") if token is None else (token.id, token.digest)
        self._unsent.append((command, weight, client, *credentials))
        return future

    def _schedule_flush(self) -> None:
        """Have a frame sent with the next command or read, once no more come. Raises NotLeader and Overloaded."""
        if (waiting := self.pending_count) >= self._config.forwards:
            raise ForwardLimitReached(f"{waiting} operations wait for the leader already")
        if not self._batcher.active:
            if self.leader() is None:
                raise NotLeader(self._raft.leader)
            self._batcher.begin(self._last_latency)

    def _flush(self) -> None:
        """Send what was gathered."""
        leader = self.leader()
        if leader is None:
            self._refuse_unsent()
            self.refuse_reads()
            return
        first = self._next_number - len(self._unsent)
        unsent, self._unsent = self._unsent, []
        for part in wire.parts(unsent, lambda item: len(item[0])):
            message = {"type": "commands", "first": first, "seen": self._raft.applied_index, "commands": part}
            after = first + len(part)
            if not self._members.peers.send([leader], message, lane="work"):
                for number in range(first, after):
                    self._fail(number, Overloaded("too many bytes wait for the leader"))
            first = after
        if self._unsent_reads and not self._requested_reads:
            self._request_read_index(leader)

    def on_placed(self, node: str, message: PeerMessage) -> None:
        """The leader has put commands into the entry at `index`."""
        term, index = message["term"], message["index"]
        if self._raft.leader not in (node, None) or term != self._raft.term:
            return
        if index <= self._raft.applied_index:
            for number in message["numbers"]:
                self._fail(number, OutcomeUnknown("this node has passed the entry of the command"))
            return
        numbers = self._positions.setdefault(index, (term, {}))[1]
        numbers.update(zip(message["positions"], message["numbers"], strict=False))

    def pop_positions(self, index: int, term: int) -> dict[int, int]:
        """Return position -> number of this node's commands in the entry, which is applied now."""
        placed_term, numbers = self._positions.pop(index, (0, {}))
        if not numbers or placed_term != term:
            return {}
        if (pending := self._pending.get(next(iter(numbers.values())))) is not None:
            self._last_latency = self._clock() - pending.proposed_at
        return numbers

    def resolve(self, number: int, committed: Committed) -> None:
        if (pending := self._pending.pop(number, None)) is not None and not pending.future.done():
            pending.future.set_result(committed)

    def on_outcomes(self, message: PeerMessage) -> None:
        for number, kind, text in message["refused"]:
            self._fail(number, error_codec.decode_error(kind, text))
        for number, index, position, wall_ms, reply, details in message["replies"]:
            decoded = self._decode_reply(reply), self._decode_details(details)
            self.resolve(number, Committed(index, position, *decoded, wall_ms, len(details)))

    def _fail(self, number: int, error: ReplicaError) -> None:
        if (pending := self._pending.pop(number, None)) is not None and not pending.future.done():
            pending.future.set_exception(error)

    # Reads

    def read(self) -> asyncio.Future[Any]:
        """Raises NotLeader and Overloaded."""
        self._schedule_flush()
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._unsent_reads.append(future)
        return future

    def _request_read_index(self, leader: str) -> None:
        """Ask one question for all reads that wait."""
        self._requested_reads += self._unsent_reads
        self._unsent_reads = []
        self._read_request_number += 1
        self._read_requested_at = self._clock()
        self._members.peers.send([leader], {"type": "index_asked", "number": self._read_request_number})

    def on_read_index(self, message: PeerMessage) -> None:
        """The leader has answered the question."""
        if message["number"] == self._read_request_number and self._requested_reads:
            self._confirmed_reads.append((message["index"], self._requested_reads))
            self._requested_reads = []
            if self._unsent_reads:
                self._batcher.begin(self._last_latency)

    def complete_reads(self, view: Callable[[], Any]) -> None:
        """Answer the reads whose index is applied."""
        applied = self._raft.applied_index
        while self._confirmed_reads and self._confirmed_reads[0][0] <= applied:
            for future in self._confirmed_reads.pop(0)[1]:
                if not future.done():
                    future.set_result(view())

    # Changes

    def on_leader_change(self, leader: str | None, term: int) -> None:
        """The leader or the term has changed. None: there is no leader, or this node has not heard it for a while."""
        if leader is None and term == self._last_leader[1]:
            self._silent_since = self._clock()
            self.refuse_reads()
            return
        self._silent_since = None
        if (leader, term) != self._last_leader:
            self._last_leader = leader, term
            self.fail_all()

    def tick(self) -> None:
        """Ask again when an answer is missing, and end the commands whose outcome never came."""
        now = self._clock()
        if self._silent_since is not None and now - self._silent_since > _SILENT_SECONDS:
            self.fail_all()
        if (
            self._requested_reads
            and now - self._read_requested_at > _READ_RETRY_SECONDS
            and (leader := self.leader()) is not None
        ):
            self._request_read_index(leader)
        while self._pending:
            number = next(iter(self._pending))
            if now - self._pending[number].proposed_at < _OUTCOME_TIMEOUT_SECONDS:
                break
            self._fail(number, OutcomeUnknown("the leader did not say what became of it"))

    def fail_all(self) -> None:
        """The connection, the leader or the term has changed: answer everything that waits."""
        self._refuse_unsent()
        self._positions.clear()
        for number in list(self._pending):
            self._fail(number, OutcomeUnknown("the connection to the leader, or the leader, has changed"))
        self.refuse_reads()

    def _refuse_unsent(self) -> None:
        first, self._unsent = self._next_number - len(self._unsent), []
        for number in range(first, self._next_number):
            self._fail(number, NotLeader(self._raft.leader))

    def refuse_reads(self) -> None:
        reads = [
            *self._unsent_reads,
            *self._requested_reads,
            *(future for _, futures in self._confirmed_reads for future in futures),
        ]
        self._unsent_reads, self._requested_reads, self._confirmed_reads = [], [], []
        for future in reads:
            if not future.done():
                future.set_exception(NotLeader(self._raft.leader))
