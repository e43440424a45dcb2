"""The buffer of prefetched messages: their order, the end of the iteration, and the idle timer, in virtual time."""

import asyncio

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.lease import WorkSpec
from raftq.client.consuming.message_buffer import IDLE_SECONDS, MessageBuffer
from raftq.client.models import LeasedMessage
from tests.worker import virtual_time
from tests.worker.virtual_time import now

WORK = WorkSpec("the work")


class ScriptedLease:
    queue = "jobs"

    def __init__(self, is_lost):
        self._is_lost = is_lost

    def take(self, _work):
        return not self._is_lost


def delivery(number, *, is_lost=False):
    fields = {"fence": 1, "priority": 0, "enqueued_at_ms": 0, "deliveries": 1, "failures": 0, "attributes": {}}
    return Delivery(LeasedMessage(id=str(number), receipt=str(number), body=number, **fields), ScriptedLease(is_lost))


def filled(count):
    buffer = MessageBuffer()
    for number in range(count):
        buffer.put(delivery(number))
    return buffer


def take(buffer):
    return buffer.take(WORK, lambda: None)


def take_nowait(buffer):
    return buffer.take_nowait(WORK, lambda: None)


STEPS = st.one_of(
    st.tuples(st.just("put"), st.booleans()),
    st.tuples(st.just("take"), st.none()),
    st.tuples(st.just("remove"), st.integers(0, 3)),
)


@pytest.mark.sweep
@settings(max_examples=100)
@given(st.lists(STEPS, max_size=30))
def test_each_message_leaves_once_and_in_order_and_no_lost_one_is_taken(steps):
    buffer = MessageBuffer()
    expected = []
    lost = []
    taken = 0
    for number, (step, value) in enumerate(steps):
        match step:
            case "put":
                expected.append(delivery(number, is_lost=value))
                lost += expected[-1:] * value
                buffer.put(expected[-1])
            case "take":
                while expected and expected[0] in lost:
                    del expected[0]
                taken += bool(expected)
                assert take_nowait(buffer) is (expected.pop(0) if expected else None)
            case "remove":
                assert buffer.remove_after(value) == expected[value:]
                del expected[value:]
        assert (buffer.peek(), len(buffer), buffer.taken) == (expected, len(expected), taken)

    assert buffer.close() == expected


async def test_a_task_counts_as_waiting_and_asks_again_after_a_lost_message():
    buffer = MessageBuffer()
    demands = []
    task = asyncio.create_task(buffer.take(WORK, lambda: demands.append(buffer.waiting)))
    await asyncio.sleep(0)
    buffer.put(delivery(0, is_lost=True))
    buffer.put(delivery(1))

    assert (await task).body == 1
    assert (demands, buffer.waiting, buffer.taken) == ([1, 1], 0, 1)


def test_taking_without_waiting_reports_the_freed_space():
    buffer = filled(2)
    lengths = []
    while buffer.take_nowait(WORK, lambda: lengths.append(len(buffer))):
        pass
    assert lengths == [1, 0]


async def test_a_cancelled_task_leaves_its_message_to_the_next():
    buffer = MessageBuffer()
    first, second = (asyncio.create_task(take(buffer)) for _ in range(2))
    await asyncio.sleep(0)
    buffer.put(delivery(0))
    first.cancel()

    assert (await second).body == 0
    assert buffer.waiting == 0


async def test_closing_ends_all_waiting_and_later_tasks():
    buffer = MessageBuffer()
    tasks = [asyncio.create_task(take(buffer)) for _ in range(3)]
    await asyncio.sleep(0)
    buffer.close()

    assert await asyncio.gather(*tasks, take(buffer)) == [None] * 4


async def test_an_error_follows_the_kept_messages_and_is_raised_until_the_close():
    buffer = filled(3)
    buffer.end(KeyError("refused"))
    assert [each.body for each in buffer.remove_after(1)] == [1, 2]
    assert [each.body for each in buffer.peek()] == [0]

    assert (await take(buffer)).body == 0
    for _ in range(2):
        assert take_nowait(buffer) is None
        with pytest.raises(KeyError, match="refused"):
            await take(buffer)

    assert buffer.close() == []
    assert await take(buffer) is None


def test_one_idle_timer_runs_at_a_time_and_reports_what_was_taken_meanwhile():
    async def scenario():
        buffer = filled(5)
        reports = []

        def on_timeout(taken):
            reports.append((now(), taken))
            if taken:
                buffer.start_idle_timer(on_timeout)

        await take(buffer)
        buffer.start_idle_timer(on_timeout)
        await asyncio.sleep(IDLE_SECONDS / 2)
        for _ in range(3):
            await take(buffer)
            buffer.start_idle_timer(on_timeout)

        await asyncio.sleep(5 * IDLE_SECONDS)
        assert reports == [(IDLE_SECONDS, 3), (2 * IDLE_SECONDS, 0)]

    virtual_time.run(scenario())
