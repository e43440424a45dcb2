"""A `BulkResult` never acks a message that has failed, or that the handler has not reached before a pause."""

import asyncio
import pickle
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from contextvars import Context
from random import Random

import pytest

from raftq import BulkResult, Client, NewMessage, PauseQueue, Worker
from raftq.testing import Recorder
from raftq.worker.bulk.call import BulkCall
from raftq.worker.failures.decision import Unfinished
from tests.worker.bulk.helpers import failing
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.worker.processes.pool_helpers import load  # noqa: F401 - a fixture

pytestmark = pytest.mark.sweep


class RandomProgram:
    """A handler of a random style, whose service has a quota between pauses. Rows from 100 on are bad."""

    def __init__(self, seed, client=None):
        rng, self.done = Random(seed), Counter()
        self.rows = [rng.randrange(12) if rng.random() < 0.85 else 100 + at for at in range(25)]
        names, stops, drops, group = (rng.random() < 0.5 for _ in range(4))
        quota = self._left = rng.randint(2, 12)
        self.worker = Worker(client, retries=0, dead_letter_queue="dead")

        @self.worker.bulk_handler(QUEUE, size=rng.choice([4, 25]))
        async def send(rows: list[int]):
            result, is_paused = BulkResult(), False
            for row in rows:
                failures = BulkResult() if drops else result
                if is_paused := not self._left:
                    failures.fail(row, PauseQueue(1, group=group))
                    if stops:
                        break
                elif row >= 100:
                    failures.fail(row, ValueError("bad row"))
                else:
                    self._left -= 1
                    self.done[row] += 1
                    if names:
                        result.succeed(row, None)
            self._left = quota if is_paused else self._left
            return result

    def check(self, dead):
        assert dead == [row for row in self.rows if row >= 100]
        assert self.done >= Counter(row for row in self.rows if row < 100)


@pytest.mark.parametrize("seed", range(20))
@with_memory_node
async def test_no_style_of_handler_gets_an_ack_for_work_that_it_has_not_done(client, seed):
    program = RandomProgram(seed, client)
    await enqueued(client, *program.rows)
    await asyncio.wait_for(drain(program.worker), 600)
    program.check(await dead_bodies(client))


@pytest.mark.parametrize("seed", range(20))
def test_the_recorder_acks_no_such_work_either(seed):
    program = RandomProgram(seed)
    with Recorder() as recorder, Client() as client:
        client.enqueue(QUEUE, [NewMessage(body=row) for row in program.rows])
        recorder.work(program.worker, follow_failures=True)
    program.check(sorted(message.body for message in recorder.enqueued("dead")))


@with_memory_node
async def test_a_handler_that_stops_at_a_pause_does_each_job_once_and_in_order(client, caplog):
    worker, sent, limits = Worker(client, retries=0, dead_letter_queue="dead"), [], {10, 20, 30}

    @worker.bulk_handler(QUEUE, size=50)
    async def send_until_throttled(rows: list[int]):
        result = BulkResult()
        for row in rows:
            if row in limits:
                limits.remove(row)
                result.fail(row, PauseQueue(5))
                break
            sent.append(row)
            result.succeed(row, None)
        return result

    await enqueued(client, *range(50))
    await drain(worker)
    assert sent == list(range(50))
    assert caplog.text.count("name each finished message with `succeed`") == 1


def pausing_worker(client, pausing, calls, stops_worker=False):
    worker = Worker(client, retries=0, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=10, wait_seconds=0.5)
    async def send(rows: list[int]):
        calls.update(rows)
        result = BulkResult()
        if pausing in rows:
            result.fail(pausing, PauseQueue(1))
            if stops_worker or calls[pausing] == 6:
                worker.stop()
        return result

    return worker


@pytest.mark.parametrize("pausing", [0, 4, 9])
@with_memory_node
async def test_a_message_that_always_pauses_makes_the_others_repeat_only_once(client, pausing):
    await enqueued(client, *range(10))
    await pausing_worker(client, pausing, calls := Counter()).run(signals=False)
    assert calls == dict.fromkeys(range(10), 2) | {pausing: 6}
    assert (await client.stats(QUEUE))["totals"]["acked"] == 9


