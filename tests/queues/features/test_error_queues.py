"""The outcome of a message that has moved names the queue in which its errors arose."""

import msgspec
import pytest

from raftq.queues import keys, versions
from raftq.queues.commands import DefineQueueWithOptions, Expire, Lease, QueueSettings, Reject, Slots
from raftq.queues.features.results import OUTCOME
from tests.queues.conftest import QUEUE, Driver

FIRST = 1, 0, 1


def reject_twice(driver: Driver) -> None:
    """Reject a message in its queue and then as a dead letter, and let its outcome be renewed."""
    driver.do(DefineQueueWithOptions(QUEUE, QueueSettings(dead_letter_queue="default/a"), options={"result_ms": 1000}))
    driver.do(DefineQueueWithOptions("default/a", QueueSettings(dead_letter_queue="default/b"), options={}))
    driver.enqueue(b"a")
    for queue in QUEUE, "default/a":
        assert driver.machine.view().error_queue(FIRST) is None
        leased = driver.do(Lease(queue, 1))
        driver.do(Reject(queue, leased.queue_number, [Slots(leased.lease_id, [0])], reason="bad"))
    driver.wall_ms += 20_000
    driver.do(Expire())


def test_the_outcome_names_the_queue_of_the_last_error(driver: Driver) -> None:
    reject_twice(driver)
    assert driver.machine.view().error_queue(FIRST) == "default/a"


@pytest.mark.machine_version(versions.ERROR_QUEUES - 1)
def test_an_older_version_stores_no_further_field(driver: Driver) -> None:
    reject_twice(driver)
    assert len(msgspec.msgpack.decode(driver.txn.get(keys.position_key(OUTCOME, *FIRST)) or b"")) == 9
