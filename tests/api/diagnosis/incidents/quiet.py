"""Generates incidents in which few or no attempts fail, and healthy twins that resemble them.

An incident must be named within six minutes. A twin must get no cause of any type.
"""

import math
from functools import partial
from random import Random

from raftq.api.trackers.producer_records import Producer
from raftq.queues import leases, message_format, records
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features.message_options import EnqueueWithOptions
from raftq.queues.features.queue_options import DefineQueueWithOptions
from raftq.requests import RELAY_PREFIX
from tests.api.diagnosis.incidents.run import Simulation

#: Incident -> the cause that names it.
QUIET_INCIDENTS = {
    "rejects": "dead-letters",
    "expiry": "discarded-jobs",
    "flood": "long-wait",
    "starvation": "starved-priority",
    "blocked group": "failing-group",
    "release loop": "release-loop",
    "stopped beat": "stopped-producer",
    "stopped relay": "stopped-producer",
}
_TWINS = (
    "heartbeats",
    "short flood",
    "bulk job",
    "low-priority flood",
    "priorities",
    "group retries",
    "restarted beat",
    "restarted beat of instant jobs",
    "relay at dusk",
    "closing time",
    "scale-down",
    "short release loop",
)
QUIET_EVENTS = (*QUIET_INCIDENTS, *_TWINS)
_JOBS, _EVENTS = "default/jobs", "default/celeryev"
_RELAY = f"{RELAY_PREFIX}db"
_ASK_SECONDS = 15


class QuietRun(Simulation):
    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = self._rng = Random(seed)
        event = self.event = QUIET_EVENTS[seed % len(QUIET_EVENTS)]
        self.rate = math.exp(rng.uniform(math.log(0.1), math.log(3)))
        self.causes: set[str] = set()
        self._start = rng.uniform(180, 600)
        period = rng.choice((2, 5, 10, 30, 60))
        self._capacity = (self.rate + ("beat" in event) / period) * rng.uniform(1.5, 3)
        self._free_slots = max(rng.choice((1, 2, 8)), math.ceil(2 * self._capacity))
        self._duration = self._free_slots / self._capacity
        settings = records.QueueSettings(
            max_leased_per_group=1 if "group" in event else None, retention_ms=120_000 if event == "expiry" else None
        )
        self.apply(DefineQueueWithOptions(_JOBS, settings))
        self.apply(DefineQueueWithOptions(_EVENTS, records.QueueSettings(retention_ms=60_000)))
        self.after(0, self._arrive)
        self.after(self._start, self._begin)
        if "beat" in event:
            self.after(0, partial(self._beat, period))

    def _send(self, producer: str, body: bytes = b"good", count: int = 1, priority: int = 0, key: str = _JOBS) -> None:
        group = b"%d" % self._rng.randrange(30) if "group" in self.event else b""
        for first in range(0, count, 1000):
            blob = message_format.pack([message_format.pack_message(body, group=group)] * min(count - first, 1000))
            self.apply(EnqueueWithOptions(key, [EnqueuePart(priority, 0, blob)]))
        self._node.api.shared.producers.record(Producer(key, producer, None), count, self._replica.clock_ms)

    def _begin(self) -> None:
        if self.event in ("flood", "bulk job", "low-priority flood", "expiry"):
            self._send("import", count=round(self._capacity * self._rng.uniform(1200, 10_800)))
        elif self.event == "short flood":
            self._send("import", count=round(self._capacity * self._rng.uniform(30, 300)))
        elif self.event == "blocked group":
            self._send("web-0", b"bad", count=2)
        elif self.event == "rejects":
            self._send("web-0", b"unknown")
        elif self.event == "starvation":
            self._overload(self._rng.uniform(1.1, 2))

    def _overload(self, factor: float) -> None:
        self._send("urgent", count=math.ceil(5 * self._capacity * factor), priority=5)
        self.after(5, partial(self._overload, factor))

    def _beat(self, period: float) -> None:
        body = b"instant" if "instant" in self.event else b"good"
        if self.event == "heartbeats":  # the worker is shut down after a while
            if self.now < 2 * self._start:
                self._send("worker", key=_EVENTS)
        elif self.now < self._start:
            self._send("beat-1", body)
        elif "restarted" in self.event and self.now > self._start + 60:
            self._send("beat-2", body)
        self.after(period + self._rng.uniform(-0.2, 0.02), partial(self._beat, period))

    def _arrive(self) -> None:
        event, rng, elapsed = self.event, self._rng, self.now - self._start
        self.after(rng.expovariate(self.rate), self._arrive)
        if elapsed > 0 and event in ("stopped relay", "closing time", "bulk job"):
            return
        if event == "relay at dusk" and rng.random() > 0.5 ** (elapsed / 300):
            return
        producer = f"web-{rng.randrange(1 if event == 'scale-down' and elapsed > 0 else 6)}"
        is_urgent = event == "low-priority flood" or (event == "priorities" and rng.random() < 0.8)
        self._send(_RELAY if "relay" in event else producer, priority=5 if is_urgent else 0)

    def _work(self) -> None:
        while self._free_slots and self.ready(_JOBS):
            leased = self.apply(leases.LeaseBy(_JOBS, 1, 3_600_000, worker="worker"))
            if not leased.reply.ranges:
                return
            self._free_slots -= 1
            body = bytes(message_format.unpack_message(leased.details[0].data).body)
            seconds = 0 if body == b"instant" else self._duration * self._rng.uniform(0.5, 1.5)
            if self._releases():
                body, seconds = b"released", 1
            self.after(seconds, partial(self._finish, leased.reply, body))

    def _releases(self) -> bool:
        seconds = {"release loop": math.inf, "short release loop": 30}.get(self.event, 0)
        return 0 < self.now - self._start < seconds

    def _finish(self, leased: leases.Leased, body: bytes) -> None:
        self._free_slots += 1
        receipts = _JOBS, leased.queue_number, [leases.Slots(leased.lease_id, [0])]
        if body == b"unknown":
            self.apply(leases.Reject(*receipts))
        elif body == b"released":
            self.apply(leases.Release(*receipts))
        elif body == b"bad" or (self.event == "group retries" and self._rng.random() < 0.02):
            self.apply(leases.Nack(*receipts, delay_ms=20_000))
        else:
            self.apply(leases.Ack(*receipts))

    async def is_reported(self) -> bool:
        shared, wanted = self._node.api.shared, QUIET_INCIDENTS.get(self.event)
        end = self._start + (360 if wanted else 3600 if self.event == "relay at dusk" else 900)
        for second in range(_ASK_SECONDS, int(end), _ASK_SECONDS):
            while self.now < second:
                self._tick(second)
                self._work()
            if second % 60 == 0:
                await shared.history.sample_queues()
                if self.event != "stopped relay" or second < self._start:
                    shared.producers.record_heartbeat(_RELAY, None, self._replica.clock_ms)
            shared.consumers.record_request(_JOBS, "worker", self._replica.clock_ms)
            self._node.forget_causes()
            self.causes = {finding.cause.type for finding in await shared.causes.find_all() if finding.key}
            if (wanted in self.causes and second > self._start) if wanted else self.causes:
                return True
        return False
