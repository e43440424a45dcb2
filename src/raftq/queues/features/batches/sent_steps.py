"""Records which jobs the end of a chain's step has sent, so that the id of the first step leads to all others.

Owns the tables SENT and SENT_SINCE. Invariants: each record in SENT belongs to a message whose outcome is retained, and
is written by the command that stores this outcome. So if a message has an outcome under its first id, has neither moved
nor finished before SENT_SINCE, and has no record, then it has sent nothing.
"""

from typing import Final, Literal

import msgspec

from raftq.queues import keys, message_format, records, versions
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.features.results import OUTCOME, ResultReads, Results, queues_in
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition
from raftq.queues.state import State

#: Table: (queue, priority, sequence number) -> SentRecord.
SENT = table(b"\xf4", cleanup_order=244)
#: Table with a single record: the wall time from which SENT is complete. Missing if there were no earlier outcomes.
SENT_SINCE = table(b"\xf5")

_KIND_CHARACTERS_MAX: Final = 200

#: Why a chain did not continue after a step. "failed": the step has failed. "cancelled": the step has succeeded, but it
#: was cancelled before an ordinary step, or it or a next step is a part of a cancelled batch.
Stop = Literal["failed", "cancelled"]


class SentStep(msgspec.Struct, array_like=True, gc=False, frozen=True):
    """A next step or an error callback. An outcome has no attributes, so the two that explain a result are here."""

    position: MessagePosition
    #: The attribute `kind`, which names the task.
    kind: str | None = None
    #: Whether the message asks its worker to send the result.
    keeps_result: bool = False


class MarkedStep(SentStep, frozen=True):
    """The entry from `versions.CANCELLED_CHAINS` on. Readers get this type for all entries."""

    #: Whether the step's `when` is "failed" or "always". None if a `SentStep` was decoded.
    is_callback: bool | None = None


class SentRecord[Step: SentStep](msgspec.Struct, array_like=True, gc=False):
    #: In the order of `then`. None while the steps wait in `follow_up_backlog`.
    steps: list[Step] | None = None
    #: It stays set if a redrive lets the step succeed later, because its next steps were dropped.
    stop: Stop | None = None


class _Attributes(msgspec.Struct):
    kind: str | None = None
    raftq_keeps_result: bool = False


decode_sent = msgspec.msgpack.Decoder(SentRecord[MarkedStep]).decode
_decode_attributes = msgspec.json.Decoder(_Attributes).decode


def describe(position: MessagePosition, blob: bytes) -> SentStep:
    """Return the entry for the only message of `blob`."""
    try:
        message = message_format.unpack_message(message_format.unpack(blob)[0])
        attributes = _decode_attributes(message.attributes or b"{}")
    except msgspec.DecodeError, UnicodeError:  # for example, the kind is a number
        return SentStep(position)

    kind = attributes.kind and attributes.kind[:_KIND_CHARACTERS_MAX]
    return SentStep(position, kind, attributes.raftq_keeps_result)


def mark(step: SentStep, is_callback: bool | None) -> MarkedStep:
    return MarkedStep(step.position, step.kind, step.keeps_result, is_callback)


def on_upgrade(state: State, wall_ms: int) -> None:
    if any(queues_in(state.txn, OUTCOME)):
        state.txn.put(SENT_SINCE, (wall_ms + 1).to_bytes(8, "big"))


class SentSteps:
    def __init__(self, state: State) -> None:
        self._state = state
        self._txn = state.txn
        self._results = state.component(Results)
        self._retention_ms = state.component(QueueOptions).by_name["result_ms"]
        #: Numbers of the queues that may have records in SENT. Lookups for other queues are skipped.
        self.queues = set(queues_in(state.txn, SENT))
        self._results.listeners.append(self)

    def outcome_position(self, position: MessagePosition) -> MessagePosition | None:
        """Return where the outcome of a live message will be stored, or None if it gets no record in SENT."""
        if self._state.cluster.version < versions.SENT_STEPS:
            return None

        if (original := self._results.original_position(self._results.find(position))) is not None:
            return original

        queue = self._state.queues.by_number(position[0])
        return position if queue is not None and queue.key in self._retention_ms else None

    def put[Step: SentStep](self, position: MessagePosition, record: SentRecord[Step]) -> None:
        """Store the record, unless the outcome at this position is gone."""
        if ResultReads(self._state).outcome(position) is not None:
            self.queues.add(position[0])
            self._txn.put(keys.position_key(SENT, *position), records.encode(record))

    def on_outcome_stored(self, *_: object) -> None:
        """Do nothing: `Batches` knows only at the end of the command what a step sends."""

    def on_outcome_expired(self, position: MessagePosition, count: int) -> int:
        if position[0] not in self.queues:
            return 0

        low = keys.position_key(SENT, *position)
        high = keys.position_key(SENT, *position[:2], position[2] + count)
        found = list(self._txn.keys(low, high))
        for key in found:
            self._txn.delete(key)
        return len(found)


class SentReads(Reads):
    """Queries about the steps of chains."""

    __slots__ = ()

    def sent_by(self, position: MessagePosition) -> SentRecord[MarkedStep] | None:
        """Return what the end of a message has sent, if that is recorded under this position."""
        value = self._state.txn.get(keys.position_key(SENT, *position))
        return None if value is None else decode_sent(value)

    def recorded_steps_at(self, wall_ms: int) -> bool:
        """Return whether the cluster recorded the sent steps at this time."""
        since_ms = int.from_bytes(self._state.txn.get(SENT_SINCE) or b"", "big")
        return self._state.cluster.version >= versions.SENT_STEPS and wall_ms >= since_ms
