"""Checks that each message whose enqueue succeeded is acked once, and that no other message appears (Jepsen's "total
queue").

Defines four workloads: small messages, messages of 1 MB, and messages that become dead letters, with and without the
setting `dead_letter_queue`. Workers ack, nack, release and extend messages, are slow, or crash. Some acks share a
request with the next lease.
"""

import random
from collections.abc import Generator
from functools import partial
from typing import Any, Final

from raftq.chaos.checkers.verdict import Finding, Findings, Verdict
from raftq.chaos.checkers.workload import Op, OpResult, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import CANCELLED_BATCHES, HistoryDb

QUEUE: Final = "jobs"
LEASE_SECONDS: Final = 2.0
_LARGE: Final = "large"
DEAD: Final = "dead"
_IMPLICIT_DEAD: Final = f"{QUEUE}.dead"
_FAILING_LEASE_SECONDS: Final = 1.0


def produce(client: str, rng: random.Random, queue: str = QUEUE) -> Steps:
    names = unique_keys(client)
    while True:
        messages: list[dict[str, Any]] = [{"key": next(names)} for _ in range(rng.choice((1, 1, 1, 5, 20)))]
        for message in messages[1::4]:
            message["bytes"] = 2_000  # so that blocks mix plain and compressed bodies
        if rng.random() < 0.1:
            messages[0]["priority"] = rng.randrange(10)
        if rng.random() < 0.05:
            messages[0]["delay_seconds"] = round(rng.uniform(0.1, 2.0), 2)
        yield Op("enqueue", queue, {"messages": messages}, dies_seconds=_random_crash_seconds(rng))
        yield Sleep(rng.uniform(0, 0.05))


