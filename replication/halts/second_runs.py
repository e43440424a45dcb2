"""Tries a failed entry once more, and handles what follows: a halt, or a request for a digest or a quarantine."""

from typing import Any, Final, Protocol

from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.halts.decisions import Decisions
from raftq.replication.halts.failures import EntryFailed
from raftq.replication.halts.halt_state import Halts
from raftq.replication.network.peers import Peers
from raftq.replication.peer_messages import DigestRequest, PeerMessage, QuarantineRequest
from raftq.replication.raft.cluster_clock import ClusterClock
from raftq.replication.registry import Registry
from raftq.replication.state_machine import StateMachine

#: Minimum time between two digests that are taken because an entry has failed once.
_DIGEST_PAUSE_SECONDS: Final = 60.0


class EntryApplier(Protocol):
    """The part of `applier.Applier` that is used here."""

    machine: StateMachine[Any]
    leading_term: int | None
    halts: Halts
    decisions: Decisions

    def apply_entry(self, command: bytes, index: int, term: int) -> None: ...
    def abandon_requests(self, index: int) -> None: ...
    def roll_back(self) -> None: ...
    def can_append(self) -> bool: ...
    def propose_digest(self) -> None: ...


class SecondRuns:
    def __init__(self, applier: EntryApplier, raft: ExtendedRaft, peers: Peers, clock: ClusterClock) -> None:
        self._applier = applier
        self._halts = applier.halts
        self._raft = raft
        self._peers = peers
        self._clock = clock
        self._next_digest_at = float("-inf")

    def register(self, registry: Registry) -> None:
        registry.in_cycle(lambda _node, _message: self._on_digest_asked(), DigestRequest)
        registry.in_cycle(lambda _node, message: self._on_quarantine_asked(message), QuarantineRequest)

    def try_again(self, failure: EntryFailed, command: bytes, term: int) -> bool:
        """Roll back, and apply the failed entry once more with no client waiting. If it fails again, halt.

        Return whether the entry is applied.
        """
        applier = self._applier
        applier.abandon_requests(failure.index)
        applier.roll_back()
        try:
            applier.apply_entry(command, failure.index, term)
        except EntryFailed as second:
            applier.roll_back()
            self._halts.halt(second, applier.machine)
            return False
        if (request := self._halts.on_second_run_passed(failure, applier.machine)) is not None:
            if self._raft.is_leader:
                self._on_quarantine_asked(request)
            else:
                self._send_to_leader(request)
        return True

    def tick(self) -> None:
        """Ask the leader for a digest if an entry has failed only once. Call this once a second."""
        if self._halts.wants_digest and self._raft.leader is not None:
            self._halts.wants_digest = False
            if self._raft.leader == self._raft.id:
                self._on_digest_asked()
            else:
                self._send_to_leader({"type": "digest_asked"})

    def _send_to_leader(self, message: PeerMessage) -> None:
        if (leader := self._raft.leader) is not None:
            self._peers.send([leader], message)

    # On the leader

    def _on_quarantine_asked(self, request: QuarantineRequest) -> None:
        applier = self._applier
        machine = self._applier.machine
        if applier.can_append() and machine.supports_void and not machine.is_quarantined(request["owner"]):
            applier.decisions.quarantine(request, self._clock)

    def _on_digest_asked(self) -> None:
        now = self._raft.clock()
        if self._applier.leading_term is not None and now >= self._next_digest_at:
            self._next_digest_at = now + _DIGEST_PAUSE_SECONDS
            self._applier.propose_digest()
