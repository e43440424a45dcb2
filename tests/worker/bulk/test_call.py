"""A bulk handler acks a message only if its own work has finished."""

import asyncio
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from raftq import BulkResult, Client, Delivery, NewMessage, PauseQueue, SyncDelivery, Worker
from raftq.testing import Recorder
from tests.support.waiting import until as eventually
from tests.worker.bulk.helpers import failing
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, drain, with_memory_node
from tests.worker.processes.pool_helpers import load  # noqa: F401 - a fixture


def store(row):
    if row == 1:
        raise ValueError("bad row")


async def astore(row):
    await asyncio.sleep(0)
    store(row)


def entries(rows):
    return [ValueError("bad row") if row == 1 else None for row in rows]


def sorts(rows: list[int]):
    rows.sort()


def sorts_first(rows: list[int]):
    rows.sort()
    return entries(rows)


def sorts_last(rows: list[int]):
    found = entries(rows)
    rows.sort()
    return found


def sorts_deliveries(rows: list[int], deliveries: list[Delivery]):
    deliveries.sort(key=lambda each: each.body)
    return entries(each.body for each in deliveries)


def pops(rows: list[int]):
    return entries([rows.pop(0) for _ in range(len(rows))])


def futures(rows: list[int]):
    with ThreadPoolExecutor(1) as pool:
        return [pool.submit(store, row) for row in rows]


def futures_as_keys(rows: list[int]):
    return dict(zip(futures(rows), rows, strict=True))


def dict_values(rows: list[int]):
    return dict(zip(rows, entries(rows), strict=True)).values()


def futures_in_deque(rows: list[int]):
    return deque(futures(rows))


def futures_in_dicts(rows: list[int]):
    return [{"upload": future} for future in futures(rows)]


def generators(rows: list[int]):
    return [map(store, [row]) for row in rows]


async def coroutines(rows: list[int]):
    return [astore(row) for row in rows]


async def tasks(rows: list[int]):
    return [asyncio.create_task(astore(row)) for row in rows]


async def waits(rows: list[int]):
    return await asyncio.wait(await tasks(rows))


def names_after_sorting(rows: list[int]):
    rows.sort()
    return failing(rows[0])


async def names_a_delivery(rows: list[int], deliveries: list[Delivery]):
    return failing(*[each for each in deliveries if each.body == 1])


def names_a_copy(rows: list[int]):
    return failing(1.0)


def names_nothing(rows: list[int]):
    return failing()


def names_a_failure_and_a_result(rows: list[int]):
    result = failing(1)
    result.succeed(1, "late")
    return result


def names_a_stranger(rows: list[int]):
    return failing("1")


def nests_named_failures(rows: list[int]):
    return {"first chunk": failing(1)}


ROWS = 3, 1, 2
forms = pytest.mark.parametrize(
    ("function", "dead"),
    [
        (sorts, []),
        (names_nothing, []),
        *[(function, [1]) for function in (names_after_sorting, names_a_delivery, names_a_copy)],
        (names_a_failure_and_a_result, [1]),
        *[(function, [1, 2, 3]) for function in (names_a_stranger, nests_named_failures)],
        *[(function, [1]) for function in (pops, futures, coroutines, tasks)],
        *[(function, [1, 3]) for function in (sorts_first, sorts_deliveries)],
        (sorts_last, [1, 2]),
        *[(function, [1, 2, 3]) for function in (futures_as_keys, generators, waits)],
        *[(function, [1, 2, 3]) for function in (dict_values, futures_in_deque, futures_in_dicts)],
    ],
)


@pytest.mark.sweep
@forms
async def test_a_worker_never_acks_the_failed_message(client, function, dead):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    worker.bulk_handler(QUEUE, size=3)(function)
    await enqueued(client, *ROWS)
    await drain(worker)
    assert await dead_bodies(client) == dead


@pytest.mark.sweep
@forms
def test_the_recorder_agrees(function, dead):
    worker = Worker(retries=0, dead_letter_queue="dead")
    worker.bulk_handler(QUEUE, size=3)(function)
    with Recorder() as recorder, Client() as client:
        client.enqueue(QUEUE, [NewMessage(body=row) for row in ROWS])
        recorder.work(worker, follow_failures=True)
    assert sorted(message.body for message in recorder.enqueued("dead")) == dead


