"""Runs the services of one seed on a fake node, and judges the causes that `raftq why` would list."""

import heapq
import math
from collections.abc import Callable
from itertools import count
from random import Random
from typing import Any, NamedTuple

from raftq.queues.command_base import Refused
from raftq.queues.expiry import Expire
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.state_machine import Meta
from tests.api.diagnosis.incidents.plan import HEALTHY, WAITS, Plan, generate
from tests.api.diagnosis.incidents.service import Service
from tests.api.fake_node import LocalNode

_TICK_SECONDS = 0.25
_ASK_SECONDS = 5
_SLOW_WORK = ("slower", "burst", "long jobs")
_FAILURES = {"failing-message", "failing-queue", "failing-worker", "failing-jobs", "crash-loop"}
_FALSE_REPORTS = _FAILURES | {
    "release-loop",
    "slower-jobs",
    "timed-out-waits",
    "discarded-jobs",
    "long-wait",
    "starved-priority",
}


class Result(NamedTuple):
    plan: Plan
    #: The cause that named the incident in time, or that a healthy service got.
    cause: str | None


def _fitting_types(plan: Plan) -> set[str]:
    if plan.event in HEALTHY:
        return _FALSE_REPORTS
    if plan.event in WAITS:
        return {"timed-out-waits"}
    if plan.event == "slower":  # slow jobs fail if they outlast their leases
        return _FAILURES | {"slower-jobs", "slow-consumers", "long-lease"}
    return _FAILURES


async def _step_at_once(read: Callable[[], Any]) -> Any:
    return read()


class Simulation:
    """A fake node in virtual time."""

    def __init__(self) -> None:
        self.now = 0.0
        self._node = LocalNode()
        self._node.api.shared.background_scanner.step = _step_at_once  # type: ignore[method-assign]
        self._replica = self._node.replica
        self._epoch_ms = self._replica.clock_ms
        self._events: list[tuple[float, int, Callable[[], object]]] = []
        self._order = count()
        self._restart()

    def _restart(self) -> None:
        """Lose all counters. That is the worst case: in a cluster, the next leader still has its own."""
        self._machine = self._replica.machine = QueueMachine(self._replica.machine._state.txn)

    def after(self, seconds: float, action: Callable[[], object]) -> None:
        heapq.heappush(self._events, (self.now + seconds, next(self._order), action))

    def apply(self, command: Any) -> Any:
        replica = self._replica
        replica.index += 1
        meta = Meta(replica.index, 0, 1, replica.clock_ms, replica.clock_ms)
        reply = self._machine.apply(meta, command, asked=True)
        self._machine.end_entry(meta)
        assert not isinstance(reply, Refused), reply
        return reply

    def ready(self, key: str) -> int:
        return self._machine.view().ready(key)

    def _next_timer(self) -> float:
        times = [(ms - self._epoch_ms) / 1000 for ms in self._machine.next_due() if ms is not None]
        return min(times, default=math.inf)

    def _tick(self, latest: float) -> None:
        due = min(self._events[0][0], self._next_timer(), latest)
        self.now = max(math.ceil(due / _TICK_SECONDS) * _TICK_SECONDS, self.now + _TICK_SECONDS)
        self._replica.clock_ms = self._epoch_ms + round(self.now * 1000)
        if self._next_timer() <= self.now:
            self.apply(Expire())
        while self._events[0][0] <= self.now:
            heapq.heappop(self._events)[2]()


class Run(Simulation):
    def __init__(self, seed: int) -> None:
        super().__init__()
        self._services = [Service(self, plan, Random(f"{seed} {plan.queue}")) for plan in generate(seed)]

    async def _ask(self, service: Service) -> str | None:
        shared = self._node.api.shared
        for worker in service.workers:
            shared.consumers.record_request(service.key, worker.name, self._replica.clock_ms)
        self._node.forget_causes()
        causes = [finding.cause for finding in await shared.causes.find_all() if finding.key == service.key]
        if service.backlog_seconds() > 300:  # a burst makes the new jobs of a small service wait long indeed
            causes = [cause for cause in causes if cause.type != "long-wait" or "No job has finished" in cause.text]
        return min({cause.type for cause in causes} & _fitting_types(service.plan), default=None)

    async def results(self) -> list[Result]:
        results = []
        pending = list(self._services)
        asked_at = 0.0
        has_restarted = False
        while pending:
            minute = self.now // 60
            self._tick(min(_period(service)[1] for service in pending))
            for service in self._services:
                service.flush()
            # Sampling is expensive, and only the rules on slow work read the history.
            if self.now // 60 != minute and any(service.plan.event in _SLOW_WORK for service in pending):
                self._node.api.shared.history.sample_cluster()
                await self._node.api.shared.history.sample_queues()
            if self.now - asked_at >= _ASK_SECONDS:
                asked_at = self.now
            for service in list(pending):
                start, deadline = _period(service)
                if self.now < start:
                    continue
                if service.plan.restart_after is not None and not has_restarted:
                    has_restarted = True
                    self._restart()
                if self.now == asked_at or self.now >= deadline:
                    cause = await self._ask(service)
                    if cause or self.now >= deadline:
                        results.append(Result(service.plan, cause))
                        pending.remove(service)
        return results


def _period(service: Service) -> tuple[float, float]:
    """Return from when and until when a cause counts. A time that is not known yet is infinite."""
    plan = service.plan
    if plan.event in HEALTHY:
        return 0, plan.start + max(120, 200 / plan.rate)
    if not service.affected:
        return math.inf, math.inf
    start = service.affected[0] + (plan.restart_after or 0)
    affected = [time for time in service.affected if time >= start]
    if len(affected) < 10:
        return start, math.inf
    return start, max(start + 60, affected[9])