@with_memory_node
async def test_the_others_finish_even_if_no_worker_outlives_a_pause(client):
    await enqueued(client, *range(4))
    async with asyncio.timeout(1000):
        while (await client.stats(QUEUE))["totals"]["acked"] < 3:
            await pausing_worker(client, 0, Counter(), stops_worker=True).run(signals=False)
    assert [message.body for message in (await client.peek(QUEUE)).messages] == [0]


def in_a_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(failing, 1).result()


EARLIER, PICKLED = BulkResult(), pickle.dumps(failing(1))


def errors_of(call, value):
    return [error and type(error) for _, error in call.outcomes(value)]


@pytest.mark.parametrize(
    "fail",
    [lambda: failing(1), in_a_pool, lambda: EARLIER.fail(1, ValueError()), lambda: pickle.loads(PICKLED)],
)
def test_a_failure_in_a_dropped_result_counts_wherever_the_result_was_made(fail):
    with closing(BulkCall("send", print, [[0, 1]], [False] * 2)) as call:
        fail()
    assert errors_of(call, BulkResult()) == [None, ValueError]
    assert None not in errors_of(call, None)


def test_a_failure_that_may_belong_to_a_concurrent_call_neither_acks_nor_blames():
    first, second = (BulkCall("send", print, [[own, 1]], [False] * 2) for own in (2, 3))
    with closing(first), closing(second):
        result = Context().run(failing, 1)
    assert (errors_of(first, result), errors_of(second, None)) == ([None, ValueError], [None, Unfinished])


@pytest.mark.slow
async def test_a_handler_in_a_process_gets_its_unnamed_messages_again(node, client, load):  # noqa: F811
    program = load("""
from raftq import BulkResult, PauseQueue

@worker.bulk_handler("jobs", size=3, retries=0, dead_letter_queue="dead", result_seconds=60, process=True)
def double(rows: list[int], deliveries: list[Delivery]) -> BulkResult[int]:
    result = BulkResult()
    for row, delivery in zip(rows, deliveries):
        if (row, delivery.deliveries) == (2, 1):
            BulkResult().fail(row, PauseQueue(0.01))
            break
        result.succeed(row, 2 * row)
    return result
""")
    program.worker.urls = client
    sent = await client.enqueue(QUEUE, [NewMessage(body=row) for row in (1, 2, 3)])
    working = asyncio.create_task(drain(program.worker))
    while not (await asyncio.wait([working], timeout=0.05))[0]:
        node.replica.later(0.01)
    await working
    assert await program.double.aresults([message.id for message in sent.messages]) == [2, 4, 6]


@pytest.mark.parametrize("has_result", [True, False])
def test_a_thread_that_outlives_its_timeout_fails_no_message_of_the_retry(has_result):
    thread, row = Context(), {"id": 1}
    with closing(thread.run(BulkCall, "send", print, [[row]], [False])):
        result = thread.run(BulkResult) if has_result else None
    with closing(BulkCall("send", print, [[dict(row), {"id": 2}]], [False] * 2)) as retry:
        thread.run(lambda: (BulkResult() if result is None else result).fail(row, ValueError()))
    assert errors_of(retry, None) == [None, None]


@with_memory_node
async def test_a_pause_beside_a_failure_in_an_exception_group_acks_no_unreached_message(client):
    worker, done = Worker(client, retries=0, dead_letter_queue="dead"), []

    @worker.bulk_handler(QUEUE, size=5)
    async def send(rows: list[int]):
        result = BulkResult()
        for row in rows:
            if row == 0:
                result.fail(row, ExceptionGroup("tasks", [PauseQueue(1), OSError("reset")]))
                break
            done.append(row)
        return result

    await enqueued(client, *range(5))
    await asyncio.wait_for(drain(worker), 600)
    assert (sorted(done), await dead_bodies(client)) == ([1, 2, 3, 4], [0])
