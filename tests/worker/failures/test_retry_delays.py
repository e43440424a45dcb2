"""`RetryLater` and a function in `backoff_seconds` choose the delay of a retry."""

import asyncio
import pickle
from collections import defaultdict
from itertools import pairwise

import pytest

from raftq import RetryLater, Worker
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node


async def delays(client, error, jobs=1, **options):
    """Return the distinct series of delays with which the jobs have become dead letters."""
    worker, starts = Worker(client, retries=2, dead_letter_queue="dead", **options), defaultdict(list)

    @worker.handler(QUEUE)
    async def job(number: int) -> None:
        starts[number].append(asyncio.get_running_loop().time())
        raise error

    await enqueued(client, *range(jobs))
    await drain(worker)
    assert await dead_bodies(client) == list(range(jobs))
    return {tuple(round(after - before) for before, after in pairwise(times)) for times in starts.values()}


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("error", "options", "wanted"),
    [
        (KeyError(3), {"backoff_seconds": lambda attempt, error: attempt * error.args[0]}, (3, 6)),
        (KeyError(), {"backoff_seconds": lambda attempt, error: None}, (1, 2)),
        (KeyError(), {"retry_on": RetryLater}, ()),
        (RetryLater(delay_seconds=4), {"retry_on": OSError, "backoff_seconds": lambda *_: 9}, (4, 4)),
        (RetryLater(delay_seconds=-1), {}, (0, 0)),
        (RetryLater(), {"backoff_seconds": 2}, (2, 4)),
        (ExceptionGroup("", [RetryLater(delay_seconds=3), KeyError(), RetryLater()]), {"retry_on": OSError}, (3, 3)),
    ],
)
@with_memory_node
async def test_a_failure_gets_its_delays(client, error, options, wanted):
    assert await delays(client, error, **options) == {wanted}


@pytest.mark.sweep
@with_memory_node
async def test_a_circuit_breaker_respects_the_delay_of_retry_later(client):
    assert await delays(client, RetryLater(delay_seconds=5), jobs=10, circuit_breaker_seconds=600) == {(5, 5)}


def test_retry_later_keeps_its_delay_and_the_handled_exception_in_another_process():
    try:
        raise ValueError("not ready")
    except ValueError:
        data = pickle.dumps(RetryLater(delay_seconds=5))
    copy = pickle.loads(data)
    assert (str(copy), copy.delay_seconds) == ("ValueError: not ready", 5)
    with pytest.raises(TypeError, match="delay_seconds="):
        RetryLater(600)


def test_the_workers_retry_on_spares_the_handler_of_its_dead_letter_queue():
    worker = Worker(retry_on=OSError, dead_letter_queue="dead")
    worker.handler("dead")(lambda: None)
    assert worker._bindings[0].handlers[0].retries.rule is None
