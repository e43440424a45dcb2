"""The same task for each system, with its Python client. The processes of `application.py` import a copy of this file.

It runs with the client of any checkout, so it imports nothing from `raftq.bench`.
"""

import asyncio
import json
import random
import socket
import sys
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

QUEUE: Final = "everyday"
#: Each job appends a line: the seconds from the beginning of its enqueue to the start of its function.
STARTS_FILE: Final = "starts.txt"
BODY_FILE: Final = "body.json"
#: raftq tells clients apart by their addresses, and web servers seldom share one with workers.
PRODUCER_ADDRESS: Final = "127.0.0.2"
#: The slots of a worker of RabbitMQ or NATS, as many as raftq's default.
SLOTS: Final = 5


def job(enqueued_at: float, seconds: float, body: Any) -> None:  # noqa: ARG001 - it is only transported
    waited = time.monotonic() - enqueued_at
    with Path(STARTS_FILE).open("a", encoding="ascii") as starts:
        starts.write(f"{waited}\n")
    if seconds:
        time.sleep(seconds)


class Program:
    #: The object that the system's own worker command loads.
    app: Any = None

    def connect(self) -> None:
        """Prepare a producer for its first enqueue."""

    def enqueue(self, *arguments: Any) -> None:
        """Enqueue `job`, and return when the system has confirmed that."""
        raise NotImplementedError

    def produce(self) -> None:
        """For each line of the input, enqueue jobs at random times, and print the seconds that each call has taken."""
        body = json.loads(Path(BODY_FILE).read_bytes())
        self.connect()

        for line in sys.stdin:
            durations = []
            began_at = time.monotonic()
            for offset, job_seconds in json.loads(line):
                time.sleep(max(began_at + offset - time.monotonic(), 0))
                called_at = time.monotonic()
                self.enqueue(called_at, job_seconds, body)
                durations.append(time.monotonic() - called_at)
            print(json.dumps(durations), flush=True)


def schedule(seed: str, rate: float, seconds: float, job_seconds: float) -> list[tuple[float, float]]:
    """Return the time of each call, and the duration of its job. The calls are a Poisson process with a fixed count."""
    rand = random.Random(seed)
    offsets = sorted(rand.uniform(0, seconds) for _ in range(max(round(rate * seconds), 1)))
    return [(offset, rand.uniform(0.25, 1.75) * job_seconds) for offset in offsets]


def _use_producer_address() -> None:
    """The client has no option for its source address, so bind each socket just before it connects."""

    def bind(event: str, arguments: tuple[Any, ...]) -> None:
        if event == "socket.connect" and arguments[0].family == socket.AF_INET:
            arguments[0].bind((PRODUCER_ADDRESS, 0))

    sys.addaudithook(bind)


class Raftq(Program):
    def __init__(self, hosts: list[str]) -> None:
        self.app = import_module("raftq").Worker([f"http://{host}" for host in hosts], task_queue=QUEUE)
        self._task = self.app.task(name="job")(job)

    def connect(self) -> None:
        _use_producer_address()

    def enqueue(self, *arguments: Any) -> None:
        self._task.enqueue(*arguments)


class Celery(Program):
    def __init__(self, hosts: list[str]) -> None:
        self.app = import_module("celery").Celery(broker=f"redis://{hosts[0]}")
        self.app.conf.task_acks_late = True
        self.app.conf.task_ignore_result = True
        self._task = self.app.task(name="job")(job)

    def enqueue(self, *arguments: Any) -> None:
        self._task.delay(*arguments)


class Dramatiq(Program):
    def __init__(self, hosts: list[str]) -> None:
        dramatiq = import_module("dramatiq")
        dramatiq.set_broker(import_module("dramatiq.brokers.redis").RedisBroker(url=f"redis://{hosts[0]}"))
        self._actor = dramatiq.actor(job, actor_name="job")

    def enqueue(self, *arguments: Any) -> None:
        self._actor.send(*arguments)


class Taskiq(Program):
    def __init__(self, hosts: list[str]) -> None:
        self.app = import_module("taskiq_redis").RedisStreamBroker(f"redis://{hosts[0]}", consumer_id="0")
        self._task = self.app.task(task_name="job")(job)
        self._runner = asyncio.Runner()

    def connect(self) -> None:
        self._runner.run(self.app.startup())

    def enqueue(self, *arguments: Any) -> None:
        self._runner.get_loop().run_until_complete(self._task.kiq(*arguments))


class RabbitMQ(Program):
    def __init__(self, hosts: list[str]) -> None:
        self._pika = import_module("pika")
        self._url = f"amqp://guest:guest@{hosts[0]}/"
        self._persistent = self._pika.BasicProperties(delivery_mode=2)

    def connect(self) -> None:
        self._channel = self._pika.BlockingConnection(self._pika.URLParameters(self._url)).channel()
        self._channel.queue_declare(QUEUE, durable=True, arguments={"x-queue-type": "quorum"})
        self._channel.confirm_delivery()

    def enqueue(self, *arguments: Any) -> None:
        self._channel.basic_publish("", QUEUE, json.dumps(arguments), self._persistent)

    def work(self) -> None:
        self.connect()
        channel = self._channel
        threads = ThreadPoolExecutor(SLOTS)

        def run(tag: int, body: bytes) -> None:
            job(*json.loads(body))
            channel.connection.add_callback_threadsafe(partial(channel.basic_ack, tag))

        def on_message(_channel: Any, method: Any, _properties: Any, body: bytes) -> None:
            threads.submit(run, method.delivery_tag, body)

        channel.basic_qos(prefetch_count=SLOTS)
        channel.basic_consume(QUEUE, on_message)
        channel.start_consuming()


class Nats(Program):
    def __init__(self, hosts: list[str]) -> None:
        self._hosts = hosts
        self._runner = asyncio.Runner()

    def connect(self) -> None:
        self._runner.run(self._connect())

    async def _connect(self) -> None:
        """Connect to the stream's leader, as raftq's client does."""
        nats = import_module("nats")
        async with await nats.connect(self._hosts[0]) as first:
            options = {"subjects": [QUEUE], "retention": "workqueue", "num_replicas": 3}
            stream = await first.jetstream(timeout=30).add_stream(name=QUEUE, **options)
        connection = await nats.connect(self._hosts[int(stream.cluster.leader)])
        self._streams = connection.jetstream(timeout=30)

    def enqueue(self, *arguments: Any) -> None:
        headers = {"Nats-Msg-Id": uuid.uuid4().hex}
        published = self._streams.publish(QUEUE, json.dumps(arguments).encode(), headers=headers)
        self._runner.get_loop().run_until_complete(published)

    def work(self) -> None:
        self.connect()
        self._runner.run(self._work())

    async def _work(self) -> None:
        consumers = [await self._streams.pull_subscribe(QUEUE, "all") for _ in range(SLOTS)]
        await asyncio.gather(*map(self._run_slot, consumers))

    async def _run_slot(self, consumer: Any) -> None:
        while True:
            with suppress(TimeoutError):
                [message] = await consumer.fetch(1, timeout=20)
                await asyncio.to_thread(job, *json.loads(message.data))
                await message.ack()