@with_memory_node
async def test_no_message_gets_the_result_of_another(client):
    worker = Worker(client, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=3, result_seconds=60)
    async def double(rows: list[int]) -> list[int]:
        rows.sort()
        return [2 * row for row in rows]

    await enqueued(client, 2, 1, 3)
    await drain(worker)
    assert await dead_bodies(client) == [1, 2]


@pytest.mark.slow
async def test_a_process_waits_for_futures_and_warns_once_of_a_caught_timeout(client, load, caplog):  # noqa: F811
    worker = load("""
import time
from concurrent.futures import ThreadPoolExecutor

@worker.bulk_handler("jobs", size=3, retries=0, dead_letter_queue="dead", process=True)
def store(rows: list[int]):
    return [ThreadPoolExecutor().submit(divmod, 1, row - 1) for row in rows]

@worker.handler("pages", timeout_seconds=0.2, process=True)
def fetch(page: int):
    try:
        time.sleep(600)
    except OSError:
        pass
""").worker
    worker.urls, worker.processes = client, 1
    await enqueued(client, *ROWS)
    await client.enqueue("pages", [NewMessage(body=page) for page in range(2)])
    async with at_work(worker):
        await eventually(lambda: worker.counts.ended.total() == 5)
    assert await dead_bodies(client) == [1]
    assert caplog.text.count("fetch has caught the TimeoutError") == 1


def test_an_exception_within_an_entry_is_logged_once(caplog):
    worker = Worker()

    @worker.bulk_handler(QUEUE, size=2)
    def pairs(rows: list[int]):
        return list(zip(rows, entries(rows), strict=True))

    with Recorder() as recorder:
        pairs.enqueue_many([1] * 4)
        recorder.work(worker)
    assert caplog.text.count("an exception within an entry") == 1


def test_entries_for_a_consumed_list_are_logged_once(caplog):
    worker = Worker()

    @worker.bulk_handler(QUEUE, size=2)
    def consumes(rows: list[int]):
        return entries([rows.pop() for _ in range(len(rows))])

    with Recorder() as recorder:
        consumes.enqueue_many([2] * 4)
        recorder.work(worker)
    assert caplog.text.count("has removed items from its list") == 1


@pytest.mark.parametrize(
    ("bodies", "is_sorted", "dead", "warnings"),
    [
        (["cc", "bad", "dd "], True, ["bad", "cc"], 0),
        (["cc", "bad ", "dd"], True, ["bad ", "cc"], 0),
        (["dd", "cc ", "bad ", "ee"], True, ["bad ", "cc ", "dd"], 0),
        (["dd", "cc ", "bb "], True, [], 0),
        (["cc", "bad ", "dd"], False, ["bad "], 0),
        (["cc ", "bad ", "dd "], False, ["bad "], 1),
    ],
)
def test_replaced_items_do_not_hide_that_others_have_moved(caplog, bodies, is_sorted, dead, warnings):
    worker = Worker(retries=0, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=4)
    def strips(rows: list[str]):
        if is_sorted:
            rows.sort()
        rows[:] = [row.strip() if " " in row else row for row in rows]
        return [ValueError("bad row") if row == "bad" else None for row in rows]

    with Recorder() as recorder:
        strips.enqueue_many(bodies)
        recorder.work(worker, follow_failures=True)
    assert sorted(message.body for message in recorder.enqueued("dead")) == dead
    assert caplog.text.count("has replaced items of its list") == warnings


@pytest.mark.sweep
@pytest.mark.parametrize(("named", "dead"), [("body", 2), ("both bodies", 1), ("delivery", 1)])
@with_memory_node
async def test_a_failed_body_stands_for_equal_bodies_that_are_not_named(client, named, dead):
    worker = Worker(client, retries=0, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=3)
    async def store(rows: list[list[int]], deliveries: list[Delivery]) -> BulkResult[None]:
        result = failing(deliveries[0] if named == "delivery" else rows[0])
        if named == "both bodies":
            result.succeed(rows[1], None)
        return result

    await enqueued(client, [1], [1], [2])
    await drain(worker)
    assert await dead_bodies(client) == [[1]] * dead


