"""Checks linearizability by comparing every reply and read with a reference model that applies the same log.

Each reply carries its position in the log, and each read the applied index that it saw, so there is only one order to
check. An operation that returned before another was invoked must come first in the log. An acknowledged command must be
in the log at its reported position, a refused command must not be in the log, and no command may be in the log more
often than it was sent.

The model applies the log as it grows, but never passes the oldest state that a pending read may still see.
"""

from typing import Any, Final, NamedTuple

import msgspec

from raftq.chaos.simulation import queries
from raftq.chaos.simulation.checkers.containment import AckChecker
from raftq.chaos.simulation.history import (
    History,
    Op,
    ReadResult,
    Violation,
    decode_entry,
    describe_command,
    describe_entry,
)
from raftq.chaos.simulation.queries import PeekQuery, QueueInfoQuery
from raftq.chaos.simulation.reference.queue_model import Model, strip_details
from raftq.queues import commands
from raftq.queues.commands import Command, Expire, Tick
from raftq.queues.replies import Leased, Reply
from raftq.queues.views.view import Delivery, MessageState, View
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest, Void
from raftq.replication.entries import Clocks
from raftq.replication.state_machine import Meta

LogPosition = tuple[int, int]

_AFTER_ALL: Final = 1 << 62
#: Number of messages per queue and state that the final comparison reads. No run has more in one queue.
_MESSAGES_MAX: Final = 1_000
#: Commands that nodes and operators propose. They may appear in the log although no client sent them.
_INTERNAL_COMMANDS: Final = (Expire, Incarnate, SetVersion, TakeDigest, Tick, Void)


class ModelResult(NamedTuple):
    """The reference model's result for one command."""

    reply: Reply
    #: The messages that a lease command delivers. None for other commands.
    messages: list[Delivery | None] | None


class _Attempts:
    """How often clients sent one command, how often it was refused, and where it appears in the log."""

    __slots__ = ("attempts", "positions", "refused")

    def __init__(self) -> None:
        self.attempts = self.refused = 0
        self.positions: list[LogPosition] = []


