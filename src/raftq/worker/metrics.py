"""A worker's metrics: counts its deliveries, and serves /healthz and /metrics over HTTP."""

import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from concurrent.futures import Future
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, get_args

from raftq.worker.threads.executor_threads import Leftovers

if TYPE_CHECKING:  # slow to import, and few workers use processes
    from raftq.worker.failures.circuit_breaker import CircuitBreaker
    from raftq.worker.failures.standing_back import StandingBack
    from raftq.worker.processes.pool import ProcessPool

#: Content type of Prometheus' text format.
CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"


class DeliveryCount:
    #: One of: acked, nacked, rejected; settled (by the handler itself); lost (the lease was lost); unknown (no response
    #: to the settlement); released (for example, because the worker had to stop, or by a circuit breaker); paused
    #: (released by `PauseQueue`).
    outcome = "released"

    def __init__(self, counts: DeliveryCounts, queue: str) -> None:
        self._counts = counts
        self._queue = queue

    def __enter__(self) -> DeliveryCount:
        self._began = time.monotonic()
        self._counts.in_hand[self._queue] += 1
        return self

    def __exit__(self, *_: object) -> None:
        counts = self._counts
        queue = self._queue
        counts.in_hand[queue] -= 1
        counts.ended[queue, self.outcome] += 1
        counts.seconds[queue] += time.monotonic() - self._began  # type: ignore[assignment]


class DeliveryCounts:
    def __init__(self) -> None:
        #: Number of completed deliveries by queue and outcome.
        self.ended: Counter[tuple[str, str]] = Counter()
        #: Number of deliveries in progress by queue.
        self.in_hand: Counter[str] = Counter()
        #: Total duration of the completed deliveries by queue, in seconds.
        self.seconds: Counter[str] = Counter()
        #: The circuit breakers of the worker's current or last run.
        self.breakers: Iterable[CircuitBreaker] = ()
        #: The streaks of failed jobs in that run.
        self.standing_back: StandingBack | None = None
        #: The handler processes of that run, if it has any.
        self.processes: ProcessPool | None = None
        #: The number of jobs that `Worker.capacity` allows, by queue.
        self.capacities: dict[str, int] = {}
        #: The executor calls that may still be running after their jobs were cancelled.
        self.leftovers = Leftovers()
        #: Called before the `on_stop` hooks if cancelled jobs may have left calls. Set by the owner of the process.
        self.on_abandoned_calls: Callable[[], None] = lambda: None
        #: Functions that return the metrics of what runs beside the handlers, in Prometheus' text format.
        self.other_metrics: list[Callable[[], str]] = []
        #: `when_empty` of each outbox relay that runs with the worker.
        self.relays: list[Callable[[], Future[None]]] = []

    def delivery(self, queue: str) -> DeliveryCount:
        """Count and time a `with` block as one delivery. The block sets `outcome` on the returned object."""
        return DeliveryCount(self, queue)

    def started(self, queue: str) -> int:
        """Return the number of deliveries that have started for the queue, including those still in progress."""
        return self.in_hand[queue] + sum(count for (name, _), count in self.ended.items() if name == queue)

    def as_text(self) -> str:
        """Return the metrics in Prometheus' text format. Queue names contain no characters that need escaping."""
        ended = [(f'queue="{queue}",outcome="{outcome}"', count) for (queue, outcome), count in self.ended.items()]
        seconds = "Total seconds of the ended deliveries."
        return "".join(
            (
                _metric("deliveries_total", "counter", "Ended deliveries by outcome.", ended),
                _metric("handler_seconds_total", "counter", seconds, _by_queue(self.seconds)),
                _metric("in_hand", "gauge", "Running deliveries.", _by_queue(self.in_hand)),
                _capacity_metric(self.capacities),
                _breaker_metric(self.breakers),
                "" if self.standing_back is None else _standing_back_metric(self.standing_back),
                "" if self.processes is None else _process_metrics(self.processes),
                *(render() for render in self.other_metrics),
            )
        )


def _by_queue(counts: Mapping[str, int]) -> list[tuple[str, float]]:
    return [(f'queue="{queue}"', count) for queue, count in counts.items()]


def _capacity_metric(capacities: Mapping[str, int]) -> str:
    help_text = "How many jobs the worker's capacity function allows."
    return _metric("capacity", "gauge", help_text, _by_queue(capacities)) if capacities else ""


def _breaker_metric(breakers: Iterable[CircuitBreaker]) -> str:
    """Return the gauge of the circuit breakers' states, in Prometheus' text format.

    Breakers with the same labels are added up, for example if one function is registered twice on a queue.
    """
    from raftq.worker.failures.circuit_breaker import State

    counts = Counter[str]()
    for breaker in breakers:
        name = label_value(breaker.name)
        current = breaker.state()
        for state in get_args(State):
            counts[f'queue="{breaker.queue}",handler="{name}",state="{state}"'] += state == current
    help_text = "1 for the current state of a handler's circuit breaker."
    return _metric("circuit_breaker_state", "gauge", help_text, counts.items()) if counts else ""


def _standing_back_metric(standing_back: StandingBack) -> str:
    """The label `error` has only the exception's class, since its text may differ for each job, and quote its data."""
    counts = Counter[str]()
    for streaks in standing_back.queues.values():
        for handler in streaks.failing():
            name = label_value(handler.name)
            error = label_value(handler.error.partition(":")[0])
            counts[f'queue="{streaks.queue}",handler="{name}",error="{error}"'] = 1
    help_text = "1 for a handler that fails only in this worker, which leaves its jobs to the others."
    return _metric("standing_back", "gauge", help_text, counts.items()) if counts else ""


def _process_metrics(processes: ProcessPool) -> str:
    names = ("died", "jobs", "memory", "timeout")
    reasons = [(f'reason="{reason}"', processes.replacements[reason]) for reason in names]
    ready = _metric("processes", "gauge", "Handler processes that are idle or busy.", [("", processes.ready_count)])
    return ready + _metric("process_replacements_total", "counter", "Replaced handler processes by reason.", reasons)


def _metric(name: str, kind: str, help_text: str, values: Iterable[tuple[str, float]]) -> str:
    return format_metric(f"raftq_worker_{name}", kind, help_text, values)


def label_value(text: str) -> str:
    return text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")


def format_metric(name: str, kind: str, help_text: str, values: Iterable[tuple[str, float]]) -> str:
    lines = [f"{name}{{{labels}}} {value}\n" if labels else f"{name} {value}\n" for labels, value in values]
    return f"# HELP {name} {help_text}\n# TYPE {name} {kind}\n" + "".join(lines)


@asynccontextmanager
async def serve_metrics(
    host: str, port: int, render: Callable[[], str], find_problem: Callable[[], str | None]
) -> AsyncIterator[int]:
    """Serve /healthz and /metrics during the block, and yield the port.

    /healthz fails while `find_problem` returns a text. With port 0, the OS chooses one. Raises OSError if the port
    is in use.
    """
    from aiohttp import web  # slow to import, and few workers serve metrics

    async def healthz(_request: web.Request) -> web.Response:
        problem = find_problem()
        return web.Response(text="ok\n") if problem is None else web.Response(status=503, text=f"{problem}\n")

    async def metrics(_request: web.Request) -> web.Response:
        return web.Response(text=render(), headers={"Content-Type": CONTENT_TYPE})

    app = web.Application()
    app.add_routes([web.get("/healthz", healthz), web.get("/metrics", metrics)])
    runner = web.AppRunner(app, access_log=None)
    await runner.setup()
    try:
        await web.TCPSite(runner, host, port).start()
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()
