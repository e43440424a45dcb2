"""Outages and poison messages, with real workers in virtual time: no good message dies, and no poison message stays."""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count, pairwise
from typing import Any

import pytest

from raftq import Delivery, PauseQueue, Rejected, Worker
from tests.worker.failures.circuit_breaker_scenarios_helpers import Scenario, in_virtual_time
from tests.worker.helpers import QUEUE, at_work, enqueued
from tests.worker.memory_worker import dead_bodies, with_memory_node
from tests.worker.virtual_time import MemoryClient, now

pytestmark = pytest.mark.slow


@in_virtual_time
async def test_an_outage_kills_no_message() -> None:
    scenario = Scenario(outage=(5, 25))
    async with scenario.running(*(scenario.worker() for _ in range(4))):
        await scenario.trickle(1000, 0.04)
    assert scenario.dead == []
    assert len(scenario.failed_at) <= 4 * (5 + 20 * 10)
    assert round(scenario.ended_at("good")) <= 41


@in_virtual_time
async def test_an_outage_without_a_breaker_kills_messages() -> None:
    scenario = Scenario(outage=(0, 20))
    async with scenario.running(scenario.worker(circuit_breaker_seconds=0)):
        scenario.queue.add(*["good"] * 20)
    assert len(scenario.dead) == 20


@in_virtual_time
async def test_an_outage_of_a_quiet_queue_kills_no_message() -> None:
    scenario = Scenario(outage=(5, 25))
    async with scenario.running(scenario.worker()):
        await scenario.trickle(15, 2)
    assert scenario.dead == []


@in_virtual_time
async def test_a_sick_worker_kills_no_message() -> None:
    scenario = Scenario()
    async with scenario.running(*(scenario.worker(is_sick=number == 0) for number in range(4))):
        scenario.queue.add(*["good"] * 1000)
    assert scenario.dead == []
    assert len(scenario.failed_at) <= 111


@in_virtual_time
async def test_a_queue_of_only_poison_messages_ends_after_the_breaker_expires(caplog: pytest.LogCaptureFixture) -> None:
    scenario = Scenario()
    scenario.queue.add(*["poison"] * 12)
    async with scenario.queue:
        await scenario.worker().run(signals=False, until_empty=True)
    assert scenario.dead == ["poison"] * 12
    assert 30 < now() <= 40
    assert sum("has expired: no job has succeeded for 30 s" in line for line in caplog.messages) == 1


@in_virtual_time
async def test_a_good_message_runs_at_once_while_poison_messages_hold_the_breaker_open() -> None:
    scenario = Scenario()
    async with scenario.running(scenario.worker()):
        scenario.queue.add(*["poison"] * 12)
        await asyncio.sleep(20)
        scenario.queue.add("good")
    assert scenario.ended_at("good") < 20.2
    assert scenario.dead == ["poison"] * 12


@in_virtual_time
async def test_scattered_poison_messages_and_their_retries_do_not_open_the_breaker() -> None:
    scenario = Scenario()
    async with scenario.running(scenario.worker()):
        scenario.queue.add(*["poison", *["good"] * 9] * 100)
    assert scenario.dead == ["poison"] * 100
    assert len(scenario.failed_at) == 100 * 4
    assert scenario.ended_at("poison") <= 13  # includes a second in which retries give way to new messages


@in_virtual_time
async def test_poison_messages_at_the_front_do_not_starve_the_others() -> None:
    scenario = Scenario()
    async with scenario.running(scenario.worker()):
        scenario.queue.add(*["poison"] * 50, *["good"] * 200)
    assert scenario.dead == ["poison"] * 50
    assert scenario.ended_at("good") <= 22
    assert scenario.ended_at("poison") <= 42


