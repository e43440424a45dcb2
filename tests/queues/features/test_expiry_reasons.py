"""The reason that a worker leaves for the case that its lease expires."""

import pytest

from raftq.queues import versions
from raftq.queues.commands import Expire, ExtendAndReport, ExtendWithReason, Release, Slots
from raftq.queues.features.expiry_reasons import EXPIRY_REASON
from raftq.requests import DIED_ALONE
from tests.queues.conftest import QUEUE


def test_only_an_expired_lease_leaves_its_reason_and_the_progress_stays(driver):
    driver.enqueue(b"expires", b"released", b"acked", b"unmarked")
    leased = driver.lease()

    def named(*slots):
        return QUEUE, leased.queue_number, [Slots(leased.lease_id, list(slots))]

    driver.do(ExtendAndReport(*named(0), progress=b"5"))
    driver.do(ExtendWithReason(*named(0, 1, 2), reason="ran alone"))
    driver.restart()
    driver.do(Release(*named(1)))
    driver.settle(leased, 2)
    driver.lease()
    driver.do(ExtendAndReport(*named(0)))
    driver.lease_ms += 31_000
    driver.do(Expire())
    found = [(each.failures, each.nack_reason, each.progress) for each in driver.machine.deliveries(driver.lease())]
    assert found == [(1, "ran alone", b"5"), (1, None, b""), (1, None, b"")]
    assert not driver.keys(EXPIRY_REASON)


@pytest.mark.parametrize(
    "kept",
    [DIED_ALONE + "jobs", pytest.param(None, marks=pytest.mark.machine_version(versions.KEPT_LONE_ATTEMPTS - 1))],
)
def test_a_later_expiry_keeps_only_the_record_of_a_lone_attempt(driver, kept):
    driver.enqueue(b"ran alone", b"other")
    leased = driver.lease()
    for slot, reason in enumerate([DIED_ALONE + "jobs", "out of memory"]):
        driver.do(ExtendWithReason(QUEUE, leased.queue_number, [Slots(leased.lease_id, [slot])], reason=reason))
    for _ in range(3):
        driver.lease_ms += 31_000
        driver.do(Expire())
        leased = driver.lease()
    assert [(each.failures, each.nack_reason) for each in driver.machine.deliveries(leased)] == [(3, kept), (3, None)]
