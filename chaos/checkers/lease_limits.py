"""Checks that a queue with `max_leased` never has more leased messages than that."""

import itertools
import random
from collections.abc import Iterator
from typing import Any, Final

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, settle
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import LEASE_CLOCK_MARGIN, HistoryDb

_QUEUE: Final = "limited"

#: Query with one row per delivery of a queue, in Raft log order. The columns are the lease's fencing token, the id of
#: the lease operation, the earliest and the latest time at which the lease can have been granted, and the time until
#: which the message was certainly still leased (the lease had not expired, and no ack, nack or release was sent yet).
_DELIVERIES: Final = f"""
WITH granted AS (
  SELECT fence, receipt, seconds, min(op.id) AS op, min(op.first) AS began, min(op.ended) AS ended
  FROM leased JOIN op ON op.id = leased.op WHERE leased.queue = ? GROUP BY receipt)
SELECT fence, op, began, ended, min(began + seconds {LEASE_CLOCK_MARGIN}, coalesce((
  SELECT min(op.first + coalesce(settled.seconds, 0)) FROM settled JOIN op ON op.id = settled.op
  WHERE settled.receipt = granted.receipt), 9e999))
FROM granted ORDER BY fence"""


def _produce(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        yield Op("enqueue", _QUEUE, {"messages": [{"key": next(names)} for _ in range(rng.choice((1, 1, 4)))]})
        yield Sleep(rng.uniform(0, 0.1))


def _work(_client: str, rng: random.Random) -> Steps:
    ack: dict[str, Any] = {}
    while True:
        given = {"max": rng.choice((1, 2, 5)), "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5}
        leased = yield Op("lease", _QUEUE, given | ack)
        # Hold the messages for a while, so that the history shows which leases overlap.
        yield Sleep(rng.uniform(0, 0.1))
        ack = yield from settle(leased, rng, _QUEUE)


WORKLOAD: Final = Workload(
    summary="workers ask for more messages than the queue's max_leased allows",
    queues={_QUEUE: {"lease_seconds": LEASE_SECONDS, "max_leased": 10}},
    clients={"p": (2, _produce), "w": (10, _work)},
)


def _leased_counts(db: HistoryDb, queue: str) -> Iterator[tuple[int, int]]:
    """For each lease, yield (id of the lease operation, number of the queue's messages that were certainly leased right
    after this lease was granted).
    """
    #: Until when each message of the earlier leases was certainly leased.
    earlier: list[float] = []
    for _, group in itertools.groupby(db.query(_DELIVERIES, queue), key=lambda row: row[0]):
        rows = list(group)
        _, op, began, ended, _ = rows[0]
        earlier = [until for until in earlier if until > began]
        yield op, len(rows) + sum(until > ended for until in earlier)
        earlier += [row[-1] for row in rows]


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    summaries = []
    for queue in db.run.queues:
        if (limit := db.setting(queue, "max_leased")) is None:
            continue
        highest = 0
        for op, count in _leased_counts(db, queue):
            highest = max(highest, count)
            if count > limit:
                findings.add(f"{count} messages of {queue} were leased at once, and max_leased is {limit}", op)
        summaries.append(f"up to {highest} of {limit} messages of {queue} leased at once")
    return findings.verdict("leases above max_leased", ", ".join(summaries) or "no queue with max_leased")