@pytest.mark.parametrize("options", [{}, {"prefetch": 200}, {"concurrency": 50}, {"concurrency": 1}])
@pytest.mark.parametrize("total_concurrency", [None, 3])
@in_virtual_time
async def test_an_open_breaker_starts_10_jobs_a_second_and_leaves_the_rest_in_the_queue(
    options: dict[str, int], total_concurrency: int | None
) -> None:
    scenario = Scenario(outage=(0, 4))
    worker = scenario.worker(**options)
    worker.total_concurrency = total_concurrency
    async with scenario.running(worker):
        scenario.queue.add(*["good"] * 300)
        await asyncio.sleep(3.05)
        assert len(scenario.queue.having("leased")) <= 2
        assert 19 <= sum(1 <= at < 3 for at in scenario.failed_at) <= 21
        await asyncio.sleep(2)
        assert len(scenario.queue.having("acked")) > 35  # full speed after the first success
    assert sum(message.failures for message in scenario.queue.messages) == 4


@in_virtual_time
async def test_a_failed_message_is_released_for_twice_as_long_each_time_up_to_30_seconds() -> None:
    scenario, began = Scenario(), list[float]()
    worker = Worker(scenario.queue, concurrency=1)

    @worker.handler(QUEUE, retries=0, circuit_breaker_seconds=100)
    async def sync(number: int) -> None:
        if number == 4:
            began.append(now())
        raise ConnectionError

    async with scenario.running(worker):
        scenario.queue.add(*range(5))
    assert [round(later - earlier) for earlier, later in pairwise(began)] == [
        1,
        2,
        4,
        8,
        16,
        30,
        30,
        30,
    ]


@in_virtual_time
async def test_a_worker_that_is_restarted_during_an_outage_opens_its_breaker_too() -> None:
    scenario = Scenario(outage=(0, 30))
    scenario.queue.add(*["good"] * 20)
    async with at_work(scenario.worker()):
        await asyncio.sleep(5)
    async with scenario.running(scenario.worker()):
        pass
    assert scenario.dead == []


@in_virtual_time
async def test_several_workers_do_not_keep_poison_messages_alive_by_opening_their_breakers_in_turn() -> None:
    scenario = Scenario()
    async with scenario.running(*(scenario.worker(circuit_breaker_seconds=600) for _ in range(4))):
        scenario.queue.add(*["poison"] * 50)
        await scenario.trickle(150, 1)
        assert scenario.dead == ["poison"] * 50


@in_virtual_time
async def test_a_worker_stops_at_once_while_its_breaker_is_open() -> None:
    scenario = Scenario(outage=(0, 100))
    scenario.queue.add(*["good"] * 300)
    async with scenario.queue, at_work(scenario.worker(concurrency=100)):
        await asyncio.sleep(2)
    assert now() < 2.2
    assert scenario.queue.having("leased") == scenario.dead == []


@in_virtual_time
async def test_timeouts_open_the_breaker_and_a_late_one_counts_no_failure() -> None:
    scenario = Scenario()
    worker = Worker(scenario.queue)

    @worker.handler(QUEUE, retries=1, timeout_seconds=3, circuit_breaker_seconds=60)
    async def sync() -> None:
        if now() < 10:
            await asyncio.sleep(100)

    async with scenario.running(worker):
        scenario.queue.add(*range(30))
    assert scenario.dead == []
    assert sum(message.failures for message in scenario.queue.messages) == 4


@in_virtual_time
async def test_a_long_job_from_before_the_outage_does_not_close_the_breaker() -> None:
    scenario = Scenario()
    worker = Worker(scenario.queue)

    @worker.handler(QUEUE, retries=3, circuit_breaker_seconds=600)
    async def sync(seconds: int) -> None:
        if 1 <= now() < 60:
            raise ConnectionError
        await asyncio.sleep(seconds)

    async with scenario.running(worker):
        scenario.queue.add(10)
        await asyncio.sleep(1)
        scenario.queue.add(*[0] * 20)
    assert scenario.dead == []


