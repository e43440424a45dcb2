"""Checks that with `strict_order`, no job of a group is leased until each earlier one is acked or skipped.

Each group is the ledger of an account. Its entries fail, are rejected or expire until they are dead. One client
redrives the dead letters, and another skips the failed entries of one account.
"""

import random
from typing import Final

from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import HistoryDb

_QUEUE: Final = "ledgers"
_DEAD: Final = "failed-entries"
_LEASE_SECONDS: Final = 1.0
_ACCOUNTS: Final = tuple(f"account-{number}" for number in range(12))
#: The history does not say which entry a skip has removed, so a skip excuses every entry that its account has by then.
#: The other accounts are therefore never skipped.
_SKIPPED_ACCOUNT: Final = _ACCOUNTS[0]
_FATES: Final = {"ack": 80, "nack": 12, "reject": 6, "expire": 2}

#: Query for the jobs that were leased too early. `done` is the earliest time at which a job can have stopped to hold up
#: its group. A redriven job has a new sequence number, so the order is that of the enqueues.
_OVERTAKING: Final = """
WITH job AS (
  SELECT e.key, e.grp, e.numbered,
    (SELECT min(ended) FROM leased JOIN op ON op.id = leased.op WHERE key = e.key AND leased.queue = ?1) AS started,
    min(
      coalesce((SELECT min(began) FROM leased JOIN settled USING (receipt) JOIN op ON op.id = settled.op
        WHERE key = e.key AND leased.queue = ?1 AND verb = 'ack' AND coalesce(status, 'done') = 'done'), 1e9),
      coalesce((SELECT min(began) FROM op WHERE kind = 'skip' AND queue = ?1 AND json_extract(given, '$.group') = e.grp
        AND (outcome = 'unknown' OR outcome = 'ok' AND ended >= sent.began)), 1e9)) AS done
  FROM enqueued e JOIN op sent ON sent.id = e.op WHERE e.queue = ?1 AND e.numbered IS NOT NULL AND e.grp IS NOT NULL)
SELECT key, grp, (SELECT key FROM job earlier WHERE grp = found.grp AND numbered < found.numbered AND done = last_done)
FROM (SELECT *, max(done) OVER (PARTITION BY grp ORDER BY numbered ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
  AS last_done FROM job) found
WHERE started < last_done"""
_RETURNED: Final = """SELECT count(DISTINCT key) FROM leased JOIN enqueued e USING (key, queue)
WHERE queue = ? AND leased.numbered > e.numbered"""


def _produce(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        messages = [{"key": next(names), "group": rng.choice(_ACCOUNTS)} for _ in range(rng.choice((1, 1, 5)))]
        yield Op("enqueue", _QUEUE, {"messages": messages})
        yield Sleep(rng.uniform(0, 0.1))


def _work(_client: str, rng: random.Random) -> Steps:
    while True:
        leased = yield Op("lease", _QUEUE, {"max": 3, "lease_seconds": _LEASE_SECONDS, "wait_seconds": 0.5})
        for message in leased.messages:
            [fate] = rng.choices(list(_FATES), list(_FATES.values()))
            if fate != "expire":
                reason = {"reason": "poison"} if fate == "reject" else {}
                yield Op(fate, _QUEUE, {"receipts": [message["receipt"]], **reason})
        yield Sleep(rng.uniform(0, 0.05))


def _redrive(_client: str, rng: random.Random) -> Steps:
    while True:
        yield Sleep(rng.uniform(0.3, 1.5))
        yield Op("redrive", _DEAD)


def _skip(_client: str, rng: random.Random) -> Steps:
    while True:
        yield Sleep(rng.uniform(0.3, 1.5))
        yield Op("skip", _QUEUE, {"group": _SKIPPED_ACCOUNT})


WORKLOAD: Final = Workload(
    summary="a group stops at a failed message, until it is redriven or skipped",
    queues={
        _QUEUE: {
            "strict_order": True,
            "max_leased_per_group": 1,
            "lease_seconds": _LEASE_SECONDS,
            "max_failures": 2,
            "backoff": {"initial_seconds": 0.1, "factor": 2, "max_seconds": 1},
            "dead_letter_queue": _DEAD,
        },
        _DEAD: {},
    },
    redriven_queues=(_DEAD,),
    clients={"p": (2, _produce), "w": (5, _work), "r": (1, _redrive), "s": (1, _skip)},
)


def check(db: HistoryDb) -> Verdict:
    queues = [queue for queue in db.run.queues if db.setting(queue, "strict_order")]
    findings = Findings(db)
    for queue in queues:
        for key, group, earlier in db.query(_OVERTAKING, queue):
            findings.add_messages(f"{key} of {group} was leased before {earlier} was done", queue, earlier, key)

    returned = sum(db.scalar(_RETURNED, queue) for queue in queues)
    summary = f"in order, with {returned:,} redriven messages" if queues else "no queue with strict_order"
    return findings.verdict("messages overtook an earlier one of their group", summary)
