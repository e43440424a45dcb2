"""What a cluster uses up or leaves behind over the years."""

from __future__ import annotations

import pytest

from raftq.queues import commands as c
from raftq.queues import queue_store
from raftq.queues.features.groups.fair_subqueues import Subqueues
from raftq.queues.features.message_history import MessageHistory
from raftq.queues.features.results import Results
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver


@pytest.mark.parametrize("command", [c.PurgeQueue(QUEUE), c.DeleteQueue(QUEUE)])
def test_no_feature_keeps_the_number_of_a_purged_or_deleted_queue(driver: Driver, command: c.Command) -> None:
    driver.enqueue(b"1")
    state, number = driver.machine._state, driver.info().number
    sets = state.component(Results).queues, state.component(MessageHistory)._queues, state.component(Subqueues).queues
    for numbers in sets:
        numbers.add(number)
    driver.do(command)
    driver.do(c.Expire())
    assert not any(sets)