def work(_client: str, rng: random.Random, queue: str = QUEUE) -> Steps:
    ack: dict[str, Any] = {}
    while True:
        given = {"max": rng.choice((1, 5, 20)), "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5}
        leased = yield Op("lease", queue, given | ack, dies_seconds=_random_crash_seconds(rng))
        ack = yield from settle(leased, rng, queue)
        if not leased.messages:
            yield Sleep(rng.uniform(0, 0.05))


def settle(leased: OpResult, rng: random.Random, queue: str) -> Generator[Op | Sleep, OpResult, dict[str, Any]]:
    """Do what a worker might do with leased messages, at random: ack, nack, release, extend, be late, or crash.

    Return further fields for the worker's next lease: `ack` if that request is to ack the messages.
    """
    receipts = [message["receipt"] for message in leased.messages]
    fate = rng.random()
    if not receipts or fate < 0.03:  # the worker crashes without settling
        return {}
    if fate < 0.06:  # the worker is too slow, so its lease expires
        yield Sleep(LEASE_SECONDS * 1.5)
    elif fate < 0.12:
        yield Op("extend", queue, {"receipts": receipts, "lease_seconds": LEASE_SECONDS})
    if 0.12 <= fate < 0.2:
        yield Op("nack", queue, {"receipts": receipts, "delay_seconds": round(rng.uniform(0, 0.5), 2)})
    elif 0.2 <= fate < 0.26:
        yield Op("release", queue, {"receipts": receipts})
    elif rng.random() < 0.5:
        yield Op("ack", queue, {"receipts": receipts}, dies_seconds=_random_crash_seconds(rng))
    else:  # with a request id, the client library retries after a lost response
        return {"ack": receipts} | ({"request_id": f"after-{receipts[0]}"} if rng.random() < 0.5 else {})
    return {}


def _random_crash_seconds(rng: random.Random) -> float | None:
    return rng.uniform(0, 0.02) if rng.random() < 0.005 else None


UNIQUE: Final = Workload(
    summary="unique messages; workers ack, nack, release, extend, are slow, or die",
    queues={QUEUE: {"lease_seconds": LEASE_SECONDS}},
    clients={"p": (4, produce), "w": (6, work)},
)


def _produce_large(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        messages = [{"key": next(names), "bytes": 1_000_000, "is_random": True} for _ in range(rng.choice((1, 2, 6)))]
        yield Op("enqueue", _LARGE, {"messages": messages})
        yield Sleep(rng.uniform(0, 0.5))


def _work_large(_client: str, rng: random.Random) -> Steps:
    ack: dict[str, Any] = {}
    while True:
        leased = yield Op("lease", _LARGE, {"max": 8, "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5} | ack)
        ack = yield from settle(leased, rng, _LARGE)
        yield Sleep(rng.uniform(0, 0.5))


LARGE: Final = Workload(
    summary="messages of 1 MB; many workers lease several at once",
    queues={_LARGE: {"lease_seconds": LEASE_SECONDS}},
    clients={"p": (3, _produce_large), "w": (12, _work_large)},
)


def _fail(_client: str, rng: random.Random) -> Steps:
    while True:
        given = {"max": 10, "lease_seconds": _FAILING_LEASE_SECONDS, "wait_seconds": 0.5}
        leased = yield Op("lease", QUEUE, given)
        fates: dict[str, list[str]] = {}
        for message in leased.messages:
            fate = rng.choice(("ack", "ack", "ack", "nack", "nack", "reject", "expire"))
            fates.setdefault(fate, []).append(message["receipt"])
        for fate, receipts in fates.items():
            if fate != "expire":
                yield Op(fate, QUEUE, {"receipts": receipts} | ({"reason": "poison"} if fate == "reject" else {}))
        yield Sleep(rng.uniform(0, 0.05))


def _redrive(_client: str, rng: random.Random, queue: str = DEAD) -> Steps:
    while True:
        yield Sleep(rng.uniform(1, 3))
        yield Op("redrive", queue, {"messages_per_second": 500})


_FAILING_SETTINGS: Final = {
    "lease_seconds": _FAILING_LEASE_SECONDS,
    "max_failures": 2,
    "backoff": {"initial_seconds": 0.1, "factor": 2, "max_seconds": 1},
}
DEAD_LETTERS: Final = Workload(
    summary="messages fail, are rejected or expire until they are dead, and are redriven",
    queues={QUEUE: {**_FAILING_SETTINGS, "dead_letter_queue": DEAD}, DEAD: {}},
    clients={"p": (3, produce), "w": (5, _fail), "r": (1, _redrive)},
)
REJECTS: Final = Workload(
    summary="messages fail or are rejected in a queue without dead_letter_queue, and are redriven",
    queues={QUEUE: _FAILING_SETTINGS},
    implicit_queues=(_IMPLICIT_DEAD,),
    clients={"p": (3, produce), "w": (5, _fail), "r": (1, partial(_redrive, queue=_IMPLICIT_DEAD))},
)

#: Kind of violation -> query for the queue and the key of each such message.
_VIOLATIONS: Final = {
    # The enqueue succeeded, but no worker can have acked the message. Workloads remove messages only by acking them or
    # by cancelling their batch, so any other message that is gone without an ack was lost.
    "lost": f"""
SELECT e.queue, e.key FROM enqueued e JOIN op ON op.id = e.op
WHERE op.outcome = 'ok' AND coalesce(e.batch, '') NOT IN ({CANCELLED_BATCHES})
AND NOT EXISTS (SELECT 1 FROM leased JOIN settled USING (receipt)
  WHERE key = e.key AND home = e.queue AND verb = 'ack' AND (status IS NULL OR status = 'done'))
AND NOT (coalesce(duplicate, 0) AND EXISTS (
  SELECT 1 FROM leased WHERE queue_number = e.queue_number AND numbered = e.numbered))""",
    # The message was delivered, although no enqueue of it can have succeeded.
    "unexpected": """
SELECT home, key FROM leased WHERE NOT EXISTS (SELECT 1 FROM enqueued e WHERE e.key = leased.key AND queue = home)
AND NOT EXISTS (SELECT 1 FROM scheduled WHERE scheduled.key = leased.key AND queue = home) GROUP BY home, key""",
    # The message was acked more often than it was enqueued. `dedup.py` checks messages with a dedup id.
    "doubled": """
SELECT home, key FROM (
  SELECT home, key, count(DISTINCT queue_number || '-' || numbered) AS acked FROM leased JOIN settled USING (receipt)
  WHERE verb = 'ack' AND status = 'done' GROUP BY key, home HAVING acked > 1) found
WHERE acked > (SELECT count(DISTINCT coalesce(request, op.id)) FROM enqueued e JOIN op ON op.id = e.op
  WHERE e.key = found.key AND e.queue = found.home)
AND NOT EXISTS (SELECT 1 FROM scheduled WHERE scheduled.key = found.key AND queue = home)
AND NOT EXISTS (SELECT 1 FROM enqueued e WHERE e.key = found.key AND queue = home AND dedup_id IS NOT NULL)""",
}
#: Query that counts messages that were delivered although their enqueue had an unknown outcome. This is not a
#: violation.
_RECOVERED: Final = """
SELECT count(*) FROM enqueued e JOIN op ON op.id = e.op WHERE op.outcome = 'unknown'
AND EXISTS (SELECT 1 FROM leased WHERE key = e.key AND home = e.queue)"""
_ACKNOWLEDGED: Final = "SELECT count(*) FROM enqueued JOIN op ON op.id = enqueued.op WHERE outcome = 'ok'"


def check(db: HistoryDb) -> Verdict:
    counts = {"acknowledged": float(db.scalar(_ACKNOWLEDGED))}
    findings: list[Finding] = []
    for kind, query in _VIOLATIONS.items():
        found = Findings(db)
        for home, key in db.query(query):
            found.add_messages(f"{kind}: {key} of {home}", home, key)
        counts[kind] = found.count
        findings += found.shown
    counts["recovered"] = db.scalar(_RECOVERED)
    text = ", ".join(f"{count:,.0f} {kind}" for kind, count in counts.items())
    if counts["unexpected"] or counts["doubled"] or (counts["lost"] and db.drained):
        return Verdict("violated", text, counts, findings)
    if counts["lost"]:
        left = counts.pop("lost")
        return Verdict("undecided", f"{left:,.0f} were not acked, and the queues were not emptied at the end", counts)
    return Verdict("valid", text, counts)
