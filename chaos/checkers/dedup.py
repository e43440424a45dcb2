"""Checks that enqueues with a dedup id or a request id are idempotent, however often they are sent.

In the workload, clients retry each request until it succeeds, and sometimes repeat it after that.
"""

import random
from collections.abc import Generator
from typing import Any, Final

from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, OpResult, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import HistoryDb

_QUEUE: Final = "once"
_LEASE_SECONDS: Final = 5.0
_WINDOW_SECONDS: Final = 300.0

#: Query template that counts, for each dedup id or request id, the distinct messages whose ids an enqueue returned or
#: that were acked. `{id}` is the column of that id, and `{more}` adds columns to the GROUP BY.
_IDS: Final = """
SELECT e.queue, e.key, {id} AS id, count(DISTINCT coalesce(leased.numbered, e.numbered)) AS messages,
  max(op.first) - min(op.first) AS apart
FROM enqueued e JOIN op ON op.id = e.op
LEFT JOIN leased ON leased.key = e.key AND leased.home = e.queue AND NOT dead
  AND EXISTS (SELECT 1 FROM settled WHERE settled.receipt = leased.receipt AND verb = 'ack' AND status = 'done')
WHERE {id} IS NOT NULL GROUP BY e.queue, {id}{more}"""
_REPORTED_IDS: Final = """
SELECT enqueued.queue, key, dedup_id AS id, count(DISTINCT numbered) AS messages, max(first) - min(first) AS apart
FROM enqueued JOIN op ON op.id = enqueued.op WHERE dedup_id IS NOT NULL GROUP BY enqueued.queue, dedup_id"""


def _produce(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        batch = [next(names) for _ in range(rng.choice((1, 1, 5)))]
        given: dict[str, Any] = {"messages": [{"key": key, "dedup_id": key} for key in batch]}
        if rng.random() < 0.5:
            given["request_id"] = f"r-{batch[0]}"
            if rng.random() < 0.5:
                given["messages"] = [{"key": key} for key in batch]
        yield from _retry_until_ok(Op("enqueue", _QUEUE, given), rng)
        yield Sleep(rng.uniform(0, 0.05))


def _work(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    ack: dict[str, Any] = {}
    while True:
        given = {"max": 10, "lease_seconds": _LEASE_SECONDS, "wait_seconds": 0.5, "request_id": f"l-{next(names)}"}
        leased = yield from _retry_until_ok(Op("lease", _QUEUE, given | ack), rng, again=0.0)
        receipts = [message["receipt"] for message in leased.messages]
        ack = {}
        if not receipts:
            yield Sleep(rng.uniform(0, 0.05))
        elif rng.random() < 0.5:
            ack = {"ack": receipts}
        else:
            yield from _retry_until_ok(Op("ack", _QUEUE, {"receipts": receipts}), rng)


def _retry_until_ok(op: Op, rng: random.Random, again: float = 0.1) -> Generator[Op | Sleep, OpResult, OpResult]:
    """Retry `op` until it succeeds, and return its result. With probability `again`, send it once more afterwards."""
    while (response := (yield op)).outcome != "ok":
        yield Sleep(rng.uniform(0.02, 0.2))
    if rng.random() < again:
        yield op
    return response


WORKLOAD: Final = Workload(
    summary="clients repeat everything, also what may have happened: once all the same",
    queues={_QUEUE: {"lease_seconds": _LEASE_SECONDS, "dedup_window_seconds": 600}},
    clients={"p": (4, _produce), "w": (4, _work)},
)


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    for query in (_IDS.format(id="dedup_id", more=""), _REPORTED_IDS, _IDS.format(id="request", more=", e.key")):
        for queue, key, name, messages, apart in db.query(f"SELECT * FROM ({query}) WHERE messages > 1"):
            if apart < db.setting(queue, "dedup_window_seconds", _WINDOW_SECONDS):
                findings.add_messages(f"{name} of {queue} was enqueued {messages} times", queue, key)
    ids = db.scalar("SELECT count(DISTINCT dedup_id) FROM enqueued")
    again = db.scalar("SELECT count(*) FROM enqueued WHERE duplicate")
    return findings.verdict("ids were enqueued more than once", f"{ids:,} ids, {again:,} duplicates told")
