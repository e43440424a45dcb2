"""Each event in each state of a lease does what the table in the docstring of `LeaseState` says."""

from contextlib import suppress
from unittest.mock import AsyncMock

import pytest

from raftq.client.consuming.lease import LeaseState
from raftq.client.errors import OutcomeUnknown, Refused
from tests.client.consuming.lease_helpers import WORK, new_lease, table_of

TRANSITIONS = table_of(LeaseState, "From")
EVENTS = ["take", "block", "request", "refusal", "other reply", "ack reply"]
#: The events that lead to each state.
PATHS = {
    "PREFETCHED": [],
    "TAKEN": ["take"],
    "IN_PROGRESS": ["take", "block"],
    "SETTLING": ["take", "request"],
    "SETTLED": ["take", "other reply"],
    "ACKED": ["take", "ack reply"],
}
ERRORS = {"request": OutcomeUnknown("no response"), "refusal": Refused(400, {"title": "invalid"})}
ACKS = {"ack": lambda lease: lease.ack(), "transaction": lambda lease: lease.transact([], None)}


async def apply(event, lease, ack="ack"):
    lease.keeper.settle = lease.keeper.transact = AsyncMock(return_value="done", side_effect=ERRORS.get(event))
    if event == "take":
        lease.take(WORK)
    elif event == "block":
        lease.enter_block()
    elif event == "other reply":
        await lease.nack(None, None, None)
    else:
        with suppress(OutcomeUnknown, Refused):
            await ACKS[ack](lease)


async def lease_in(state):
    lease = new_lease()
    for event in PATHS[state]:
        await apply(event, lease)
    assert lease._state.name == state
    return lease


def test_the_table_has_each_state_and_no_other_event():
    assert TRANSITIONS.keys() == {(state.name, event) for state in LeaseState for event in EVENTS}


@pytest.mark.sweep
@pytest.mark.parametrize("state", PATHS)
@pytest.mark.parametrize("event", EVENTS)
async def test_each_event_in_each_state(state, event):
    expected = TRANSITIONS[state, event]
    for ack in ACKS:
        lease = await lease_in(state)
        await apply(event, lease, ack)

        assert lease._state.name == expected
        assert lease.is_settling == (expected in ("SETTLING", "SETTLED", "ACKED"))
        assert lease.is_acked == (expected == "ACKED")


@pytest.mark.parametrize("state", PATHS)
@pytest.mark.parametrize("is_lost", [False, True])
async def test_only_a_dropped_message_that_nothing_would_settle_is_reported(state, is_lost):
    lease = await lease_in(state)
    if is_lost:
        lease.lose("it has expired")

    lease.__del__()
    assert lease.keeper.report_unsettled.called == (state == "TAKEN" and not is_lost)
