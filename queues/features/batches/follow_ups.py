"""The messages of `then`, and which of them are sent after a success or a failure.

A chain continues only after its step has succeeded, and a batch sends its messages whatever the outcome. The option
`When` changes either default. A message that is not sent is dropped with all that follows it, except that a failure
also sends the failure messages of the steps that it drops.

Invariant: when a batch ends, each message of its `then` is either sent or dropped, exactly once.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from raftq.queues import records
from raftq.queues.command_base import TOO_EARLY, Refused
from raftq.queues.enqueue import EnqueuePart
from raftq.queues.features import message_options
from raftq.queues.features.message_options import MessageOption
from raftq.queues.records import MessagePosition, QueueKey
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import When

#: From this machine version on, the outcome decides what is sent, and the ack of a dead letter is no success. Before,
#: every end of a step continues its chain.
OUTCOME_VERSION: Final = 11


class FollowUp(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A message that a batch sends when it has ended."""

    queue: QueueKey
    #: Has one message.
    part: EnqueuePart
    #: Each is a `MessageOption`.
    options: list[msgspec.Raw] = []
    #: The result of the batch's only part becomes the body.
    takes_result: bool = False


class SendCondition(MessageOption, tag=87):
    """The outcome after which a `FollowUp` is sent."""

    since = OUTCOME_VERSION
    when: When

    def validate(self, state: State) -> Refused | None:
        return Refused("conflict", TOO_EARLY) if state.cluster.version < self.since else None

    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """The option has no effect once its message is sent."""


class FailureMessageAhead(MessageOption, tag=88):
    """A failure message follows this `FollowUp`, at any depth. The state machine adds this mark when the chain is stored,
    so that no step has to search the rest of its chain."""

    since = OUTCOME_VERSION

    def validate(self, state: State) -> Refused | None:
        return Refused("invalid", "options: only the state machine marks messages")

    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """The option has no effect once its message is sent."""


FAILURE_MESSAGE_AHEAD: Final = msgspec.Raw(records.encode(FailureMessageAhead()))
#: Promised options are encoded by the state machine, so comparing bytes saves decoding the rest of a chain.
_FAILURE_OPTIONS: Final = (
    FAILURE_MESSAGE_AHEAD,
    msgspec.Raw(records.encode(SendCondition("failed"))),
    msgspec.Raw(records.encode(SendCondition("always"))),
)


def has_failure_message(then: Sequence[FollowUp]) -> bool:
    """Return whether the failure of the step before these promised messages sends anything."""
    return any(raw in _FAILURE_OPTIONS for follow_up in then for raw in follow_up.options)


def select(state: State, then: Sequence[FollowUp], default: When, *, succeeded: bool) -> tuple[list[FollowUp], int]:
    """Drop the messages that this outcome does not send. Return those to send, and the number sent or dropped."""
    selected, count = list[FollowUp](), len(then)
    for follow_up in then:
        options = [message_options.decode(raw) for raw in follow_up.options]
        when = default
        for option in options:
            if isinstance(option, SendCondition):
                when = option.when
        if when == "always" or (when == "succeeded") == succeeded:
            selected.append(follow_up)
            continue
        following = [item for option in options for item in option.on_drop(state)]
        if succeeded:
            count += drop(state, following)
        else:
            failure_messages, more = select(state, following, "succeeded", succeeded=False)
            selected += failure_messages
            count += more
    return selected, count


def drop(state: State, then: Sequence[FollowUp]) -> int:
    """Drop the messages and all that follows them. Return their number."""
    options = [message_options.decode(raw) for follow_up in then for raw in follow_up.options]
    return len(then) + sum([drop(state, option.on_drop(state)) for option in options])
