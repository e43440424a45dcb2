"""An extension point for rarely used per-message options, such as a TTL or membership in a batch.

An option is a subclass of `MessageOption`, declared in the module of its feature. `EnqueueWithOptions` is an enqueue
that carries options. A `FollowUp` is a message that is stored with its options, to be enqueued later.
"""

from collections.abc import Iterator, Sequence
from functools import cache
from typing import ClassVar

import msgspec

from raftq.queues import enqueue, versions
from raftq.queues.command_base import TOO_EARLY, Effect, Refused, handles, union_of_subclasses
from raftq.queues.enqueue import Enqueue, Enqueued, count_packed
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.records import MessagePosition, QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class FollowUp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A message that is enqueued when a batch, or the previous step of a chain, completes."""

    queue: QueueKey
    #: Contains exactly one message.
    part: EnqueuePart
    #: The message's options, each an encoded `MessageOption`.
    options: list[msgspec.Raw] = []
    #: If true, the result of the previous step becomes the body of this message.
    takes_result: bool = False


class MessageOption(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """Base class of all message options. A command validates all its options before it changes anything."""

    #: The first machine version that supports the option.
    since: ClassVar[int] = versions.MESSAGE_OPTIONS

    def validate(self, state: State) -> Refused | None:
        """Return a refusal if new messages cannot have this option, else None."""
        return None

    def validate_order(self, state: State) -> Refused | None:
        """Return a refusal if a follow-up of this valid option would break a strict order. Not called for copies."""
        return None

    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """Called after new messages with this option were stored at these positions, given in request order."""
        raise NotImplementedError

    def on_reserve(self, state: State) -> MessageOption:
        """Called when a follow-up message with this option is registered to be sent later.

        Return the option to store until then.
        """
        return self

    def reserved_part(self) -> tuple[int, int] | None:
        """Return (batch number, index in the batch) if a stored follow-up message with this option is a part."""
        return None

    def next_steps(self) -> Sequence[FollowUp]:
        """Return the follow-ups of a message with this option."""
        return ()

    def is_cancelled(self, state: State) -> bool:
        """Return whether a follow-up message with this option was cancelled while it was waiting to be sent."""
        return False

    def stops_at_dead_letter(self, state: State) -> bool:
        """Return whether a follow-up message with this option must not wait for a step that is a dead letter."""
        return False

    def on_drop(self, state: State) -> Sequence[FollowUp]:
        """Called when a follow-up message with this option will never be sent. Return that message's own follow-ups."""
        return ()


def consecutive_runs(positions: Sequence[MessagePosition]) -> Iterator[tuple[MessagePosition, int, int]]:
    """Yield (first position, its index in `positions`, length) for each run of consecutive sequence numbers."""
    start = 0
    for offset in range(1, len(positions) + 1):
        queue, priority, number = positions[start]
        if offset == len(positions) or positions[offset] != (queue, priority, number + offset - start):
            yield positions[start], start, offset - start
            start = offset


class AppliedOption(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    #: An encoded `MessageOption`.
    option: msgspec.Raw
    #: Indexes in the request of the messages that have the option. None: all messages.
    request_indexes: list[int] | None = None


class EnqueueWithOptions(Enqueue, tag=42):
    since = versions.MESSAGE_OPTIONS
    options: list[AppliedOption] = []


@cache
def _decoder() -> msgspec.msgpack.Decoder[MessageOption]:
    return msgspec.msgpack.Decoder(union_of_subclasses(MessageOption))


def decode(option: msgspec.Raw) -> MessageOption:
    return _decoder().decode(option)


#: An encoded option -> the weight that it adds for each of its messages, if the option is expensive.
OPTION_WEIGHTS: dict[bytes, int] = {}


def weight(state: State, command: Enqueue) -> int:
    options = command.options if isinstance(command, EnqueueWithOptions) else ()
    return enqueue.weight(state, command) + sum([_option_weight(command, applied) for applied in options])


def _option_weight(command: Enqueue, applied: AppliedOption) -> int:
    listed = len(applied.request_indexes or ())
    if (per_message := OPTION_WEIGHTS.get(bytes(applied.option))) is None:
        return 1 + listed
    return 1 + per_message * (listed or sum(map(count_packed, command.parts)))


def validate_command(state: State, command: Enqueue, *, are_copies: bool = False) -> Refused | None:
    """Return a refusal if the command's message options are invalid or not supported yet, else None."""
    if not isinstance(command, EnqueueWithOptions):
        return None
    if state.cluster.version < command.since:
        return Refused("conflict", TOO_EARLY)
    return validate_options(state, command.options, sum(map(count_packed, command.parts)), are_copies=are_copies)


def validate_options(
    state: State, options: Sequence[AppliedOption], count: int, *, are_copies: bool = False
) -> Refused | None:
    """Return a refusal if these options are invalid for a request with `count` messages, else None."""
    for applied in options:
        if not all(0 <= index < count for index in applied.request_indexes or ()):
            return Refused("invalid", "options: must name messages of the request")
        option = decode(applied.option)
        found = option.validate(state)
        if found is None and not are_copies:
            found = option.validate_order(state)
        if found is not None:
            return found
    return None


def apply_command_options(state: State, meta: Meta, command: Enqueue, reply: Enqueued) -> Enqueued:
    """Apply the command's options to the messages that it has stored, and return `reply`."""
    if isinstance(command, EnqueueWithOptions):
        apply_options(state, meta, command.options, command.parts, reply.messages())
    return reply


def apply_options(
    state: State,
    meta: Meta,
    options: Sequence[AppliedOption],
    parts: Sequence[EnqueuePart],
    messages: Sequence[tuple[int, int, int, bool] | None],
) -> None:
    """Apply options to newly stored messages. Duplicates are skipped, and so are messages that a later message of the
    same command replaced.

    `messages` has (queue number, priority, sequence number, is duplicate) for each message in request order, or None
    for a message that was not stored.
    """
    replacing = any(part.replace_keys for part in parts)
    for option, indexes in [(decode(applied.option), applied.request_indexes) for applied in options]:
        selected = messages if indexes is None else [messages[index] for index in indexes]
        positions = [message[:3] for message in selected if message is not None and not message[3]]
        if replacing:
            positions = [position for position in positions if _is_live(state, *position)]
        if positions:
            option.on_store(state, meta, positions)


def _is_live(state: State, queue: int, priority: int, number: int) -> bool:
    state.blocks.close(queue)
    return state.blocks.find_live(queue, priority, number) is not None


@handles(EnqueueWithOptions, weight=weight)
def enqueue_with_options(
    state: State, meta: Meta, command: EnqueueWithOptions
) -> tuple[Enqueued | Refused, list[Effect]]:
    refusal = validate_command(state, command)
    if refusal is not None:
        return refusal, []
    reply, effects = enqueue.enqueue(state, meta, command)
    return reply if isinstance(reply, Refused) else apply_command_options(state, meta, command, reply), effects