def test_a_failure_must_be_an_exception():
    with pytest.raises(TypeError, match="error must be an exception"):
        BulkResult().fail(1, "bad row")


@pytest.mark.sweep
@pytest.mark.parametrize("process", [False, pytest.param(True, marks=pytest.mark.slow)])
async def test_named_results_reach_their_messages_with_their_type(node, client, load, process):  # noqa: F811
    program = load(f"""
from raftq import BulkResult

@worker.bulk_handler("jobs", size=3, retries=0, dead_letter_queue="dead", result_seconds=60, process={process})
def double(rows: list[int], deliveries: list[Delivery]) -> BulkResult[tuple[int, int]]:
    result = BulkResult()
    for row in sorted(rows):
        result.succeed(row, (row, 2 * row))
    result.fail(deliveries[rows.index(1)], ValueError("bad row"))
    return result
""")
    program.worker.urls = client
    sent = await client.enqueue(QUEUE, [NewMessage(body=row) for row in ROWS])
    await drain(program.worker)
    assert await program.double.aresults([sent.messages[0].id, sent.messages[2].id]) == [(3, 6), (2, 4)]
    assert await dead_bodies(client) == [1]


@pytest.mark.sweep
@with_memory_node
async def test_the_rest_of_a_split_list_waits_for_the_end_of_a_pause(client):
    worker, calls = Worker(client), []

    @worker.bulk_handler(QUEUE, size=4)
    async def send(rows: list[int]) -> None:
        calls.append((rows, round(asyncio.get_running_loop().time())))
        if len(calls) < 3:
            raise ValueError if len(calls) == 1 else PauseQueue(5)

    await enqueued(client, *range(4))
    await drain(worker)
    assert calls == [([0, 1, 2, 3], 0), ([0, 1], 0), ([0, 1, 2, 3], 5)]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("bodies", "dead"),
    [
        ([{"user": user} for user in range(4)], [{"user": 1}]),
        ([{"user": 1}, {"user": 2}, {"user": 1}], [{"user": 1}, {"user": 1}]),
        ([{"user": 1}, {"user": True}, {"user": 1.0}], [{"user": 1}]),
    ],
    ids=["made equal", "duplicate", "other types"],
)
@with_memory_node
async def test_a_named_body_stands_only_for_bodies_that_were_equal_before_the_call(client, bodies, dead):
    worker = Worker(client, retries=0, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=10)
    async def store_users(rows: list[dict]):
        result = BulkResult()
        users = [row.pop("user") for row in rows]
        result.fail(rows[users.index(1)], ValueError("bad row"))
        return result

    await enqueued(client, *bodies)
    await drain(worker)
    assert repr([message.body for message in (await client.peek("dead")).messages]) == repr(dead)


def forgets_its_result(rows: list[int]):
    BulkResult().fail(1, ValueError("bad row"))


async def returns_from_fail(rows: list[int]):
    return BulkResult().fail(1, ValueError("bad row"))


def reports_as_on_lambda(rows: list[int]):
    return {"batchItemFailures": [{"itemIdentifier": 1}]}


@pytest.mark.sweep
@pytest.mark.parametrize("function", [forgets_its_result, returns_from_fail, reports_as_on_lambda])
async def test_a_failure_that_is_named_in_a_wrong_way_is_not_acked(client, function):
    worker = Worker(client, retries=0, dead_letter_queue="dead")
    worker.bulk_handler(QUEUE, size=10)(function)
    await enqueued(client, 0, 1, 2)
    await worker.run(signals=False, until_empty=True)
    assert 1 in await dead_bodies(client)


@dataclass
class Row:
    number: int


@with_memory_node
async def test_the_unconverted_body_of_a_delivery_names_its_message(client):
    worker = Worker(client, retries=0, dead_letter_queue="dead")

    @worker.bulk_handler(QUEUE, size=3)
    def insert(rows: list[Row], deliveries: list[SyncDelivery]) -> BulkResult[None]:
        result = BulkResult[None]()
        for row, delivery in zip(rows, deliveries, strict=True):
            if row.number == 1:
                result.fail(delivery.body, ValueError("bad row"))
        return result

    await enqueued(client, *[{"number": number} for number in range(3)])
    await drain(worker)
    assert await dead_bodies(client) == [{"number": 1}]
