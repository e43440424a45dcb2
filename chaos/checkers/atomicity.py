"""Checks that an enqueue, a publish to several queues, and a transaction each take effect completely or not at all.

`total_queue.py` checks the messages of successful requests. This checker covers requests with an unknown outcome: once
the queues are empty, either all of their messages were delivered and all of their receipts settled, or none.
"""

import random
from functools import partial
from typing import Final

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, produce, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import CANCELLED_BATCHES, HistoryDb

_ORDERS = "orders"
_INVOICES = "invoices"
_TOPIC: Final = "orders"
_COLORS: Final = ("red", "green", "blue")
#: Subscribed queue -> filter.
_FILTERS: Final = {"every": {}, "red": {"color": ["red"]}, "many": {"n": [{"numeric": [">=", 5]}]}}


def _invoice(_client: str, rng: random.Random) -> Steps:
    """Ack orders and enqueue their invoices in one transaction, so each acked order has exactly one invoice."""
    while True:
        leased = yield Op("lease", _ORDERS, {"max": 5, "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5})
        if not leased.messages:
            yield Sleep(rng.uniform(0, 0.05))
            continue
        if rng.random() < 0.05:
            yield Sleep(LEASE_SECONDS * 1.5)
        invoices = [{"key": f"invoice-{message['key']}"} for message in leased.messages]
        operations = [
            {"ack": {"queue": _ORDERS, "receipts": [message["receipt"] for message in leased.messages]}},
            {"enqueue": {"queue": _INVOICES, "messages": invoices}},
        ]
        yield Op("transact", _ORDERS, {"operations": operations})


TRANSACTIONS: Final = Workload(
    summary="an order is acked and its invoice enqueued, both or neither",
    queues={_ORDERS: {"lease_seconds": LEASE_SECONDS}, _INVOICES: {}},
    clients={"p": (4, partial(produce, queue=_ORDERS)), "w": (6, _invoice)},
)


def _publish(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        messages = [
            {"key": next(names), "attributes": {"color": rng.choice(_COLORS), "n": rng.randrange(10)}}
            for _ in range(rng.choice((1, 1, 5)))
        ]
        yield Op("publish", _TOPIC, {"messages": messages})
        yield Sleep(rng.uniform(0, 0.05))


TOPICS: Final = Workload(
    summary="a topic fans out to three queues, by filters, atomically",
    queues={queue: {"lease_seconds": LEASE_SECONDS} for queue in _FILTERS},
    clients={
        "p": (4, _publish),
        **{f"w-{queue}-": (2, partial(work, queue=queue)) for queue in _FILTERS},
    },
    first=(
        Op("define_topic", _TOPIC),
        *(
            Op("subscribe", queue, {"topic": _TOPIC, "filter": message_filter})
            for queue, message_filter in _FILTERS.items()
        ),
    ),
)

#: Query with one row for each message and each ack of an operation with an unknown outcome: (operation id, whether that
#: message or ack took effect). A message took effect if it was delivered, and an ack if its message was not delivered
#: again. The parts of a cancelled batch are left out, because they may have been removed.
_PARTS: Final = f"""
SELECT e.op AS op, EXISTS (SELECT 1 FROM leased WHERE key = e.key AND home = e.queue) AS happened
FROM enqueued e JOIN op ON op.id = e.op WHERE outcome = 'unknown' AND dedup_id IS NULL
AND coalesce(batch, '') NOT IN ({CANCELLED_BATCHES})
AND NOT EXISTS (SELECT 1 FROM enqueued other WHERE other.key = e.key AND other.queue = e.queue AND other.op <> e.op)
UNION ALL
SELECT settled.op, NOT EXISTS (SELECT 1 FROM leased later WHERE later.queue_number = leased.queue_number
  AND later.numbered = leased.numbered AND later.fence > leased.fence)
FROM settled JOIN op ON op.id = settled.op JOIN leased USING (receipt)
WHERE op.kind = 'transact' AND outcome = 'unknown' AND verb = 'ack'
AND NOT EXISTS (SELECT 1 FROM settled other WHERE other.receipt = settled.receipt AND other.op <> settled.op)"""
_PARTIALLY_APPLIED: Final = f"""SELECT op, sum(happened), count(*) FROM ({_PARTS}) GROUP BY op
HAVING sum(happened) NOT IN (0, count(*))"""


def check(db: HistoryDb) -> Verdict:
    if not db.drained:
        return Verdict("undecided", "the queues were not emptied at the end")
    findings = Findings(db)
    for op, happened, parts in db.query(_PARTIALLY_APPLIED):
        findings.add(f"{happened} of {parts} parts happened", op)
    unknown = db.scalar(f"SELECT count(*) FROM (SELECT op FROM ({_PARTS}) GROUP BY op HAVING count(*) > 1)")
    return findings.verdict("requests took effect in part", f"each whole or not at all: {unknown:,} without an answer")
