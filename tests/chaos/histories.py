"""Histories of a correct cluster: a simple queue with clients whose operations overlap in time.

Each operation takes effect at one moment between its beginning and its end. A check that complains about such a
history is wrong, and must complain once a line is changed.
"""

import random
from pathlib import Path
from typing import Any

import msgspec

from raftq.chaos.history import AnyLine, Complete, Fault, Final, Invoke, Outcome, Phase, Run, Sample

#: Clients use the first two queues. The third is for additions of a test.
QUEUES: dict[str, dict[str, Any]] = {"jobs": {}, "strict": {"max_leased_per_group": 1}, "own": {}}
NODES = ("n1", "n2", "n3")
_STATES = ("ready", "leased", "delayed")


class Held(msgspec.Struct):
    """A message of the model."""

    key: str
    number: int
    priority: int = 0
    group: str | None = None
    ready_at: float = 0.0
    deliveries: int = 0
    receipt: str | None = None
    #: End of its lease.
    until: float = 0.0


class Model:
    """Writes lines of a history. Time advances with each operation."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.now = rng, 1.0
        self.lines: list[AnyLine] = [
            Run(workload="model", nemeses=["kill"], cluster="local", seconds=30, seed=1, command="again", queues=QUEUES)
        ]
        self.queues: dict[str, dict[int, Held]] = {queue: {} for queue in QUEUES}
        self.totals = {queue: {"enqueued": 0, "delivered": 0, "acked": 0} for queue in QUEUES}
        #: Queue -> (receipt, time at which the client received it).
        self.receipts: dict[str, list[tuple[str, float]]] = {queue: [] for queue in QUEUES}
        self.dedup: dict[str, str] = {}
        self.number = self.fence = self.index = self.id = self.keys = 0
        #: Whether a group waits while one of its messages is leased.
        self.strict = True

    def phase(self, name: Any) -> None:
        self.now += 0.3
        self.lines.append(Phase(at=self.now, name=name))
        self.now += 0.3

    def operate(
        self,
        op: str,
        queue: str,
        given: dict[str, Any],
        *,
        outcome: Outcome | None = None,
        client: str | None = None,
        node: str | None = None,
    ) -> dict[str, Any]:
        """Perform an operation and return what the client received, or {}. outcome: None chooses at random; unknown
        means that the operation was applied."""
        self.now += 0.01
        self.id += 1
        began = self.now - self.rng.uniform(0, 0.02)
        ended = self.now + self.rng.uniform(0, 0.02)
        fate = self.rng.random() if outcome is None else {"ok": 1.0, "fail": 0.0, "unknown": 0.1}[outcome]
        client = client or f"c{self.id}"
        self.lines.append(Invoke(at=began, id=self.id, client=client, op=op, queue=queue, node=node, given=given))
        if fate < 0.05:
            self._complete(ended, "fail")
            return {}
        got = {} if fate < 0.08 else getattr(self, f"_{op}")(queue, given)
        if fate < 0.12:
            if self.rng.random() < 0.5:
                self._complete(ended, "unknown")
            return {}
        self._complete(ended, "ok", got)
        if op == "lease":
            self.receipts[queue] += [(message["receipt"], ended) for message in got["messages"]]
        return dict(got)

    def _complete(self, at: float, outcome: Outcome, got: dict[str, Any] | None = None) -> None:
        index = (got or {}).get("index")
        self.lines.append(Complete(at=at, id=self.id, outcome=outcome, got=got or {}, index=index))

    # Operations

    def _enqueue(self, queue: str, given: dict[str, Any]) -> dict[str, Any]:
        self.index += 1
        return {"messages": [self._put(queue, message) for message in given["messages"]], "index": self.index}

    def _put(self, queue: str, message: dict[str, Any]) -> dict[str, Any]:
        dedup_id = message.get("dedup_id")
        if dedup_id in self.dedup:
            return {"id": self.dedup[dedup_id], "duplicate": True}
        self.number += 1
        self.totals[queue]["enqueued"] += 1
        priority, ready_at = message.get("priority", 0), self.now + message.get("delay_seconds", 0.0)
        held = Held(message["key"], self.number, priority, message.get("group"), ready_at)
        self.queues[queue][self.number] = held
        name = self.name(queue, held)
        if dedup_id is not None:
            self.dedup[dedup_id] = name
        return {"id": name, "duplicate": False}

    def name(self, queue: str, held: Held) -> str:
        return f"{list(QUEUES).index(queue) + 1}-{held.priority}-{held.number}"

    def _lease(self, queue: str, given: dict[str, Any]) -> dict[str, Any]:
        self.index += 1
        ready = sorted(self._ready(queue), key=lambda held: (-held.priority, held.number))
        given_out: list[Held] = []
        for held in ready:
            if len(given_out) < given["max"] and not self._blocked(queue, held):
                if not given_out:
                    self.fence += 1
                held.deliveries += 1
                held.receipt = f"{list(QUEUES).index(queue) + 1}.{self.fence}.{len(given_out)}"
                held.until = self.now + given["lease_seconds"]
                given_out.append(held)
        self.totals[queue]["delivered"] += len(given_out)
        return {"messages": [self._told(queue, held) for held in given_out]}

    def _ready(self, queue: str) -> list[Held]:
        for held in self.queues[queue].values():
            if held.receipt is not None and held.until < self.now:
                held.receipt = None
        return [held for held in self.queues[queue].values() if held.receipt is None and held.ready_at <= self.now]

    def _blocked(self, queue: str, held: Held) -> bool:
        """Return whether another message of the group is leased or comes first."""
        if held.group is None or queue != "strict" or not self.strict:
            return False
        same = [each for each in self.queues[queue].values() if each.group == held.group and each is not held]
        return any(each.receipt is not None or each.number < held.number for each in same)

    def _told(self, queue: str, held: Held) -> dict[str, Any]:
        told = {"key": held.key, "id": self.name(queue, held), "receipt": held.receipt, "fence": self.fence}
        return told | {"deliveries": held.deliveries, "group": held.group, "priority": held.priority}

    def _ack(self, queue: str, given: dict[str, Any]) -> dict[str, Any]:
        return self._settle(queue, given, ends=True)

    def _release(self, queue: str, given: dict[str, Any]) -> dict[str, Any]:
        return self._settle(queue, given, ends=False)

    def _settle(self, queue: str, given: dict[str, Any], *, ends: bool) -> dict[str, Any]:
        self._ready(queue)
        results = []
        for receipt in given["receipts"]:
            held = next((held for held in self.queues[queue].values() if held.receipt == receipt), None)
            if held is not None:
                held.receipt = None
                if ends:
                    del self.queues[queue][held.number]
                    self.totals[queue]["acked"] += 1
            results.append({"receipt": receipt, "status": "gone" if held is None else "done"})
        return {"results": results}

    def _read(self, queue: str, _given: dict[str, Any]) -> dict[str, Any]:
        ready = len(self._ready(queue))
        leased = sum(held.receipt is not None for held in self.queues[queue].values())
        counts = (ready, leased, len(self.queues[queue]) - ready - leased)
        return dict(zip(_STATES, counts, strict=True)) | {"totals": dict(self.totals[queue])}

    # Clients

    def step(self) -> None:
        """Let some client perform one operation."""
        queue = self.rng.choice(("jobs", "strict"))
        had = [receipt for receipt, at in self.receipts[queue] if at < self.now - 0.02]
        kind = self.rng.choice(("enqueue", "enqueue", "lease", "lease", "settle", "settle", "settle", "read", "rest"))
        if kind == "enqueue":
            self.operate("enqueue", queue, {"messages": [self.message(queue) for _ in range(self.rng.randint(1, 3))]})
        elif kind == "lease":
            self.operate("lease", queue, {"max": self.rng.randint(1, 4), "lease_seconds": 0.5})
        elif kind == "settle" and had:
            receipts = self.rng.sample(had, min(len(had), self.rng.randint(1, 3)))
            self.receipts[queue] = [each for each in self.receipts[queue] if each[0] not in receipts]
            self.operate(self.rng.choice(("ack", "ack", "release")), queue, {"receipts": receipts})
        elif kind == "read":
            consistency = self.rng.choice(("linearizable", "stale"))
            node = self.rng.choice(NODES) if consistency == "stale" else None
            self.operate("read", queue, {"what": "stats", "consistency": consistency}, node=node)
        elif kind == "rest":
            self.now += self.rng.choice((0.1, 0.6))

    def message(self, queue: str) -> dict[str, Any]:
        self.keys += 1
        given: dict[str, Any] = {"key": f"k{self.keys}"}
        kind = self.rng.choice(("plain", "plain", "priority", "delay", "dedup"))
        if queue == "strict":
            given["group"] = self.rng.choice("ab")
        elif kind == "priority":
            given["priority"] = self.rng.randint(1, 9)
        elif kind == "delay":
            given["delay_seconds"] = 0.2
        elif kind == "dedup":
            given["dedup_id"] = f"d{self.rng.randint(1, 4)}"
        return given

    def drain(self) -> None:
        self.phase("drain")
        drain: Any = {"outcome": "ok", "client": "drain"}
        for queue in QUEUES:
            while self.queues[queue]:
                self.now += 0.2
                got = self.operate("lease", queue, {"max": 100, "lease_seconds": 30.0}, **drain)
                receipts = [message["receipt"] for message in got["messages"]]
                self.now += 0.05
                if receipts:
                    self.operate("ack", queue, {"receipts": receipts}, **drain)
            self.operate("read", queue, {"what": "stats", "consistency": "linearizable"}, **drain)
        self.phase("end")

    def finish(self) -> None:
        digests = {"index": self.index, "nodes": dict.fromkeys(NODES, "same")}
        empty = {queue: dict.fromkeys(_STATES, 0) for queue in QUEUES}
        self.lines.append(Final(at=self.now, digests=digests, replicas={node: dict(empty) for node in NODES}))


def model_at_work(rng: random.Random, steps: int = 60) -> Model:
    """Return a model after some work of its clients and the end of the faults."""
    model = Model(rng)
    model.phase("faults")
    for node in NODES:
        sample = Sample(at=model.now, node=node, up=True, leader="n1", term=1, rss_bytes=1 << 26, descriptors=50)
        model.lines.append(sample)
    for phase, seconds in (("begin", 0), ("end", 1)):
        fault = Fault(at=model.now + seconds, id=1, nemesis="kill", what="SIGKILL of n2", nodes=["n2"], phase=phase)
        model.lines.append(fault)
    for _ in range(steps):
        model.step()
    model.now += 1
    model.phase("healed")
    model.operate("enqueue", "jobs", {"messages": [{"key": "last"}]}, outcome="ok")
    return model


def end(model: Model) -> list[AnyLine]:
    """Write the complete history in order of time."""
    model.drain()
    model.finish()
    return sorted(model.lines, key=lambda line: line.at)


def write(path: Path, lines: list[AnyLine]) -> Path:
    encoder = msgspec.json.Encoder()
    path.write_bytes(b"".join(encoder.encode(line) + b"\n" for line in lines))
    return path
