"""Generates queues that stand still, whatever the operator tries, and healthy twins in which little finishes.

A standstill must be named within six minutes, and from then on without a gap, until a job finishes.
"""

import math
from functools import partial
from random import Random

from raftq.queues import leases, message_format, records
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.queue_options import DefineQueueWithOptions
from tests.api.diagnosis.incidents.run import Simulation

STANDSTILLS = ("hang", "hang and restarts", "hang in a new queue", "hang and new leader", "hang and exit", "no worker")
_TWINS = ("known long jobs", "long jobs and a deployment", "slow rate limit", "short outage", "burst after a lull")
STANDSTILL_EVENTS = (*STANDSTILLS, *_TWINS)
_JOBS = "default/jobs"
_ASK_SECONDS = 30


class StandstillRun(Simulation):
    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = self._rng = Random(seed)
        event = self.event = STANDSTILL_EVENTS[seed % len(STANDSTILL_EVENTS)]
        self._slots = rng.choice((1, 2, 8))
        self._duration = rng.uniform(300, 1500) if "long jobs" in event else math.exp(rng.uniform(0, math.log(45)))
        self._start = 1.0 if "new queue" in event else rng.uniform(120, 600) + 4 * self._duration
        self._end = self._start + max(900, 3 * self._duration)
        self._running: dict[int, leases.Leased] = {}
        self._worker = 0
        self._absent_until = 0.0
        self._still_since = 0.0
        self._groups = rng.choice((0, 0, 20))
        self._settings = records.QueueSettings(max_leased_per_group=1 if self._groups else None)
        self.apply(DefineQueueWithOptions(_JOBS, self._settings, options={"max_leased": rng.choice((None, None, 8))}))
        self.after(1, self._arrive)
        self.after(self._start, self._begin)

    def _send(self) -> None:
        group = b"%d" % self._rng.randrange(self._groups) if self._groups else b""
        blob = message_format.pack([message_format.pack_message(b"1", group=group)])
        self.apply(EnqueueWithOptions(_JOBS, [EnqueuePart(0, 0, blob)]))

    def _arrive(self) -> None:
        self.after(max(10, 2 * self._duration / self._slots) * self._rng.uniform(0.8, 1.2), self._arrive)
        if "lull" not in self.event or self.now < 100:
            self._send()

    def _begin(self) -> None:
        for _ in range(self._rng.randint(20, 60)):
            self._send()
        if self.event == "no worker":
            self._stop_worker(math.inf)
        elif self.event == "hang and exit":
            self.after(self._rng.uniform(30, 500), partial(self._stop_worker, math.inf))
        elif self.event == "short outage":
            self._stop_worker(self._rng.uniform(30, 200))
        elif self.event == "long jobs and a deployment":
            self.after(self._duration * self._rng.random(), partial(self._stop_worker, 20))
        elif self.event == "slow rate limit":
            self.apply(DefineQueueWithOptions(_JOBS, self._settings, options={"rate": 1, "rate_ms": 420_000}))
        elif self.event in STANDSTILLS and self.event != "hang":
            self._redeploy(self._rng.uniform(25, 280))
        if self.event == "hang and new leader":
            self.after(self._rng.uniform(400, 800), self._change_leader)

    def _change_leader(self) -> None:
        self._node.api.shared.causes._standstills._standstills.clear()

    def _redeploy(self, period: float) -> None:
        self._stop_worker(self._rng.uniform(0, 20))
        self.after(period, partial(self._redeploy, period))

    def _stop_worker(self, seconds: float) -> None:
        for leased in list(self._running.values()):
            self._settle(leases.Release, leased)
        self._worker += 1
        self._absent_until = self.now + seconds
        self.after(seconds, self._work)

    def _settle(self, command: type[leases.Ack | leases.Release], leased: leases.Leased) -> None:
        if self._running.pop(leased.lease_id, None) is not None:
            self.apply(command(_JOBS, leased.queue_number, [leases.Slots(leased.lease_id, [0])]))
            if command is leases.Ack:
                self._still_since = self.now

    def _work(self) -> None:
        worker = f"worker-{self._worker}"
        while self.now >= self._absent_until and len(self._running) < self._slots:
            self._node.api.shared.consumers.record_request(_JOBS, worker, self._replica.clock_ms)
            leased = self.apply(leases.LeaseBy(_JOBS, 1, 43_200_000, worker=worker)).reply
            if not leased.ranges:
                return
            self._running[leased.lease_id] = leased
            if self.event not in STANDSTILLS or self.now < self._start:
                self.after(self._duration * self._rng.uniform(0.7, 1.3), partial(self._settle, leases.Ack, leased))

    async def error(self) -> str | None:
        """Return what `raftq why` got wrong, if anything."""
        shared = self._node.api.shared
        shared.history.sample_cluster()  # without this, a minute without changes looks like a downtime
        named_at = -math.inf
        for second in range(0, int(self._end), _ASK_SECONDS):
            while self.now < second:
                self._tick(second)
                self._work()
            if second % 60 == 0:
                await shared.history.sample_queues()
            self._node.forget_causes()
            causes = [finding.cause for finding in await shared.causes.find_all() if finding.key]
            if self.event not in STANDSTILLS:
                # The twins have real backlogs, for which an estimate of the wait is right.
                if texts := [cause.text for cause in causes if cause.since_ms is not None]:
                    return f"false report at {second} s: {texts}"
                continue
            since = max(self._start, self._still_since)
            if not causes and (second >= since + 360 or named_at > since):
                return f"not named after {second - since:.0f} s"
            if any(cause.since_ms is not None for cause in causes):
                named_at = second
        return None
