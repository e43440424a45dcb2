"""The features of raftq, as rows of tables. A scenario takes one row of each table.

To test a new feature, add a row. The first row of each table is the plainest.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any

from tests.pairs.events import EVENT, FAILURE, MEANWHILE
from tests.pairs.job_state import STATE
from tests.pairs.program import (
    ACCESS,
    BODY,
    CAPACITY,
    CHECKPOINT,
    CODEC,
    DECLARED,
    HANDLER,
    KINDS,
    LIFESPAN,
    LOG,
    NEVER_SECONDS,
    SECRET,
)
from tests.pairs.sending import SEND

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


def _follow_up(scenario: Scenario, number: int) -> dict[str, Any]:
    if scenario.rows["handler"] in ("SQS consumer", "plain take"):  # their acks have no results
        return {"then": scenario.after.message(SECRET)}
    return {"then": scenario.after.with_result()}


#: The options of message n. Messages 4, 5 and 6 repeat the keys of 0, 1 and 2.
OPTION: dict[str, Callable[[Scenario, int], dict[str, Any]]] = {
    "none": lambda _, n: {},
    "attributes": lambda _, n: {"attributes": {f"a{index}": str(n) * 600 for index in range(10)}},
    "priority": lambda _, n: {"priority": 1 + n % 2},
    "delay": lambda _, n: {"delay_seconds": NEVER_SECONDS},
    "eta": lambda _, n: {"eta": datetime.now(UTC) + timedelta(seconds=NEVER_SECONDS)},
    "signal": lambda _, n: {"delay_seconds": NEVER_SECONDS, "wait_for": f"s{n % 2}"},
    "expiry": lambda _, n: {"expires_seconds": NEVER_SECONDS},
    "dedup id": lambda _, n: {"dedup_id": f"k{n % 4}"},
    "unique job": lambda _, n: {"dedup_id": f"k{n % 4}", "dedup_until": "done"},
    "replace key": lambda _, n: {"replace_key": f"k{n % 4}"},
    "follow-up": _follow_up,
    "error callback": lambda scenario, n: {"then": scenario.after.message(SECRET, when="failed")},
    "batch part": lambda scenario, n: {"batch": scenario.batch},
    "JSON text": lambda _, n: {"encoding": "json"},
}
GROUP: dict[str, Callable[[int], dict[str, Any]]] = {
    "none": lambda n: {},
    "two": lambda n: {"group": ["ada", "b/o+b"][n % 2]},
}
#: The settings of the queue. For its `dead_letter_queue`, see `dead_letter_setting` in program.py.
QUEUE: dict[str, dict[str, Any]] = {
    "plain": {},
    "fair": {"fair": True},
    "ordered": {"max_leased_per_group": 1, "group_rate_limit": 500},
    "strict": {"strict_order": True},
    "partitioned": {"partitions": 3},
    "ordered partitions": {"partitions": 2, "max_leased_per_group": 1},
    "no dedup window": {"dedup_window_seconds": 0},
    "limited": {"max_leased": 2, "rate_limit": 500, "rate_seconds": 2, "max_messages": 7, "max_bytes": 8 << 20},
    "results": {"result_seconds": 60},
    "timed": {
        "delay_seconds": 0.02,
        "retention_seconds": 2 * NEVER_SECONDS,
        "lease_seconds": NEVER_SECONDS,
        "max_failures": 50,
        "backoff": {"initial_seconds": 0.01, "max_seconds": 0.02},
    },
    "paused": {"paused": True},
    "SQS FIFO": {},
}

TABLES: dict[str, dict[str, Any]] = {
    "send": SEND,
    "body": BODY,
    "option": OPTION,
    "group": GROUP,
    "codec": CODEC,
    "queue": QUEUE,
    "access": ACCESS,
    "failure": FAILURE,
    "event": EVENT,
    "meanwhile": MEANWHILE,
    "handler": HANDLER,
    "kinds": KINDS,
    "lifespan": LIFESPAN,
    "checkpoint": CHECKPOINT,
    "log": LOG,
    "declared": DECLARED,
    "capacity": CAPACITY,
    "state": STATE,
}
PLAIN = {table: next(iter(rows)) for table, rows in TABLES.items()}
