from raftq.queues.commands import FollowUp, InBatch
from raftq.queues.features.batches.follow_ups import SendCondition
from tests.queues.conftest import Driver
from tests.queues.features.batches.batches_helpers import enqueue

DEAD = "default/dead"
SUCCEEDED, FAILED, ALWAYS = SendCondition("succeeded"), SendCondition("failed"), SendCondition("always")


def chain(driver: Driver, *then: FollowUp, batch: str | None = None) -> tuple[int, int, int]:
    """Enqueue a step, and return its position."""
    return enqueue(driver, b"0", option=InBatch(batch, list(then))).messages()[0][:3]
