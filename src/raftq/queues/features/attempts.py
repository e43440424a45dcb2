"""Revokes the attempts that a client has abandoned, so that they have no effect however late they arrive.

A client gives each write an attempt id, and raises the attempt's number whenever an outcome is unknown. An attempt with
a number above 0 revokes all lower numbers of its id. So only repeated writes store anything.

Owns the table REVOCATION, which holds the latest revocations in their order. Each `EPOCH_REVOCATIONS_MAX` of them form
an epoch. An attempt names the latest epoch that its client knows, and is valid only in that epoch and the next.

Invariant: an attempt is revoked in its own epoch or later, and a revocation is stored for two epochs. So a revocation
outlives its attempts, and no clock is involved.
"""

from typing import Final, override

import msgspec

from raftq.queues import keys, records, versions
from raftq.queues.command_base import Effect, QueueCommand, Reply, handles
from raftq.queues.reads import Reads
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Sequence number -> (attempt id, its lowest valid number).
REVOCATION: Final = keys.table(b"\xc8")
EPOCH_REVOCATIONS_MAX: Final = 8192

decode_revocation = msgspec.msgpack.Decoder(tuple[int, int]).decode


class Attempt(msgspec.Struct, array_like=True, forbid_unknown_fields=True, frozen=True, gc=False):
    epoch: int
    id: int
    number: int


class CheckAttempts(QueueCommand, tag=140):
    """Check that all these attempts are valid. If so, revoke the attempts that they repeat."""

    since = versions.REVOKED_ATTEMPTS
    attempts: list[Attempt]


class AttemptsValid(Reply, tag=140):
    pass


class AttemptsInvalid(Reply, tag=141):
    #: The current epoch.
    epoch: int

    @override
    def has_effect(self) -> bool:
        return False


def _key(sequence: int) -> bytes:
    return REVOCATION + sequence.to_bytes(8, "big")


class Revocations:
    """The table, and its index in memory."""

    def __init__(self, state: State) -> None:
        self._txn = state.txn
        #: Attempt id -> its lowest valid number.
        self.lowest: dict[int, int] = {}
        self._count = 0
        for key, value in self._txn.scan(REVOCATION, REVOCATION + b"\xff"):
            attempt_id, self.lowest[attempt_id] = decode_revocation(value)
            self._count = int.from_bytes(key[1:], "big") + 1
        self.epoch = self._count // EPOCH_REVOCATIONS_MAX

    def is_valid(self, attempt: Attempt) -> bool:
        return 0 <= self.epoch - attempt.epoch <= 1 and attempt.number >= self.lowest.get(attempt.id, 0)

    def are_valid_first_attempts(self, attempts: list[Attempt]) -> bool:
        """The fast path: return whether `CheckAttempts` would succeed, and write nothing."""
        for attempt in attempts:
            if attempt.number or attempt.id in self.lowest or not 0 <= self.epoch - attempt.epoch <= 1:
                return False
        return True

    def revoke_earlier(self, attempt: Attempt) -> None:
        if attempt.number <= self.lowest.get(attempt.id, 0):
            return
        self.lowest[attempt.id] = attempt.number
        self._txn.put(_key(self._count), records.encode((attempt.id, attempt.number)))
        if (oldest := self._count - 2 * EPOCH_REVOCATIONS_MAX) >= 0:
            attempt_id, number = decode_revocation(self._txn.get(_key(oldest)) or b"")
            self._txn.delete(_key(oldest))
            if self.lowest[attempt_id] == number:  # otherwise the id has a later record
                del self.lowest[attempt_id]
        self._count += 1
        self.epoch = self._count // EPOCH_REVOCATIONS_MAX


@handles(CheckAttempts, weight=1)
def check(state: State, _meta: Meta, command: CheckAttempts) -> tuple[AttemptsValid | AttemptsInvalid, list[Effect]]:
    revocations = state.component(Revocations)
    if not all(map(revocations.is_valid, command.attempts)):
        return AttemptsInvalid(revocations.epoch), []
    for attempt in command.attempts:
        revocations.revoke_earlier(attempt)
    return AttemptsValid(), []


class AttemptReads(Reads):
    __slots__ = ()

    def attempt_epoch(self) -> int:
        return self._state.component(Revocations).epoch

    def is_attempt_current(self, attempt: Attempt) -> bool:
        """Return whether the attempt is valid, and the attempts that it repeats are revoked."""
        revocations = self._state.component(Revocations)
        return revocations.is_valid(attempt) and revocations.lowest.get(attempt.id, 0) == attempt.number