class LinearizabilityChecker:
    def __init__(self, history: History) -> None:
        self._history = history
        self._model = Model()
        #: The timestamps of the last entry that the model has applied, and of the last one even if it was skipped.
        self._clocks = self._log_clocks = Clocks(0, 0)
        self._acks = AckChecker()
        #: Number of replies and reads of a damaged replica that differed from the model.
        self.wrong_replies = 0
        #: Index of the last entry that the model has applied, and of the last entry whose commands were counted.
        self._model_index = self._counted_index = 1
        self._model_results: dict[LogPosition, ModelResult] = {}
        self._sent: dict[bytes, _Attempts] = {}
        #: (The highest log position returned to any client so far, the operation that returned it.) A log position is
        #: (entry index, position of the command in the entry). Operations invoked later must have a higher position.
        self._floor: tuple[LogPosition, Op | None] = ((0, 0), None)
        #: Id of a pending operation -> the highest log position that any client had seen when the operation was
        #: invoked, and the operation that returned that position.
        self._floors: dict[int, tuple[LogPosition, Op | None]] = {}
        #: Id of a pending read -> the lowest applied index that the read may see.
        self._read_min_indexes: dict[int, int] = {}
        #: Log index -> operations that have returned, and are checked when the model reaches that index.
        self._writes: dict[int, list[Op]] = {}
        self._reads: dict[int, list[Op]] = {}
        self._acknowledged: dict[LogPosition, Op] = {}

    def invoked(self, op: Op) -> None:
        self._floors[op.id] = self._floor
        if op.kind == "read":
            self._read_min_indexes[op.id] = self._floor[0][0]
        else:
            self._sent.setdefault(op.command, _Attempts()).attempts += 1

    def returned(self, op: Op) -> None:
        floor = self._floors.pop(op.id)
        self._acks.returned(op)
        if op.kind == "read":
            if op.outcome == "ok":
                self._on_read_returned(op, floor)
            self._read_min_indexes.pop(op.id)
            self.advance()
        elif op.outcome == "ok":
            self._on_write_acknowledged(op, floor)
            self.advance()
        elif op.outcome == "no":
            sent = self._sent[op.command]
            sent.refused += 1
            self._check_count(op.command, sent)

    def advance(self) -> None:
        """Check that clients sent the commands of newly committed entries, and apply those entries to the reference
        model.

        The model stops at the oldest log index that a pending read may still see, so that the read can be compared with
        it.
        """
        while self._counted_index < self._history.known:
            self._counted_index += 1
            self._count_commands(self._counted_index)
        self._apply_up_to(min(self._history.known, self._floor[0][0], *self._read_min_indexes.values()))

    def _apply_up_to(self, end: int) -> None:
        while self._model_index < end:
            self._model_index += 1
            self._apply(self._model_index)

    def at_rest(self) -> None:
        self.advance()
        self._apply_up_to(self._history.known)
        history = self._history
        if history.known != history.last:
            raise Violation("canonical log", f"entry {history.known + 1} is missing, but {history.last} is committed")
        for ops in (*self._writes.values(), *self._reads.values()):
            raise Violation(
                "no acknowledged operation lost", f"{_describe_op(ops[0])} is beyond the log: {history.last}"
            )

    def check_contents(self, view: View) -> None:
        """Compare `view`, the state at the end of the log, with the model: every queue must contain the
        same messages.
        """
        keys = queries.queue_keys(view, None)
        if keys != sorted(self._model.queues):
            raise Violation("nothing is lost or doubled", f"queues {keys}, the model has {sorted(self._model.queues)}")
        for key in keys:
            states: tuple[MessageState, ...] = ("ready", "delayed", "leased")
            contents: list[QueueInfoQuery | PeekQuery] = [
                QueueInfoQuery(key),
                *(PeekQuery(key, state, _MESSAGES_MAX) for state in states),
            ]
            for query in contents:
                found = query.run_on_view(view)
                expected = query.run_on_model(self._model, self._clocks)
                if found != expected:
                    raise Violation("nothing is lost or doubled", f"{query}: {found}, the model has {expected}")

    # Real-time order of operations

    def _check_order(self, op: Op, log_position: LogPosition, floor: tuple[LogPosition, Op | None]) -> None:
        before, other = floor
        if log_position <= before and other is not None:
            raise Violation(
                "real-time order", f"{_describe_op(op)} was invoked after the return of {_describe_op(other)}"
            )

    def _raise_floor(self, log_position: LogPosition, op: Op) -> None:
        if log_position > self._floor[0]:
            self._floor = log_position, op

    # Checks of writes

    def _on_write_acknowledged(self, op: Op, floor: tuple[LogPosition, Op | None]) -> None:
        log_position = op.log_position
        if log_position[0] <= self._counted_index:
            self._check_in_log(op)
        other = self._acknowledged.setdefault(log_position, op)
        if other is not op:
            raise Violation(
                "one log position per reply", f"{_describe_op(op)} has the position of {_describe_op(other)}"
            )
        self._check_order(op, log_position, floor)
        self._raise_floor(log_position, op)
        if log_position[0] <= self._model_index:
            self._check_reply(op)
        else:
            self._writes.setdefault(log_position[0], []).append(op)

    def _check_in_log(self, op: Op) -> None:
        index, position = op.log_position
        entry = self._history.log.get(index)
        payload = None if entry is None else decode_entry(entry.command)
        if payload is None or position >= len(payload[1]) or payload[1][position] != op.command:
            committed = (
                "nothing"
                if entry is None
                else f"{entry.node} committed {describe_entry(index, entry.term, entry.command)}"
            )
            raise Violation("no acknowledged operation lost", f"{_describe_op(op)} is not there: {committed}")

    def _check_reply(self, op: Op) -> None:
        result = self._model_results[op.log_position]
        if op.may_be_wrong:
            self.wrong_replies += strip_details(op.reply) != result.reply
            return
        if strip_details(op.reply) != result.reply:
            raise Violation(
                "linearizability", f"{_describe_op(op)} got the reply {op.reply}, the model says {result.reply}"
            )
        if result.messages is not None and _without_expiry(op.messages) != result.messages:
            raise Violation(
                "linearizability", f"{_describe_op(op)} got {op.messages}, the model gives {result.messages}"
            )

    def _count_commands(self, index: int) -> None:
        """Check that a client sent each command of the entry, and that no command is in the log more often than it was
        sent.
        """
        payload = None if index in self._history.retries else decode_entry(self._history.log[index].command)
        for position, data in enumerate(payload[1] if payload else ()):
            command = bytes(data)
            sent = self._sent.get(command)
            if sent is not None:
                sent.positions.append((index, position))
                self._check_count(command, sent)
            elif not isinstance(commands.decode(command), _INTERNAL_COMMANDS):
                raise Violation(
                    "applied at most once", f"nobody sent what entry {index} holds: {describe_command(command)}"
                )
        for op in self._writes.get(index, ()):
            self._check_in_log(op)

    @staticmethod
    def _check_count(command: bytes, sent: _Attempts) -> None:
        if len(sent.positions) <= sent.attempts - sent.refused:
            return
        where = (
            f"{describe_command(command)} is at {sent.positions}; "
            f"attempts: {sent.attempts}, refused for certain: {sent.refused}"
        )
        many = len(sent.positions) > sent.attempts
        raise Violation("applied at most once" if many else "refused is not applied", where)

    # Applying the log to the reference model

    def _apply(self, index: int) -> None:
        entry = self._history.log[index]
        payload = decode_entry(entry.command)
        if payload is not None:
            self._check_clocks(index, payload[0])
        if payload is not None and not self._history.is_skipped(index):
            self._clocks = payload[0]
            meta = Meta(index, 0, entry.term, *self._clocks)
            for position, data in enumerate(payload[1]):
                meta.position = position
                self._model_results[index, position] = self._apply_command(meta, commands.decode(data))
        for op in self._writes.pop(index, ()):
            self._check_reply(op)
        for op in self._reads.pop(index, ()):
            self._check_read(op)

    def _check_clocks(self, index: int, clocks: Clocks) -> None:
        before = self._log_clocks
        self._log_clocks = clocks
        if clocks < before or clocks.wall_ms < before.wall_ms:
            raise Violation("clocks only grow", f"entry {index} has {clocks}, one before it {before}")
        if clocks.wall_ms - before.wall_ms < clocks.lease_ms // 2 - before.lease_ms // 2:
            details = f"entry {index} has {clocks}, one before it {before}"
            raise Violation("wall time runs at least half as fast as lease time", details)

    def _apply_command(self, meta: Meta, command: Command) -> ModelResult:
        held = self._acks.held_before(self._model, command)
        reply = self._model.reply_to(meta, command)
        self._acks.check(meta.index, held)
        messages: list[Delivery | None] | None = None
        if isinstance(reply, Leased):
            found = self._model.deliveries(reply)
            messages = [None if message is None else message.as_delivery() for message in found]
        return ModelResult(reply, messages)

    # Checks of reads

    def _on_read_returned(self, op: Op, floor: tuple[LogPosition, Op | None]) -> None:
        assert op.view is not None
        index = op.view.applied_index
        if index < floor[0][0]:
            raise Violation(
                "linearizable reads",
                f"{_describe_op(op)} saw index {index}, "
                f"but was invoked after the return of {floor[1] and _describe_op(floor[1])}",
            )
        self._raise_floor((index, _AFTER_ALL), op)
        if index == self._model_index:
            self._check_read(op)
        else:  # The reference model has not applied the log up to this index yet, so check the read when it has.
            self._reads.setdefault(index, []).append(op)

    def _check_read(self, op: Op) -> None:
        assert op.view is not None
        expected = queries.decode(op.command).run_on_model(self._model, self._clocks)
        if op.may_be_wrong:
            self.wrong_replies += op.view.value != expected
        elif op.view.value != expected:
            raise Violation("linearizable reads", f"{_describe_op(op)} saw {op.view.value}, the model has {expected}")


def _without_expiry(messages: list[Delivery | None] | None) -> list[Delivery | None]:
    """Drop the expiry times, which a query adds to the deliveries, and which the model therefore does not give."""
    return [message and msgspec.structs.replace(message, expires_at_ms=None) for message in messages or ()]


def _describe_op(op: Op) -> str:
    seen: Any = op.view.applied_index if isinstance(op.view, ReadResult) else None
    where = f"index {seen}" if op.kind == "read" else f"({op.index}, {op.position})"
    request: Any = queries.decode(op.command) if op.kind == "read" else describe_command(op.command)
    returned = "never" if op.returned_at is None else f"{op.returned_at:.6f}"
    return f"{op.kind} {op.id} of {op.client} at {op.node} [{request}], {op.invoked_at:.6f} to {returned}, {where}"