@in_virtual_time
async def test_an_open_breaker_does_not_hold_up_other_kinds_and_their_successes_do_not_close_it() -> None:
    scenario, calls = Scenario(), list[float]()
    worker = Worker(scenario.queue, retries=3, circuit_breaker_seconds=60)

    @worker.handler(QUEUE, kind="contact")
    async def sync() -> None:
        if now() < 20:
            calls.append(now())
            raise ConnectionError

    @worker.handler(QUEUE, kind="letter")
    async def send() -> None: ...

    async with scenario.running(worker):
        scenario.queue.add(*["contact"] * 400, kind="contact")
        for second in range(15):
            scenario.queue.add(f"letter {second}", kind="letter")
            await asyncio.sleep(1)
            assert scenario.queue.messages[-1].state == "acked"
    assert scenario.dead == []
    assert len(calls) <= 10 + 20 * 10


@in_virtual_time
async def test_poison_messages_do_not_starve_their_kind_in_a_queue_with_several_handlers() -> None:
    scenario = Scenario()
    worker = scenario.worker(kind="contact", circuit_breaker_seconds=600)

    @worker.handler(QUEUE, kind="letter")
    async def send() -> None: ...

    async with scenario.running(worker):
        scenario.queue.add(*["poison"] * 50, *["good"] * 200, kind="contact")
    assert scenario.dead == ["poison"] * 50
    assert scenario.ended_at("good") <= 22


async def _raise_rejected(_delivery: Delivery) -> None:
    raise Rejected("no such contact")


async def _ack(delivery: Delivery) -> None:
    await delivery.ack()


async def _ack_in_a_block(delivery: Delivery) -> None:
    async with delivery:
        pass


@pytest.mark.parametrize(
    ("settle", "is_success"),
    [
        (_ack, True),
        (_ack_in_a_block, True),
        (_raise_rejected, False),
        (lambda delivery: delivery.reject(), False),
        (lambda delivery: delivery.nack(delay_seconds=100), False),
        (lambda delivery: delivery.release(delay_seconds=100), False),
    ],
)
@in_virtual_time
async def test_settling_a_message_never_opens_the_breaker_and_only_an_ack_closes_it(
    settle: Callable[[Delivery], Awaitable[None]], is_success: bool
) -> None:
    queue = MemoryClient()
    worker = Worker(queue, concurrency=1, circuit_breaker_seconds=60)

    @worker.handler(QUEUE)
    async def sync(body: str, delivery: Delivery) -> None:
        if body == "fail":
            raise ConnectionError
        await settle(delivery)

    async def state_after(*bodies: str) -> str:
        queue.add(*bodies)
        await asyncio.sleep(0.5)
        [breaker] = worker.counts.breakers
        return breaker.state()

    async with queue, at_work(worker):
        assert await state_after(*["settle"] * 6, *["fail"] * 4) == "closed"
        assert await state_after("fail") == "open"
        assert await state_after("settle") == ("closed" if is_success else "open")
        assert queue.messages[-1].state == queue.messages[0].state


