"""The command `raftq stress`, a load generator: runs producers and consumers on a new queue, and reports throughput,
latency, errors and lost messages.

With --rate, latency is measured from the time at which a request was scheduled, even if it was sent later. So it
includes the time that producers had to wait (no coordinated omission).
"""

import asyncio
import secrets
import time
from array import array
from bisect import bisect_left
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Iterable
from typing import Any, NamedTuple

import click

from raftq.cli.common import progress
from raftq.cli.common.connection import call_cluster, print_if_json, queue_options
from raftq.cli.common.option_types import Duration, Number, Rate, Size
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import print_table
from raftq.client.client import AsyncClient
from raftq.client.errors import RaftqError
from raftq.client.models import NewMessage
from raftq.common.percentiles import percentile
from raftq.common.shielding import shield
from raftq.node.exit_codes import Exit, Fatal

#: Lease length. A message is redelivered after this time if the lease response did not reach the consumer.
_LEASE_SECONDS = 5
#: Stop waiting for missing messages after this long without a delivery. It is longer than two leases.
_DRAIN_TIMEOUT_SECONDS = 15.0
_WAIT_SECONDS = 1.0
_ERROR_PAUSE_SECONDS = 0.1
LATENCY_NAMES = ("enqueue", "ack", "through the queue")
_BUCKET_BOUNDS_MS = [step * 10.0**power for power in range(-1, 6) for step in (1, 2, 5)]
_PERCENTILES = {"p50": 0.5, "p90": 0.9, "p99": 0.99, "max": 1.0}
_BAR_WIDTH = 40
#: Minimum body size: space for the producer, the number and the scheduled time of a message.
_BODY_BYTES_MIN = 40


class Load(NamedTuple):
    producers: int
    consumers: int
    size: int
    batch: int
    seconds: float
    rate: float | None


@click.command()
@click.option("--producers", type=Number(1, 10_000), default=4, help="Number of producers.  [4]")
@click.option("--consumers", type=Number(0, 10_000), default=8, help="Number of consumers.  [8]")
@click.option("--size", type=Size(_BODY_BYTES_MIN, 1_000_000), default=100, help="Size of a body.  [100]")
@click.option("--batch", type=Number(1, 1000), default=10, help="Number of messages per bulk request.  [10]")
@click.option("--seconds", type=Duration(0.1), default=10.0, help="How long to enqueue.  [10]")
@click.option("--rate", type=Rate(0.1), metavar="NUMBER", help="Messages per second in total.  [no limit]")
@queue_options
def stress(**load: Any) -> None:
    """Put a cluster under load, and measure its throughput, latency and errors.

    Producers and consumers work on a new queue, which is deleted at the end. The command also checks that every
    acknowledged message was delivered. To see a failover, kill a node during the run: raftq kill n1.

    The command itself needs CPU time, so it can be the bottleneck instead of the cluster.
    """
    results = call_cluster(lambda client: Stress(client, Load(**load)).run())
    if not print_if_json(results):
        _print_results(results)
    if results["missing"]:
        raise Fatal(Exit.NOT_ALL, f"{results['missing']:,} messages were acknowledged but not delivered")


class Ledger:
    """Tracks which messages the cluster acknowledged and which it delivered, with two bytes of memory per message.

    A message is identified by its producer and a number. Each producer's numbers start at 0 and have no gaps.
    """

    def __init__(self, producers: int) -> None:
        self._acknowledged = [bytearray() for _ in range(producers)]
        self._delivered = [bytearray() for _ in range(producers)]
        self.acknowledged = self.acked = self.delivered_again = 0
        #: Number of errors of each kind.
        self.errors: Counter[str] = Counter()

    def reserve_numbers(self, producer: int, count: int) -> int:
        """Reserve numbers for `count` new messages, and return the first one."""
        first = len(self._acknowledged[producer])
        self._acknowledged[producer].extend(bytes(count))
        self._delivered[producer].extend(bytes(count))
        return first

    def acknowledge(self, producer: int, first: int, count: int) -> None:
        self._acknowledged[producer][first : first + count] = b"\x01" * count
        self.acknowledged += count

    def deliver(self, producer: int, number: int) -> None:
        delivered = self._delivered[producer]
        self.delivered_again += delivered[number]
        delivered[number] = 1

    def settle(self, status: str) -> None:
        """Count the result of an ack."""
        if status == "done":
            self.acked += 1
        else:
            self.errors[f"receipt {status}"] += 1

    @property
    def missing(self) -> int:
        """Number of messages that were acknowledged but not delivered."""
        pairs = zip(self._acknowledged, self._delivered, strict=True)
        return sum((int.from_bytes(sent, "big") & ~int.from_bytes(seen, "big")).bit_count() for sent, seen in pairs)


