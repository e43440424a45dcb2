"""Generates the scenario of a seed: a project's settings, its relays, its transactions, and the faults between them."""

import random
from itertools import count
from typing import Any, NamedTuple

TASK_QUEUES, MESSAGE_QUEUES = ("tasks-a", "tasks-b"), ("messages-a", "messages-b")
#: `programs.py` builds these values.
VALUES = ("text", "template", "nul", "nested", "float", "oversized")
TIMES = (None, "aware", "naive")
ENDINGS = ("commit", "rollback", "savepoint", "two commits", "other rolls back", "failing callback")
FAULTS = ("kill", "silence", "table lock", "row lock", "open transaction", "no effect", "foreign 400", "foreign")
FOREIGN_RESPONSES = (200, 403, 404, 413, 422, 502)


class Transaction(NamedTuple):
    #: Each has `key`, `queue`, `value` and `options`.
    rows: list[dict[str, Any]]
    ending: str


class Episode(NamedTuple):
    fault: str
    status: int
    transactions: list[Transaction]
    #: Whether the next fault waits until all rows are sent.
    drains: bool


class Plan(NamedTuple):
    settings: dict[str, Any]
    #: Each is `django`, `standalone` or `released`.
    relays: list[str]
    #: With a short dedup window, every repeated send shows as a duplicate.
    has_short_window: bool
    episodes: list[Episode]


def generate(seed: int, dialect: str, *, has_released_relay: bool = False) -> Plan:
    rng, keys = random.Random(f"{seed} {dialect}"), count()
    settings = {
        "USE_TZ": seed % 2 == 0,
        "TIME_ZONE": rng.choice(["UTC", "America/Chicago", "Asia/Kolkata"]),
        "result_seconds": rng.choice([None, 3600]),
        "has_hanging_database": rng.random() < 0.5,
    }
    kinds = ["django"] if dialect == "mysql" else ["django", "standalone"]
    relays = ["django"] if seed % 4 == 1 else rng.choices(kinds, k=rng.choice([1, 2]))
    queues = TASK_QUEUES if dialect == "mysql" else TASK_QUEUES + MESSAGE_QUEUES

    def row(queue: str, value: str) -> dict[str, Any]:
        options: dict[str, Any] = {"priority": rng.choice([0, 0, 5])}
        if queue in TASK_QUEUES:
            options["run_after"] = rng.choice(TIMES[:2] if settings["USE_TZ"] else TIMES)
        else:
            options |= rng.choice([{}, {"group": "ada"}, {"group": "bob"}, {"delay_seconds": 600}, {"unique": True}])
        return {"key": next(keys), "queue": queue, "value": value, "options": options}

    def transaction() -> Transaction:
        values = rng.choices(VALUES, [9, 3, 3, 3, 3, 0.2], k=rng.choice([1, 3, 8]))
        return Transaction([row(rng.choice(queues), value) for value in values], rng.choice(ENDINGS))

    def episode(fault: str) -> Episode:
        # The first transaction gives each fault rows to act on, and sometimes more than one request takes.
        sure = [row(queue, "text") for queue in queues for _ in range(rng.choice([2, 2, 2, 2, 2, 2, 110]))]
        status = 400 if fault == "foreign 400" else rng.choice(FOREIGN_RESPONSES)
        transactions = [Transaction(sure, "commit"), *(transaction() for _ in range(3))]
        return Episode(fault, status, transactions, drains=fault == "silence" or rng.random() < 0.6)

    has_short_window = rng.random() < 0.5
    impossible = {"sqlite": ("silence", "row lock", "open transaction")}.get(dialect, ())
    faults = [fault for fault in FAULTS if fault not in impossible]
    if has_short_window and len(relays) == 1:  # without a kill, such a relay may send nothing twice
        faults.remove("kill")
    rng.shuffle(faults)
    return Plan(settings, relays + ["released"] * has_released_relay, has_short_window, list(map(episode, faults)))