@in_virtual_time
async def test_the_log_and_the_metrics_show_each_state(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level("INFO", "raftq.worker")
    scenario = Scenario(outage=(1, 32))
    worker = scenario.worker(retries=10)
    async with scenario.running(worker):
        for state, seconds in [("closed", 1), ("open", 1), ("expired", 29.5), ("closed", 20)]:
            await asyncio.sleep(seconds)
            lines = [line for line in worker.counts.as_text().splitlines() if "breaker" in line and line.endswith(" 1")]
            assert lines == [f'raftq_worker_circuit_breaker_state{{queue="jobs",handler="sync",state="{state}"}} 1']
            scenario.queue.add(*["good"] * 5)
    opened, expired, closed = (record for record in caplog.records if "circuit breaker" in record.message)
    assert [opened.levelname, expired.levelname, closed.levelname] == ["WARNING", "ERROR", "INFO"]
    assert (
        "of sync on jobs is open: 5 messages in a row have failed, the last with ConnectionError: 503" in opened.message
    )


@in_virtual_time
async def test_a_breaker_that_opens_and_closes_all_the_time_does_not_flood_the_log(
    caplog: pytest.LogCaptureFixture,
) -> None:
    scenario = Scenario()
    async with scenario.running(scenario.worker(concurrency=1, retries=0)):
        scenario.queue.add(*[*["poison"] * 5, "good"] * 20)
    assert sum(" is open: " in line for line in caplog.messages) == 1


@pytest.mark.parametrize("lucky_calls", [[90], [90, 110, 111, 130]])
@in_virtual_time
async def test_the_breaker_opens_again_after_a_lucky_success_during_an_outage(lucky_calls: list[int]) -> None:
    scenario, calls = Scenario(), count()
    worker = Worker(scenario.queue)

    @worker.handler(QUEUE, retries=0, circuit_breaker_seconds=600)
    async def sync() -> None:
        if next(calls) not in lucky_calls and now() < 60:
            raise ConnectionError

    async with scenario.running(worker):
        scenario.queue.add(*range(30))
        await asyncio.sleep(59)
        assert len(scenario.queue.having("acked")) == len(lucky_calls)
        assert [breaker.state() for breaker in worker.counts.breakers] == ["open"]
    assert len(scenario.dead) == 4


@in_virtual_time
async def test_a_breaker_that_has_opened_again_expires_at_its_original_time(caplog: pytest.LogCaptureFixture) -> None:
    scenario = Scenario()
    async with scenario.running(scenario.worker(retries=0, circuit_breaker_seconds=60)):
        scenario.queue.add(*["poison"] * 12)
        await asyncio.sleep(20)
        scenario.queue.add("good")
    assert 60 < scenario.ended_at("poison") < 65
    assert sum("has expired: almost no job has succeeded for 60 s" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("error", [ConnectionError(), PauseQueue(1)], ids=["open breaker", "pause"])
@in_virtual_time
async def test_a_message_that_is_released_after_running_alone_does_not_run_alone_again(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    scenario, attempts = Scenario(), count()
    worker = Worker(scenario.queue)

    async def stats(_queue: str) -> Any:
        return {"totals": {"expired": 2}}

    @worker.handler(QUEUE, retries=1, circuit_breaker_seconds=600)
    async def sync(body: str) -> None:
        if body == "suspect" and next(attempts) < 4:
            raise error
        if body != "suspect" and now() < 30:
            raise ConnectionError

    monkeypatch.setattr(scenario.queue, "stats", stats)
    async with scenario.running(worker):
        scenario.queue.add(*["good"] * 10)
        await asyncio.sleep(2)
        scenario.queue.add("suspect")
        scenario.queue.messages[-1].failures = 2
    assert scenario.queue.messages[-1].state == "acked"
    assert sum("handled alone" in line for line in caplog.messages) == 1


@pytest.mark.parametrize("concurrency", [1, 2, 4])
@in_virtual_time
async def test_failures_that_are_slower_than_the_backoff_cost_only_four_retries(concurrency: int) -> None:
    scenario = Scenario()
    worker = Worker(scenario.queue, concurrency=concurrency, circuit_breaker_seconds=600)

    @worker.handler(QUEUE, retries=1, backoff_seconds=0.05, timeout_seconds=5)
    async def sync() -> None:
        await asyncio.sleep(100 * (now() < 60))

    async with scenario.running(worker):
        scenario.queue.add(*range(20))
    assert scenario.dead == []
    assert sum(message.failures for message in scenario.queue.messages) == 4


@pytest.mark.parametrize("is_timed", [False, True])
@with_memory_node
async def test_an_open_breaker_does_not_expire_while_its_queue_is_paused(client, is_timed) -> None:
    worker = Worker(client, retries=1, dead_letter_queue="dead", circuit_breaker_seconds=10)

    @worker.handler(QUEUE)
    async def sync() -> None:
        raise PauseQueue(30) if is_timed and 1 < now() < 5 else ConnectionError

    await enqueued(client, *range(6))
    async with at_work(worker):
        await asyncio.sleep(1)
        if not is_timed:
            await client.pause(QUEUE)
        await asyncio.sleep(30)
        await client.resume(QUEUE)
        await asyncio.sleep(6)
        assert await dead_bodies(client) == []
        await asyncio.sleep(6)
        assert [breaker.state() for breaker in worker.counts.breakers] == ["expired"]
