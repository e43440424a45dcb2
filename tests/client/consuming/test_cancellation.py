"""Each event in each state of a cancellation does what the table in the docstring of `Cancellation` says."""

from unittest.mock import Mock

import pytest

from raftq.client.consuming.lease_scope import Cancellation
from tests.client.consuming.lease_helpers import WORK, new_lease, table_of

EVENTS = {
    "notice": lambda lease: lease.on_cancelled(1.0),
    "look": lambda lease: lease.reveal_loss(),
    "shield": lambda lease: lease.shield(),
    "unshield": lambda lease: lease.unshield(),
    "work fails": lambda lease: lease.cancellation.unshield(),
    "loss": lambda lease: lease.lose("it has expired"),
}
#: The events that lead to each state.
PATHS = {
    "active": [],
    "shielded": ["shield"],
    "deferred": ["shield", "notice"],
    "pending": ["shield", "notice", "work fails"],
    "told": ["shield", "notice", "look"],
    "stopped": ["notice"],
    "lost": ["loss"],
}
STATES = table_of(Cancellation, "State")
TRANSITIONS = table_of(Cancellation, "From")

each_state = pytest.mark.parametrize("state", PATHS)
each_event = pytest.mark.parametrize("event", EVENTS)


def state_of(lease):
    flags = {"Cancelled": lease.is_cancelled, "Shielded": lease.cancellation.is_shielded, "Lost": lease.is_lost}
    [state] = [name for name in PATHS if all((STATES[name, flag] == "yes") == flags[flag] for flag in flags)]
    return state


def lease_in(state):
    """Return a lease whose block runs, and the task of that block."""
    lease, task = new_lease(), Mock(done=lambda: False)
    lease.take(WORK)
    lease.scope.enter(task)
    for event in PATHS[state]:
        EVENTS[event](lease)

    assert state_of(lease) == state
    task.cancel.reset_mock()
    return lease, task


def test_the_table_has_no_other_states_or_events():
    assert TRANSITIONS.keys() == {(state, event) for state in PATHS for event in EVENTS}


@pytest.mark.sweep
@each_state
@each_event
async def test_each_event_in_each_state(state, event):
    lease, task = lease_in(state)
    hook_calls = []
    lease.cancellation.call_before_interruption(lambda: hook_calls.append(task.cancel.call_count))

    EVENTS[event](lease)
    assert state_of(lease) + "*" * task.cancel.call_count == TRANSITIONS[state, event]
    assert hook_calls == ([0] if event == "notice" and task.cancel.called else [])
    assert lease.has_accepted_cancellation == (state_of(lease) in ("told", "stopped"))


@pytest.mark.parametrize("state", ["deferred", "pending"])
@pytest.mark.parametrize("event", ["look", "unshield"])
async def test_a_cancellation_does_not_disturb_a_settlement(state, event):
    lease, task = lease_in(state)
    lease.release_after_block()

    EVENTS[event](lease)
    assert not lease.is_lost
    assert not task.cancel.called


@pytest.mark.parametrize("is_taken", [False, True])
async def test_a_notice_without_a_block_waits_only_for_a_message_that_the_program_has(is_taken):
    lease = new_lease()
    if is_taken:
        lease.take(WORK)

    assert lease.on_cancelled(1.0) == is_taken
    assert state_of(lease) == "pending"
