"""Puts one load on one queue with a system's Python client. Its flags and its output are those of `peers_load/`.

It runs as a script with the client of any checkout, so it imports nothing from `raftq.bench`.

- `enqueue`: one confirmed enqueue after the other, with raftq's blocking client, pika, or nats-py.
- `worker`: one asyncio process drains a backlog with an empty handler: raftq's `Worker` with a concurrency of 32,
  aio-pika with a prefetch of 100, or nats-py with fetches of 100.
- `paced`: raftq's `Worker` gets 100 jobs a second.
"""

import argparse
import asyncio
import json
import time
import uuid
from contextlib import suppress
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import raftq

_TEXT: Final = "0123456789" * 10
_WARM_UP_SECONDS: Final = 0.2
_BULK: Final = 100
#: Jobs in a worker's backlog, for each second of the measurement and of the warm-up.
_BACKLOG_PER_SECOND: Final = 10_000
_PACE_SECONDS: Final = 0.01


class Load:
    """The options of a run, and its meter. The warm-up begins with the first message."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.kind: str = options.kind
        self.queue: str = options.queue
        self.hosts: list[str] = options.hosts.split(",")
        self.body = json.loads(Path(options.json).read_bytes()) if options.json else _TEXT
        jobs = _BACKLOG_PER_SECOND * (options.seconds + _WARM_UP_SECONDS) if self.kind == "worker" else 0
        self.backlog = int(jobs / _BULK) * _BULK
        self.result: dict[str, float] = {}
        self._seconds = options.seconds
        self._pids = [int(pid) for pid in options.pids.replace("+", ",").split(",")]
        self._messages = 0
        self._first_at = 0.0
        #: The time, the count of messages and the CPU times at the end of the warm-up.
        self._start: tuple[float, int, dict[int, float]] | None = None

    def count(self) -> None:
        """Count a message, and set `result` when the time is up or the backlog is drained."""
        now = time.monotonic()
        self._messages += 1
        self._first_at = self._first_at or now
        if self._start is None:
            if now >= self._first_at + _WARM_UP_SECONDS or self._messages == self.backlog // 4:
                self._start = now, self._messages, self._cpu_seconds()
        elif not self.result and (now >= self._start[0] + self._seconds or self._messages == self.backlog):
            began_at, earlier, before = self._start
            messages = self._messages - earlier
            used = [(after - before[pid]) / messages * 10_000 for pid, after in self._cpu_seconds().items()]
            rate = messages / (now - began_at)
            self.result = {"rate": rate, "cpu_seconds": sum(used), "leader_cpu_seconds": max(used)}

    def _cpu_seconds(self) -> dict[int, float]:
        seconds = {}
        for pid in self._pids:
            with suppress(OSError):  # a short-lived child of a server
                seconds[pid] = time.clock_gettime(~pid << 3 | 2)  # the clock of clock_getcpuclockid(3)
        return seconds


def run_raftq(load: Load) -> None:
    urls = [f"http://{host}" for host in load.hosts]
    with raftq.Client(urls) as client:
        queue = client.queue(load.queue)
        queue.define()
        for _ in range(load.backlog // _BULK):
            queue.enqueue_many([raftq.NewMessage(body=load.body)] * _BULK)
        if load.kind != "enqueue":
            asyncio.run(_raftq_worker(load, urls))
        while not load.result:
            queue.enqueue(load.body)
            load.count()
        queue.delete()


async def _raftq_worker(load: Load, urls: list[str]) -> None:
    worker = raftq.Worker(urls)

    @worker.handler(load.queue, concurrency=32)
    async def job(_body: Any) -> None:
        load.count()
        if load.result:
            worker.stop()

    running = asyncio.create_task(worker.run())
    if load.kind == "paced":
        async with raftq.AsyncClient(urls) as client:
            while not load.result and not running.done():
                await client.queue(load.queue).enqueue(load.body)
                await asyncio.sleep(-time.monotonic() % _PACE_SECONDS)
    await running


def run_rabbitmq(load: Load) -> None:
    pika = import_module("pika")
    url = f"amqp://guest:guest@{load.hosts[0]}/"
    persistent = pika.BasicProperties(delivery_mode=2)
    with pika.BlockingConnection(pika.URLParameters(url)) as connection:
        channel = connection.channel()
        channel.queue_declare(load.queue, durable=True, arguments={"x-queue-type": "quorum"})
        for _ in range(load.backlog):
            channel.basic_publish("", load.queue, _TEXT, persistent)
        channel.confirm_delivery()
        channel.basic_publish("", load.queue, _TEXT, persistent)  # its confirmation follows the backlog
        if load.backlog:
            asyncio.run(_rabbitmq_worker(load, url))
        while not load.result:
            channel.basic_publish("", load.queue, _TEXT, persistent)
            load.count()
        channel.queue_delete(load.queue)


async def _rabbitmq_worker(load: Load, url: str) -> None:
    measured = asyncio.Event()

    async def job(message: Any) -> None:
        if not measured.is_set():
            await message.ack()
            load.count()
        if load.result:
            measured.set()

    async with await import_module("aio_pika").connect(url) as connection:
        channel = await connection.channel()
        await channel.set_qos(_BULK)
        await (await channel.get_queue(load.queue)).consume(job)
        await measured.wait()


async def run_nats(load: Load) -> None:
    nats = import_module("nats")
    name = load.queue
    async with await nats.connect(load.hosts[0]) as connection:
        streams = connection.jetstream()
        stream = await streams.add_stream(name=name, subjects=[name], retention="workqueue", num_replicas=3)
    async with await nats.connect(load.hosts[int(stream.cluster.leader)]) as connection:
        streams = connection.jetstream(timeout=60)
        consumer = await streams.pull_subscribe(name, "all")

        async def publish() -> None:
            await streams.publish(name, _TEXT.encode(), headers={"Nats-Msg-Id": uuid.uuid4().hex})

        for _ in range(load.backlog // _BULK):
            await asyncio.gather(*(publish() for _ in range(_BULK)))
        while load.backlog and not load.result:
            for message in await consumer.fetch(_BULK):
                await message.ack()
                load.count()
        while not load.result:
            await publish()
            load.count()
        await streams.delete_stream(name)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("system", "hosts", "pids", "queue", "kind", "json"):
        parser.add_argument(f"-{name}")
    parser.add_argument("-seconds", type=float)
    options = parser.parse_args()
    load = Load(options)
    if options.system == "raftq":
        run_raftq(load)
    elif options.system == "rabbitmq":
        run_rabbitmq(load)
    else:
        asyncio.run(run_nats(load))
    print(json.dumps(load.result))


if __name__ == "__main__":
    main()
