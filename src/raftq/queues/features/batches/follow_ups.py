"""Follow-up messages (`then`), and which of them are sent after a success or a failure.

By default, a chain of jobs continues only after the previous job has succeeded, and a batch sends its follow-ups
whatever the outcomes of its parts, unless it was cancelled or not closed in time. The option `When` overrides either
default. A follow-up that is not sent is dropped together with its own follow-ups. The exception is a failure: nested
follow-ups that are meant for failures are still sent, even though the jobs before them are dropped. A follow-up that is
a part of a cancelled batch is never sent, and counts as a failure for its own follow-ups.

Invariant: when a batch completes, each of its follow-ups is either sent or dropped, exactly once.
"""

from collections.abc import Iterator, Sequence
from typing import Final, override

import msgspec

from raftq.queues import records, versions
from raftq.queues.command_base import TOO_EARLY, Refused
from raftq.queues.features import message_options
from raftq.queues.features.message_options import FollowUp, MessageOption
from raftq.queues.records import MessagePosition
from raftq.queues.state import State
from raftq.replication.state_machine import Meta
from raftq.requests import When


class SendCondition(MessageOption, tag=87):
    """Message option: the outcome of the previous step or batch for which a `FollowUp` is sent."""

    since = versions.FOLLOW_UP_OUTCOMES
    when: When

    @override
    def validate(self, state: State) -> Refused | None:
        return Refused("conflict", TOO_EARLY) if state.cluster.version < self.since else None

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """Do nothing: the option has no effect once its message is enqueued."""


class FailureMessageAhead(MessageOption, tag=88):
    """Flags a `FollowUp` whose own follow-ups, at any depth, include a message that is sent on failure.

    The state machine adds this flag when the chain is stored, so that it need not search the rest of the chain again
    for each job.
    """

    since = versions.FOLLOW_UP_OUTCOMES

    @override
    def validate(self, state: State) -> Refused | None:
        return Refused("invalid", "options: only the state machine marks messages")

    @override
    def on_store(self, state: State, meta: Meta, positions: Sequence[MessagePosition]) -> None:
        """Do nothing: the option has no effect once its message is enqueued."""


FAILURE_MESSAGE_AHEAD: Final = msgspec.Raw(records.encode(FailureMessageAhead()))
_ONLY_ON_FAILURE: Final = msgspec.Raw(records.encode(SendCondition("failed")))
_CALLBACK_OPTIONS: Final = (_ONLY_ON_FAILURE, msgspec.Raw(records.encode(SendCondition("always"))))
#: The encoded options which show that a follow-up, or one nested in it, is sent on failure. The state machine encodes
#: the options of stored follow-ups itself, so equal options have equal bytes. Comparing bytes saves decoding the rest
#: of a chain.
_FAILURE_OPTIONS: Final = (FAILURE_MESSAGE_AHEAD, *_CALLBACK_OPTIONS)


def has_failure_message(then: Sequence[FollowUp]) -> bool:
    """Return whether any of these stored follow-ups, at any depth, is sent when the previous step fails."""
    return any(raw in _FAILURE_OPTIONS for follow_up in then for raw in follow_up.options)


def is_sent_on_failure(follow_up: FollowUp) -> bool:
    """Return whether this stored follow-up itself is an error callback."""
    return any(raw in _CALLBACK_OPTIONS for raw in follow_up.options)


def is_sent_on_success(follow_up: FollowUp) -> bool:
    """Return whether this stored follow-up is sent when the previous step succeeds."""
    return _ONLY_ON_FAILURE not in follow_up.options


def stop_at_dead_letter(state: State, then: Sequence[FollowUp]) -> bool:
    """Return whether any of these stored follow-ups, at any depth, must not wait for a step that is a dead letter."""
    return state.cluster.version >= versions.DEAD_CHAINS and any(
        message_options.decode(raw).stops_at_dead_letter(state) for follow_up in then for raw in follow_up.options
    )


def select(state: State, then: Sequence[FollowUp], default: When, *, succeeded: bool) -> tuple[list[FollowUp], int]:
    """Return the follow-ups to send for this outcome, and the total number sent or dropped.

    The other follow-ups are dropped.
    """
    selected = list[FollowUp]()
    count = len(then)
    for follow_up in then:
        options = [message_options.decode(raw) for raw in follow_up.options]
        when = default
        for option in options:
            if isinstance(option, SendCondition):
                when = option.when
        is_due = when == "always" or (when == "succeeded") == succeeded
        if is_due and not any(option.is_cancelled(state) for option in options):
            selected.append(follow_up)
            continue
        following = [dropped for option in options for dropped in option.on_drop(state)]
        if succeeded and not is_due:
            count += drop(state, following)
        else:
            failure_messages, more = select(state, following, "succeeded", succeeded=False)
            selected += failure_messages
            count += more
    return selected, count


def dropped_parts(
    state: State, then: Sequence[FollowUp], default: When = "succeeded", *, sends_callbacks: bool = True
) -> Iterator[tuple[int, int]]:
    """Yield (batch number, index in the batch) of each part among these stored follow-ups, at any depth, that a failure
    would drop. This changes nothing.
    """
    for follow_up in then:
        options = [message_options.decode(raw) for raw in follow_up.options]
        when = next((option.when for option in options if isinstance(option, SendCondition)), default)
        is_due = sends_callbacks and when != "succeeded"
        if is_due and not any(option.is_cancelled(state) for option in options):
            continue

        for option in options:
            if (part := option.reserved_part()) is not None:
                yield part
            yield from dropped_parts(state, option.next_steps(), sends_callbacks=sends_callbacks)


def has_cancelled_step(then: Sequence[FollowUp], selected: Sequence[FollowUp]) -> bool:
    """Return whether `select` has left out a follow-up that a success sends: a part of a cancelled batch."""
    return any(follow_up not in selected for follow_up in then if _ONLY_ON_FAILURE not in follow_up.options)


def drop(state: State, then: Sequence[FollowUp]) -> int:
    """Drop these follow-ups and all their own follow-ups. Return how many were dropped."""
    options = [message_options.decode(raw) for follow_up in then for raw in follow_up.options]
    return len(then) + sum([drop(state, option.on_drop(state)) for option in options])
