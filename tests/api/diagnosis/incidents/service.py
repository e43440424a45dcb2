"""Plays the producers, workers and webhooks of one queue, with the commands that each kind of worker causes."""

import math
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, NamedTuple, Protocol

import msgspec

from raftq.queues import leases, message_format, records
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.message_options import AppliedOption, EnqueueWithOptions
from raftq.queues.features.queue_options import DefineQueueWithOptions
from raftq.queues.features.signals import SendSignal, Waits
from tests.api.diagnosis.incidents.plan import WAITS, Plan

_DAY_MS = 86_400_000


class World(Protocol):
    now: float

    def after(self, seconds: float, action: Callable[[], object]) -> None: ...
    def apply(self, command: Any) -> Any: ...
    def ready(self, key: str) -> int: ...


class Job(NamedTuple):
    handler: int
    tenant: str
    is_poison: bool


class Worker:
    def __init__(self, name: str, version: str) -> None:
        self.name = name
        self.version = version
        #: (lease id, slot) of the running jobs.
        self.running: set[tuple[int, int]] = set()


class Service:
    def __init__(self, world: World, plan: Plan, rng: Random) -> None:
        self.plan = plan
        self.key = f"default/{plan.queue}"
        #: The times at which the node could see an affected attempt end.
        self.affected: list[float] = []
        self._world = world
        self._rng = rng
        self._event = ""
        self._starts = 0
        self._number = 0
        self._jobs: list[Job] = []
        self._new: list[bytes] = []
        self._acks: dict[int, list[int]] = {}
        self._next_arrival = 0.0
        self._next_poison = 0.0
        #: These workers extend their leases, which is played as one long lease that a crash shortens.
        self._extends = plan.worker in ("raftq", "celery")
        self._slots = math.ceil(3 * plan.rate * (max(plan.durations) + 0.25) / plan.workers) + 1
        self.workers = [self._new_worker("v1") for _ in range(plan.workers)]
        settings = records.QueueSettings(dead_letter_queue="default/dead", max_failures=plan.max_failures)
        options: dict[str, int | None] = {}
        if plan.event == "rate limit":
            options["rate"] = math.ceil(plan.rate)
        world.apply(DefineQueueWithOptions(self.key, settings, options=options))
        world.after(0, self._arrive)
        world.after(plan.start, self._begin)

    def backlog_seconds(self) -> float:
        """Return how long the workers really need for the ready messages."""
        plan = self.plan
        duration = sum(weight * seconds for weight, seconds in zip(plan.weights, plan.durations, strict=True))
        return self._world.ready(self.key) * duration / (self._slots * plan.workers)

    def _new_worker(self, version: str) -> Worker:
        self._starts += 1
        return Worker("token" if self.plan.worker == "sqs" else f"worker-{self._starts}", version)

    def _begin(self) -> None:
        self._event = self.plan.event
        if self._event in ("deployment", "version"):
            for index in range(self.plan.workers):
                self._world.after(3 * index, partial(self._deploy, index))
        elif self._event == "killed worker":
            self._kill(self.workers[0])
        elif self._event in ("burst", "rate limit", "waits", "usual timeouts"):
            for _ in range(300):
                self._produce()

    def _deploy(self, index: int) -> None:
        for lease, slot in self._replace(self.workers[index], "v2"):
            if self.plan.worker != "sqs":
                self._settle(leases.Release, lease, slot)

    def _kill(self, worker: Worker) -> None:
        for lease, slot in self._replace(worker, worker.version):
            if self._extends:
                self._settle(leases.Extend, lease, slot, lease_ms=self._rng.randint(20_000, 30_000))

    def _replace(self, worker: Worker, version: str) -> list[tuple[int, int]]:
        self.workers[self.workers.index(worker)] = self._new_worker(version)
        abandoned = sorted(worker.running)
        worker.running.clear()
        return abandoned

    def _settle(self, command: Any, lease: int, slot: int, **fields: Any) -> None:
        self._world.apply(command(self.key, self._number, [leases.Slots(lease, [slot])], **fields))

    def _note_affected(self, seconds: float) -> None:
        self._world.after(seconds, lambda: self.affected.append(self._world.now))

    def _arrive(self) -> None:
        while self._next_arrival <= self._world.now:
            self._produce()
            self._next_arrival += self._rng.expovariate(self.plan.rate)
        self._world.after(self._next_arrival - self._world.now, self._arrive)

    def _produce(self) -> None:
        plan, rng = self.plan, self._rng
        [handler] = rng.choices(range(len(plan.weights)), plan.weights)
        tenant = "acme" if rng.random() < plan.share else f"tenant-{rng.randrange(20)}"
        is_poison = self._event == "crash loop" and self._world.now >= self._next_poison
        if is_poison:
            self._next_poison = self._world.now + plan.max_failures * plan.lease
        attributes = b""
        if plan.names_handlers:
            attributes = msgspec.json.encode({"task" if plan.worker == "celery" else "kind": f"Handler{handler}"})
        number = len(self._jobs)
        self._jobs.append(Job(handler, tenant, is_poison))
        pack = partial(message_format.pack_message, b"%d" % number, group=tenant.encode(), attributes=attributes)
        if plan.event not in WAITS:
            self._new.append(pack())
            return
        name = f"payment-{number}"
        blob = message_format.pack([pack(extension=message_format.Extension(wait_for=name))])
        option = AppliedOption(msgspec.Raw(records.encode(Waits())))
        self._plan_signal(name)
        part = EnqueuePart(0, round(plan.timeout * 1000), blob)
        self._world.apply(EnqueueWithOptions(self.key, [part], options=[option]))

    def _plan_signal(self, name: str) -> None:
        """A tenth of the signals come before their job, and a tenth of the usual timeouts get a late signal."""
        plan, rng = self.plan, self._rng
        is_odd = rng.random() < 0.1
        if rng.random() < plan.usual_timeouts:
            if is_odd:
                self._world.after(plan.timeout * rng.uniform(1.1, 2), partial(self._signal, name, None))
        elif is_odd:
            self._signal(name, plan.timeout)
        else:
            seconds = plan.timeout * rng.uniform(0, 0.5)
            self._world.after(seconds, partial(self._signal, name, plan.timeout - seconds))

    def _signal(self, name: str, seconds_left: float | None) -> None:
        if self._event in ("misspelt signals", "no signals"):
            name = name.replace("-", "_")
            if seconds_left is not None:
                self._note_affected(seconds_left)
        if self._event != "no signals":
            self._world.apply(SendSignal(self.key, name, b"true", 7 * _DAY_MS))

    def flush(self) -> None:
        """Send the enqueues and acks of this tick, and lease what is ready."""
        world = self._world
        if self._new:
            world.apply(EnqueueWithOptions(self.key, [EnqueuePart(0, 0, message_format.pack(self._new))]))
            self._new = []
        if self._acks:
            world.apply(leases.Ack(self.key, self._number, [leases.Slots(*item) for item in self._acks.items()]))
            self._acks = {}
        while world.ready(self.key) and (idle := [one for one in self.workers if len(one.running) < self._slots]):
            worker = self._rng.choice(idle)
            count = min(10, self._slots - len(worker.running))
            lease_ms = _DAY_MS if self._extends else self.plan.lease * 1000
            leased = world.apply(leases.LeaseBy(self.key, count, lease_ms, worker=worker.name))
            self._number = leased.reply.queue_number
            for slot, delivery in enumerate(leased.details):
                job = self._jobs[int(message_format.unpack_message(delivery.data).body)]
                self._start(worker, job, (leased.reply.lease_id, slot), delivery.failures)

    def _start(self, worker: Worker, job: Job, receipt: tuple[int, int], failures: int) -> None:
        plan, rng = self.plan, self._rng
        is_broken = self._is_broken(worker, job)
        fails = is_broken or rng.random() < plan.usual_failures
        seconds = plan.durations[job.handler] * rng.lognormvariate(0, 0.4)
        if fails or job.is_poison:
            seconds *= rng.random()
        elif self._event == "slower":
            seconds *= plan.slowdown
            self._note_affected(seconds if self._extends else min(seconds, plan.lease))
        if is_broken or job.is_poison:
            self._note_affected(plan.lease if plan.worker == "sqs" or job.is_poison else seconds)

        def finish() -> None:
            if receipt not in worker.running:
                return
            if job.is_poison:
                self._kill(worker)
                return
            worker.running.remove(receipt)
            if not fails or plan.acks_failures:
                self._acks.setdefault(receipt[0], []).append(receipt[1])
            elif plan.worker == "raftq":
                delay_ms = 1000 * min(2**failures, 300)
                self._settle(leases.NackWithReason, *receipt, delay_ms=delay_ms, reason="KeyError: 'zip'")
            elif plan.worker == "celery":
                self._settle(leases.Reject, *receipt)
            elif plan.worker == "http":
                self._settle(leases.Nack, *receipt)

        worker.running.add(receipt)
        self._world.after(seconds, finish)

    def _is_broken(self, worker: Worker, job: Job) -> bool:
        if self._event == "tenant":
            return job.tenant == "acme"
        has_bad_code = self._event == "handler" or (self._event == "version" and worker.version == "v2")
        is_exposed = self._event == "share" or (has_bad_code and job.handler == 0)
        return is_exposed and self._rng.random() < self.plan.share
