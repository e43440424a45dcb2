"""Jobs that wait for another release get their hour, starve no others, and are named by `raftq why`."""

import asyncio
from dataclasses import dataclass
from types import SimpleNamespace

import pydantic
import pytest

from raftq import AsyncClient, Delivery, NewMessage, Worker
from raftq.requests import PROGRESS_BYTES_MAX
from raftq.worker.failures import unfit_jobs
from tests.client.memory_node import EPOCH_SECONDS, URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.helpers import QUEUE, at_work
from tests.worker.memory_worker import drain, with_memory_node

REFUND = {"kind": "refund", "raftq_kind_for": QUEUE}
DELAYS = [10, 20, 40, 80, 160, 320, *[600] * 5]


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    """The workers' clock, which only the tests advance."""
    clock = SimpleNamespace(now=EPOCH_SECONDS, time=lambda: clock.now)
    monkeypatch.setattr(unfit_jobs, "time", clock)
    return clock


async def take(client):
    async with client.queue(QUEUE).consume(prefetch=0) as consumer:
        return await anext(consumer)


async def deliver(client, clock):
    """Act as a worker that does not know the job, and return its delay. The message is ready again at once."""
    delivery = await take(client)
    delay = await unfit_jobs.next_delay_seconds(delivery)
    await (delivery.nack(delay_seconds=0) if delay is None else delivery.release())
    clock.now += delay or 0
    return delay


async def release_as_older_workers(client, clock, times):
    for _ in range(times):
        [message] = await client.lease(QUEUE)
        await client.release(QUEUE, [message.receipt])
        clock.now += 10


@pytest.mark.sweep
@pytest.mark.parametrize("age_seconds", [0, 86_400])
@with_memory_node
async def test_the_delay_doubles_for_an_hour_and_then_each_delivery_fails(client, clock, age_seconds):
    await client.queue(QUEUE).enqueue(1, attributes=REFUND)
    clock.now += age_seconds
    assert [await deliver(client, clock) for _ in range(14)] == [*DELAYS, None, None, None]
    assert sum(DELAYS) >= 3600


@pytest.mark.sweep
@with_memory_node
async def test_the_quick_releases_of_older_workers_do_not_shorten_the_hour_of_a_delayed_job(client, clock):
    await client.queue(QUEUE).enqueue(1, attributes=REFUND)
    clock.now += 86_400
    began = clock.now
    while await deliver(client, clock) is not None:
        await release_as_older_workers(client, clock, 15)
    assert 3600 <= clock.now - began < 4500


@with_memory_node
async def test_time_without_deliveries_does_not_end_the_wait(client, clock):
    await client.queue(QUEUE).enqueue(1, attributes=REFUND)
    await deliver(client, clock)
    clock.now += 86_400
    assert await deliver(client, clock) == 20


@pytest.mark.sweep
@pytest.mark.parametrize("verb", ["nack", "reject"])
@with_memory_node
async def test_a_job_gets_a_new_hour_after_an_attempt_of_another_release_or_a_redrive(client, clock, verb):
    await client.queue(QUEUE).define(dead_letter_queue="dead")
    await client.queue(QUEUE).enqueue(1, attributes=REFUND)
    for _ in DELAYS:
        await deliver(client, clock)
    await getattr(await take(client), verb)()
    await client.redrive("dead")
    assert await deliver(client, clock) == 10


@pytest.mark.parametrize(
    ("age_seconds", "releases", "delay"), [(86_400, 0, 10), (86_400, 359, 10), (60, 9_000, 10), (3_700, 360, None)]
)
@with_memory_node
async def test_a_job_without_room_for_its_wait_is_released_for_an_hour(client, clock, age_seconds, releases, delay):
    await client.queue(QUEUE).enqueue(1, attributes=REFUND)
    async with await take(client) as delivery:
        await delivery.report("x" * (PROGRESS_BYTES_MAX - 10))
        delivery.deliveries += releases
        clock.now += age_seconds
        assert await unfit_jobs.next_delay_seconds(delivery) == delay


def worker_of(client, kind, seen):
    worker = Worker(client, dead_letter_queue="dead")

    @worker.handler(QUEUE, kind=kind)
    async def handle(delivery: Delivery) -> None:
        seen.append(delivery.progress)

    return worker


@pytest.mark.sweep
@with_memory_node
async def test_jobs_of_a_newer_release_do_not_use_up_a_rate_limit(client):
    await client.queue(QUEUE).define(rate_limit=1)
    await client.enqueue(QUEUE, [NewMessage(body=1, attributes=REFUND)] * 15 + [NewMessage(body=1)])
    seen = []
    async with at_work(worker_of(client, "pay", seen)):
        await asyncio.sleep(60)
    assert (seen, (await client.stats(QUEUE))["totals"]["nacked"]) == ([None], 0)


async def unfit_causes(client, *queue):
    return [cause for cause in await client.causes(*queue) if cause.type == "unfit-jobs"]


@pytest.mark.sweep
@pytest.mark.parametrize("has_codec", [False, True])
def test_why_names_the_unknown_kind_and_the_newer_worker_gets_the_progress(has_codec, clock):
    codec = SimpleNamespace(encode=lambda data: data[::-1], decode=lambda data: data[::-1]) if has_codec else None

    async def run():
        async with AsyncClient(URL, transport=MemoryNode(), codec=codec) as client:
            await client.queue(QUEUE).enqueue(1, attributes=REFUND)
            async with await take(client) as delivery:
                await delivery.report("half")
                await delivery.release()
            assert [await deliver(client, clock), await deliver(client, clock)] == [10, 20]

            seen = []
            async with at_work(worker_of(client, "pay", seen)):
                await asyncio.sleep(5)
            for [cause] in await unfit_causes(client), await unfit_causes(client, QUEUE):
                assert "do not know `refund`" in cause.text

            await (await take(client)).release(delay_seconds=1)  # as a job of the newer release may do
            assert not await unfit_causes(client, QUEUE)
            await drain(worker_of(client, "refund", seen))
            assert seen == ["half"]

    virtual_time.run(run())


@dataclass
class Mail:
    template: str

    def __post_init__(self):
        raise FileNotFoundError(self.template)


class Letter(pydantic.BaseModel):
    template: str

    @pydantic.field_validator("template")
    @classmethod
    def exists(cls, template):
        raise ValueError(template)


@pytest.mark.parametrize(("kind", "names_environment"), [(Mail, True), (Letter, True), (int, False)])
@with_memory_node
async def test_a_job_whose_validator_raises_waits_and_the_warning_names_the_environment(
    client, caplog, kind, names_environment
):
    async def send(mail): ...

    send.__annotations__["mail"] = kind
    worker = Worker(client, task_queue=QUEUE)
    worker.task(name="send", retries=0)(send)
    attributes = {"kind": "send", "raftq_kind_for": QUEUE}
    await client.queue(QUEUE).enqueue({"mail": {"template": "welcome.txt"}}, attributes=attributes)

    async with at_work(worker):
        await asyncio.sleep(1)

    assert "left to newer workers" in caplog.text
    assert ("this worker's environment" in caplog.text) == names_environment
    assert (await client.stats(QUEUE))["delayed"] == 1