class Stress:
    def __init__(self, client: AsyncClient, load: Load) -> None:
        self._client = client
        self._load = load
        self._queue = f"stress-{secrets.token_hex(4)}"
        self._ledger = Ledger(load.producers)
        self._latencies = {name: array("d") for name in LATENCY_NAMES}
        self._started_at = self._last_delivery = self._last_ack = 0.0
        self._drained = asyncio.Event()

    async def run(self) -> dict[str, Any]:
        """Run the load test, and return the results in the form that --json prints."""
        await self._client.define_queue(self._queue, {"lease_seconds": _LEASE_SECONDS})
        display_task = asyncio.ensure_future(self._show_rates())
        try:
            return await self._measure()
        finally:
            display_task.cancel()
            task = asyncio.current_task()
            if task is None or task.cancelling() < 2:  # after a second Ctrl-C, skip the cleanup and exit at once
                await self._client.delete_queue(self._queue)

    async def _measure(self) -> dict[str, Any]:
        self._started_at = _now()
        # wait for all consumers: a late request would recreate the deleted queue
        async with asyncio.TaskGroup() as consuming:
            for _ in range(self._load.consumers):
                consuming.create_task(self._consume())
            async with asyncio.TaskGroup() as producing:  # waits for all producers, even after Ctrl-C
                for producer in range(self._load.producers):
                    producing.create_task(self._produce(producer))
            produced = _now() - self._started_at
            if self._load.consumers:
                await self._drain()
            self._drained.set()
        return self._results(produced, self._last_ack - self._started_at)

    async def _produce(self, producer: int) -> None:
        count = self._load.batch
        ledger = self._ledger
        padding = secrets.token_hex(self._load.size // 2)  # the nodes would compress a repeated character
        async for due in self._due_times(producer):
            first = ledger.reserve_numbers(producer, count)
            bodies = [f"{producer} {first + index} {due} {padding}"[: self._load.size] for index in range(count)]
            enqueue = self._client.enqueue(self._queue, [NewMessage(body=body) for body in bodies])
            if await self._timed("enqueue", due, _finish_despite_cancel(enqueue)):
                ledger.acknowledge(producer, first, count)

    async def _due_times(self, producer: int) -> AsyncIterator[float]:
        """Pace one producer: sleep until each request is due, then yield its scheduled time."""
        load = self._load
        step = 0.0 if load.rate is None else load.producers * load.batch / load.rate
        due = self._started_at + step * producer / load.producers
        while True:
            await asyncio.sleep(max(0.0, due - _now()))
            if _now() - self._started_at >= load.seconds:
                return
            yield due if step else _now()
            due += step

    async def _consume(self) -> None:
        while not self._drained.is_set():
            lease = self._client.lease(self._queue, max=self._load.batch, wait_seconds=_WAIT_SECONDS)
            leased = await self._timed(None, 0.0, lease)
            if not leased:
                continue
            self._last_delivery = _now()
            for message in leased:
                producer, number, due, _ = message.body.split(" ", 3)
                self._ledger.deliver(int(producer), int(number))
                self._latencies["through the queue"].append(self._last_delivery - float(due))
            ack = self._client.ack(self._queue, [message.receipt for message in leased])
            for settled in await self._timed("ack", _now(), ack) or ():
                self._ledger.settle(settled.status)
                self._last_ack = _now()

    async def _timed[T](self, name: str | None, started_at: float, request: Awaitable[T]) -> T | None:
        """Await `request` and record its latency. Return the response, or count the error and return None."""
        try:
            response = await request
        except RaftqError as error:
            self._ledger.errors[type(error).__name__] += 1
            await asyncio.sleep(_ERROR_PAUSE_SECONDS)
            return None
        if name is not None:
            self._latencies[name].append(_now() - started_at)
        return response

    async def _drain(self) -> None:
        """Wait until all messages are delivered, or until none was delivered for _DRAIN_TIMEOUT_SECONDS."""
        self._last_delivery = _now()
        while self._ledger.missing and _now() - self._last_delivery < _DRAIN_TIMEOUT_SECONDS:
            await asyncio.sleep(0.05)

    async def _show_rates(self) -> None:
        """Show the enqueue and ack rates once per second, if stderr is a terminal."""
        enqueued = acked = 0
        while progress.is_shown():
            await asyncio.sleep(1)
            ledger = self._ledger
            rates = f"{ledger.acknowledged - enqueued:,} enqueued, {ledger.acked - acked:,} acked in the last second"
            errors = f", {ledger.errors.total():,} errors" if ledger.errors else ""
            progress.show_status(f"{_now() - self._started_at:.0f} s: {rates}{errors}")
            enqueued = ledger.acknowledged
            acked = ledger.acked

    def _results(self, produced_seconds: float, seconds: float) -> dict[str, Any]:
        ledger = self._ledger
        load = self._load
        ordered = {name: sorted(latencies) for name, latencies in self._latencies.items() if latencies}
        return {
            "load": load._asdict(),
            "acknowledged": ledger.acknowledged,
            "acknowledged_a_second": ledger.acknowledged / produced_seconds,
            "acked": ledger.acked,
            "acked_a_second": ledger.acked / seconds if ledger.acked else 0.0,
            "delivered_again": ledger.delivered_again,
            "missing": ledger.missing if load.consumers else None,
            "errors": dict(ledger.errors),
            "milliseconds": {
                name: {label: 1000 * percentile(latencies, quantile) for label, quantile in _PERCENTILES.items()}
                for name, latencies in ordered.items()
            },
            "histogram": histogram(self._latencies["enqueue"]),
        }


async def _finish_despite_cancel[T](enqueue: Awaitable[T]) -> T:
    """Wait for the response even if Ctrl-C cancels the task: an enqueue that arrives late would recreate the deleted
    queue.
    """
    sent = asyncio.ensure_future(enqueue)
    try:
        return await shield(sent)
    except asyncio.CancelledError:
        await asyncio.gather(sent, return_exceptions=True)
        raise


def _now() -> float:
    return time.perf_counter()


def histogram(latencies: Iterable[float]) -> list[tuple[float, int]]:
    """Return the latency histogram as (upper bound in milliseconds, number of requests) pairs.

    The bounds are 1, 2, 5, 10 and so on. Empty buckets between the first and the last are included.
    """
    counts = Counter(bisect_left(_BUCKET_BOUNDS_MS, 1000 * seconds) for seconds in latencies)
    return (
        [(_BUCKET_BOUNDS_MS[index], counts[index]) for index in range(min(counts), max(counts) + 1)] if counts else []
    )


def _print_results(results: dict[str, Any]) -> None:
    progress.show_status("")
    rates = (("enqueued", "acknowledged"), ("acked", "acked"))
    sums = [(name, f"{results[key]:,}", f"{results[f'{key}_a_second']:,.0f}") for name, key in rates]
    print_table([("", "messages", "per second"), *sums], head=True)
    rows = [(name, *(f"{ms:,.1f}" for ms in latencies.values())) for name, latencies in results["milliseconds"].items()]
    echo()
    print_table([("milliseconds", *_PERCENTILES), *rows], head=True)
    echo("\nenqueue requests by latency, up to")
    count_max = max((count for _, count in results["histogram"]), default=1)
    for ms, count in results["histogram"]:
        echo(f"{ms:>8,g} ms {'█' * round(_BAR_WIDTH * count / count_max):<{_BAR_WIDTH}} {count:,}")
    echo()
    for name, count in results["errors"].items():
        echo(f"{name}: {count:,} errors")
    if results["missing"] == 0:
        again = results["delivered_again"]
        echo(f"every acknowledged message was delivered, {again:,} of them more than once")
