"""What a cluster uses up or leaves behind over the years."""

import pytest

from raftq.queues import commands as c
from raftq.queues import queue_store
from raftq.queues.features.groups.fair_subqueues import Subqueues
from raftq.queues.features.message_history import MessageHistory
from raftq.queues.features.results import Results
from raftq.queues.records import QueueSettings
from raftq.queues.replies import Refused
from tests.queues.conftest import QUEUE, Driver, blob


@pytest.mark.parametrize("command", [c.PurgeQueue(QUEUE), c.DeleteQueue(QUEUE)])
def test_no_feature_keeps_the_number_of_a_purged_or_deleted_queue(driver: Driver, command: c.Command) -> None:
    driver.enqueue(b"1")
    state, number = driver.machine._state, driver.info().number
    sets = state.component(Results).queues, state.component(MessageHistory).queues, state.component(Subqueues).queues
    for numbers in sets:
        numbers.add(number)
    driver.do(command)
    driver.do(c.Expire())
    assert not any(sets)


def test_new_queues_and_topics_are_refused_when_the_numbers_run_out_and_old_ones_work(driver: Driver) -> None:
    driver.enqueue(b"1")
    driver.machine._state.cluster.last_queue = queue_store.NEW_NUMBER_MAX - 1
    first, second = [c.Enqueue(f"default/{name}", [c.EnqueuePart(0, None, blob(b"1"))]) for name in "ab"]
    partitioned = c.DefineQueue("default/b", QueueSettings(), partitions=2)
    for command in (c.Transact("default", [first, second]), partitioned):
        assert "no_queue_numbers" in repr(driver.do(command))
    assert not isinstance(driver.do(first), Refused)
    for command in (second, c.DefineQueue("default/b", QueueSettings()), c.DefineTopic("default/b")):
        assert driver.do(command).reason == "no_queue_numbers"
    assert driver.do(c.PurgeQueue(QUEUE)).messages == 1
    driver.machine._state.cluster.last_queue = queue_store.PURGE_NUMBER_MAX
    driver.enqueue(b"2")
    assert driver.do(c.PurgeQueue(QUEUE)).reason == "no_queue_numbers"
    assert driver.bodies(driver.lease()) == [b"2"]
