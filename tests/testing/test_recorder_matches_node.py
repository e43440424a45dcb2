"""Generated programs have the same results under `Recorder.work` as with a real worker and a node in memory."""

import asyncio
import re
from collections import defaultdict
from random import Random
from unittest.mock import patch

import pytest

from raftq import (
    AsyncClient,
    Backoff,
    Client,
    Delivery,
    NewMessage,
    PauseQueue,
    QueueSettings,
    Refused,
    Rejected,
    Worker,
)
from raftq.client.lease_guard import guard
from raftq.testing import Recorder
from raftq.testing.unsimulated import SIMULATED_SETTINGS
from raftq.worker.failed_frames import Collector
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time
from tests.worker.simulation.processes import deterministic

#: A program runs for RUN_SECONDS. All its short delays together are shorter, and LATE_SECONDS is longer.
RUN_SECONDS, LATE_SECONDS = 120, 1000
SETTINGS = {
    "backoff": [
        None,
        None,
        Backoff(initial_seconds=0.1, max_seconds=0.1),
        Backoff(initial_seconds=LATE_SECONDS, max_seconds=LATE_SECONDS),
    ],
    "dead_letter_queue": [None, "dead"],
    "delay_seconds": [0] * 7 + [LATE_SECONDS],
    "max_failures": [None, None, 1, 3],
    "max_leased": [None, 2],
    "max_leased_per_group": [None, 1, 1, 2],
    "paused": [False] * 7 + [True],
    "result_seconds": [None, 60],
    "strict_order": [None],
}
#: Every third program has strict queues, which refuse other values.
STRICT_SETTINGS = SETTINGS | {"delay_seconds": [0], "max_leased_per_group": [None, 1], "strict_order": [True]}
FILTERS = [
    None,
    {"color": ["red"]},
    {"color": [{"anything_but": ["red"]}]},
    {"$body": {"number": [{"numeric": [">", 3]}]}},
]
STEPS = ["raise", "raise", "raise", "Rejected", "nack", "release", "delayed release", "reject", "pause"]


class Program:
    """Each body has the steps that its handler takes, one per call, before it succeeds."""

    def __init__(self, seed: int, client: AsyncClient) -> None:
        self.rng, self.client, self.worker = Random(seed), client, Worker(client)
        #: What the handlers saw: for each message, and in the order of each ordered group.
        self.seen = defaultdict(list)
        self.settings, self.has_no_backoff = {}, True
        self.is_strict = seed % 3 == 2

    async def start(self) -> None:
        rng, client = self.rng, self.client
        await client.define_topic("news")

        @self.worker.handler("dead")
        async def bury(delivery: Delivery) -> None:
            letter = delivery.dead_letter
            self.seen["dead", letter.queue, delivery.body["number"]].append((letter.reason, letter.failures))

        await client.define_queue("dead", {"delay_seconds": rng.choice([0, LATE_SECONDS])})
        handlers = {queue: self.add_handler(queue) for queue in "ab"}
        for queue in "ab":
            for action in rng.choices(["define", "define", "if missing", "subscribe"], k=3):
                if action == "subscribe":
                    await client.subscribe("news", queue, rng.choice(FILTERS))
                else:
                    choices = STRICT_SETTINGS if self.is_strict else SETTINGS
                    settings = QueueSettings(**{name: rng.choice(choices[name]) for name in SIMULATED_SETTINGS})
                    self.settings[queue] = await client.define_queue(queue, settings, if_missing=action != "define")
            if rng.random() < 0.3:
                await client.resume(queue)
        for number in range(8):
            is_hopeless = self.has_no_backoff and rng.random() < 0.15
            body = {
                "number": number,
                "steps": ["raise"] * 28 if is_hopeless else rng.choices(STEPS, k=rng.randrange(4)),
            }
            options = {"group": rng.choice([None, "x", "x", "y"]), "attributes": {"color": rng.choice(["red", "blue"])}}
            if not (self.is_strict and options["group"]):
                options["delay_seconds"] = rng.choice([None] * 5 + [0, LATE_SECONDS])
            if rng.random() < 0.3:
                await client.publish("news", [NewMessage(body=body, **options)])
            else:
                follower = handlers[rng.choice("ab")].message({"number": 100 + number, "steps": []})
                await client.queue(rng.choice("ab")).enqueue(body, then=rng.choice([[], [follower]]), **options)

    def add_handler(self, queue: str):
        choices = {
            "retries": [None, 0, 2, 25],
            "backoff_seconds": [None, 0, 0, 0.1],
            "dead_letter_queue": [None, "dead"],
        }
        options = {name: self.rng.choice(values) for name, values in choices.items()}
        self.has_no_backoff &= options["backoff_seconds"] == 0

        async def one(body: dict, delivery: Delivery) -> None:
            if (error := await self.take_step(delivery)) is not None:
                raise error

        async def many(bodies: list[dict], deliveries: list[Delivery]) -> list:
            settings, groups = self.settings.get(queue, {}), [each.group for each in deliveries]
            for limit, count in ("max_leased", len(groups)), ("max_leased_per_group", groups.count("x")):
                if count > (settings.get(limit) or count):
                    self.seen["exceeded", queue].append(limit)
            return [await self.take_step(delivery) for delivery in deliveries]

        if self.rng.random() < 0.3:
            return self.worker.bulk_handler(queue, size=4, **options)(many)
        return self.worker.handler(queue, **options)(one)

    async def take_step(self, delivery: Delivery) -> Exception | None:
        queue, number = delivery.queue, delivery.body["number"]
        calls = self.seen["calls", queue, number]
        step = [*delivery.body["steps"], "succeed"][len(calls)]
        calls.append((step, delivery.failures, delivery.nack_reason, delivery.attributes))
        if delivery.group and self.settings.get(queue, {}).get("max_leased_per_group") == 1:
            self.seen["order", queue, delivery.group].append(number)
        if step in ("nack", "release", "reject"):
            await getattr(delivery, step)()
        elif step == "delayed release":
            await delivery.release(delay_seconds=1)
        return {"raise": ConnectionError(), "Rejected": Rejected("bad"), "pause": PauseQueue(seconds=1)}.get(step)


