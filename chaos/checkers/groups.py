"""Checks that with `max_leased_per_group` 1, the messages of a group are acked in enqueue order,
whatever workers do.
"""

import random
from itertools import chain
from typing import Any, Final

from raftq.chaos.checkers.leases import overlap_query
from raftq.chaos.checkers.total_queue import LEASE_SECONDS, settle
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import ONE_PER_GROUP_QUEUES, HistoryDb

_QUEUE: Final = "ordered"
#: Number of message groups per producer. Only one producer enqueues into a group, so the group's messages are enqueued
#: in the order in which that producer numbered them.
_GROUPS: Final = 3

_CHECKED_LEASES: Final = f"grp IS NOT NULL AND NOT dead AND home IN ({ONE_PER_GROUP_QUEUES})"
#: Query for messages acked out of order. Delayed messages and dead letters legitimately change the order, so they are
#: excluded.
_OUT_OF_ORDER: Final = f"""
SELECT home, key, 'acked after a later one of its group' FROM (
  SELECT home, key, numbered, max(numbered) OVER (PARTITION BY queue_number, priority, grp ORDER BY fence
    ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS highest FROM leased JOIN settled USING (receipt)
  WHERE verb = 'ack' AND status = 'done' AND {_CHECKED_LEASES}
  AND NOT EXISTS (SELECT 1 FROM enqueued e WHERE e.key = leased.key AND e.queue = home AND delay > 0))
WHERE highest > numbered"""


def _produce(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        group = f"{client}-{rng.randrange(_GROUPS)}"
        messages = [{"key": next(names), "group": group} for _ in range(rng.choice((1, 1, 5)))]
        yield Op("enqueue", _QUEUE, {"messages": messages})
        yield Sleep(rng.uniform(0, 0.05))


def _work(_client: str, rng: random.Random) -> Steps:
    ack: dict[str, Any] = {}
    while True:
        given = {"max": rng.choice((1, 5)), "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5}
        leased = yield Op("lease", _QUEUE, given | ack)
        ack = yield from settle(leased, rng, _QUEUE)
        if not leased.messages:
            yield Sleep(rng.uniform(0, 0.05))


WORKLOAD: Final = Workload(
    summary="messages of a group come one at a time, in their order",
    queues={_QUEUE: {"lease_seconds": LEASE_SECONDS, "max_leased_per_group": 1}},
    clients={"p": (4, _produce), "w": (6, _work)},
)


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    # With `strict_order`, a redriven message has a new number but its old place. `ledgers.py` checks that order.
    out_of_order = (row for row in db.query(_OUT_OF_ORDER) if not db.setting(row[0], "strict_order"))
    for home, key, text in chain(out_of_order, db.query(overlap_query("queue_number, grp", _CHECKED_LEASES))):
        findings.add_messages(f"{key} of {home}: {text}", home, key)
    groups = db.scalar(f"SELECT count(DISTINCT queue_number || '/' || grp) FROM leased WHERE {_CHECKED_LEASES}")
    summary = f"{groups:,} groups in order" if groups else "no queue with a limit of 1 per group"
    return findings.verdict("messages out of the order of their group", summary)
