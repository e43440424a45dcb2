"""Generates a scenario from a seed: Celery's settings, and workflows for each fault.

A workflow is a tree of dictionaries. Its `kind` is `task`, `chain`, `group` or `chord`. All but a task have `parts`,
and the last part of a chord is its body.
"""

import random
from itertools import count
from typing import Any, NamedTuple

POOLS = ("prefork", "threads", "gevent")
BACKENDS = ("redis", "database", "django")
QUEUES = ("celery", "side")
HOOKS = ("on_retry", "on_success", "on_failure", "after_return")
#: `program.py` has these ways to retry.
RETRY_STYLES = ("raise", "then fail", "then reject", "in on_failure")


class Episode(NamedTuple):
    fault: str
    #: The queue that is full, or whose enqueues get no response.
    queue: str
    workflows: list[dict[str, Any]]


class Plan(NamedTuple):
    seed: int
    settings: dict[str, Any]
    episodes: list[Episode]


def generate(seed: int) -> Plan:
    """Any nine consecutive seeds combine each pool with each backend."""
    rng = random.Random(seed)
    settings = {
        "pool": POOLS[seed % 3],
        "backend": BACKENDS[(seed + seed // 3) % 3],
        "acks_late": seed % 5 != 0,
        "reject_failures": seed % 4 != 0,
        "publish_retry": rng.random() < 0.3,
        "backoffs": rng.choice([2, 8, 8]),
        "workers": rng.choice([1, 1, 2]),
    }
    faults = [rng.choice(["kill", "kill after retry"]), "full queue", "lost responses"]
    rng.shuffle(faults)
    faults.append("stopped backend")  # last, since stale connections fail for an unknown time afterwards
    generator = _Generator(rng)
    return Plan(seed, settings, [generator.episode(fault) for fault in faults])


class _Generator:
    def __init__(self, rng):
        self._rng = rng
        self._numbers = count()

    def episode(self, fault):
        queue = self._rng.choice(QUEUES)
        # This chain gives each fault a retry to act on.
        first = self._plain() | {"retries": 2, "is_gated": True, "queue": queue, "dies": fault == "kill after retry"}
        first["fails"] = self._rng.random() < 0.3
        return Episode(fault, queue, [_canvas("chain", first, self._plain()), *(self._workflow() for _ in range(6))])

    def _workflow(self):
        shapes = [self._task, self._chain, self._group, self._chord, self._fan_out, self._fan_out]
        return self._rng.choice(shapes)()

    def _chain(self):
        return _canvas("chain", *(self._task() for _ in range(self._rng.randint(2, 3))))

    def _members(self):
        shapes = self._rng.choices([self._task, self._chain], [5, 1], k=self._rng.randint(2, 3))
        return [shape() for shape in shapes]

    def _group(self):
        return _canvas("group", *self._members())

    def _chord(self):
        return _canvas("chord", *self._members(), self._task())

    def _fan_out(self):
        first = self._plain() | {"is_gated": True, "retries": self._rng.choice([0, 0, 1])}
        return _canvas("chain", first, self._rng.choice([self._group, self._chord, self._chord])())

    def _plain(self):
        name = f"t{next(self._numbers)}"
        return {"kind": "task", "name": name, "queue": self._rng.choice(QUEUES), "retries": 0, "style": "raise"}

    def _task(self):
        rng = self._rng
        task = self._plain() | {"retries": rng.choice([0, 0, 1, 2]), "is_gated": rng.random() < 0.3}
        if task["retries"]:
            [task["style"]] = rng.choices(RETRY_STYLES, [7, 1, 1, 1])
        if rng.random() < 0.15:
            task["raising_hook"] = rng.choice(HOOKS)
        if rng.random() < 0.12:
            task["fails"] = True
        elif rng.random() < 0.15:
            kind = rng.choice(["task", "chain", "group"])
            task["replacement"] = self._plain() if kind == "task" else _canvas(kind, self._plain(), self._plain())
        for callback in ("link", "link_error"):
            if rng.random() < 0.15:
                task[callback] = self._plain()
        return task


def _canvas(kind, *parts):
    return {"kind": kind, "parts": list(parts)}


def tasks_of(node):
    if node["kind"] == "task":
        yield node
    attached = [node[name] for name in ("replacement", "link", "link_error") if name in node]
    for part in node.get("parts", attached):
        yield from tasks_of(part)