class Clock:
    def __init__(self, seed: int) -> None:
        self.seed, self._loop = seed, asyncio.get_running_loop()

    @property
    def now(self) -> float:
        return self._loop.time()


async def compare(seed: int) -> None:
    idle_collector = Collector(clock=lambda: 0.0, collect=lambda: None)
    with deterministic(Clock(seed)), patch("raftq.worker.failed_frames.collector", idle_collector):
        async with AsyncClient(URL, transport=MemoryNode()) as client:
            real = Program(seed, client)
            await real.start()
            asyncio.get_running_loop().call_later(RUN_SECONDS, real.worker.stop)
            await real.worker.run(signals=False)
    with Recorder() as recorder:
        async with AsyncClient(URL) as client:
            recorded = Program(seed, client)
            await recorded.start()
            await recorder.work(recorded.worker, follow_failures=True, seconds=RUN_SECONDS)
    assert dict(recorded.seen) == dict(real.seen)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", [*range(5), *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(5, 60))])
def test_the_recorder_agrees_with_a_node(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(guard, "_can_start_processes", lambda: False)
    virtual_time.run(compare(seed))


def test_each_setting_that_is_not_simulated_is_logged_once(raftq_recorder, caplog) -> None:
    worker = Worker(URL)
    worker.middleware(lambda _delivery, proceed: proceed())
    job = worker.handler("jobs", timeout_seconds=5)(lambda: None)
    with Client(URL) as client:
        for _ in range(2):
            client.define_queue("jobs", {"rate_limit": 5, "dedup_window_seconds": 0, "fair": False, "max_failures": 3})
            job.enqueue(priority=9)
            raftq_recorder.work(worker)
    logged = re.findall("does not simulate (.*?) of", caplog.text)
    # Sorted, because the blocking client passes its warnings to another thread.
    assert sorted(logged) == ["dedup_window_seconds", "priority", "rate_limit", "the middlewares", "timeout_seconds"]


def test_a_published_message_is_recorded_once_and_stays_in_its_namespace(raftq_recorder) -> None:
    worker, queues = Worker(URL), []
    for queue, namespace in {"a": "shop", "b": "shop", "c": "office"}.items():
        worker.handler(queue)(lambda delivery: queues.append(delivery.queue))
        with Client(URL, namespace=namespace) as client:
            client.subscribe("news", queue)
    with Client(URL, namespace="shop") as client:
        assert client.publish("news", [NewMessage(body=1)]).messages[0].queues == 2
        with pytest.raises(Refused, match="batch"):
            client.publish("news", [NewMessage(body=2, batch="import")])
    raftq_recorder.work(worker)
    assert (queues, len(raftq_recorder.messages)) == (["a", "b"], 1)
