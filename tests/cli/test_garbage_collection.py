"""`raftq worker` tunes the garbage collector only for many slots, and never against the program's own settings."""

import gc

import pytest

from raftq import Worker
from raftq.cli.workers.garbage_collection import OLDEST_THRESHOLD, SLOTS_MIN, tune_after_start
from tests.client.worker.memory_worker import with_memory_node

DEFAULT = (700, 10, 10)

pytestmark = pytest.mark.skipif(gc.get_threshold()[2] == 0, reason="this collector is incremental")


@pytest.fixture(autouse=True)
def _default_collector():
    of_the_tests = gc.get_threshold()
    gc.set_threshold(*DEFAULT)
    yield
    gc.set_threshold(*of_the_tests)
    gc.enable()


@pytest.mark.parametrize(
    ("queues", "total", "hook", "threshold"),
    [
        ((), None, None, (700, 10, OLDEST_THRESHOLD)),
        (["mails"], None, None, DEFAULT),
        ((), 20, None, DEFAULT),
        ((), None, lambda: gc.set_threshold(1000), (1000, 10, 10)),
        ((), None, gc.disable, DEFAULT),
    ],
    ids=["many slots", "other queue", "total limit", "own threshold", "disabled"],
)
@with_memory_node
async def test_only_a_worker_with_many_slots_and_without_own_settings_collects_less_often(
    client, queues, total, hook, threshold
):
    async def nothing():
        pass

    async def on_start():
        if hook is not None:
            hook()

    worker = Worker(client, total_concurrency=total)
    worker.task(name="crawl", queue="crawls", concurrency=SLOTS_MIN)(nothing)
    worker.task(name="send", queue="mails")(nothing)
    worker.on_start(on_start)

    tune_after_start(worker)
    await worker.run(signals=False, until_empty=True, queues=queues)
    assert gc.get_threshold() == threshold
