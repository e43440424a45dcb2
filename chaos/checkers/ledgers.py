"""Checks that with `strict_order`, no job of a group is leased until each earlier one is acked or skipped.

Each group is the ledger of an account. Its entries fail, are rejected or expire until they are dead. One client
redrives the dead letters, and another skips the failed entries of one account.

A second queue gets its order only from the code of real workers: see `chaos/ledger_deployment.py`.
"""

import itertools
import math
import random
from collections import defaultdict
from typing import Final

from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import HistoryDb

NAME: Final = "ledgers"
DEPLOYED: Final = "deployed-ledgers"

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
#: One producer sends the entries of `DEPLOYED`. An entry with an unknown outcome has no certain place, and is left out.
_SUBMITTED: Final = """SELECT entry.value FROM op, json_each(given, '$.keys') entry
WHERE kind = 'submit' AND outcome = 'ok' ORDER BY op.id, entry.key"""
_RUNS: Final = """SELECT json_extract(given, '$.key'), min(id), min(began), min(CASE kind WHEN 'job' THEN ended END)
FROM op WHERE kind IN ('job', 'failed-job') GROUP BY 1"""
_LEFT: Final = "SELECT min(json_extract(got, '$.messages')) FROM op WHERE kind = 'inspect'"
_CONTINUED: Final = "SELECT count(*) FROM op WHERE kind = 'continued-adoption'"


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
    summary="a group stops at a failed message, until it is redriven or skipped; workers declare an order",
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
    unprepared_queues=(DEPLOYED,),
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


def check_deployment(db: HistoryDb) -> Verdict:
    """Check that each entry of `DEPLOYED` has run, and that none began before the previous one of its account ended."""
    accounts = defaultdict[str, list[str]](list)
    for (key,) in db.query(_SUBMITTED):
        accounts[key.partition("/")[0]].append(key)
    if not accounts:
        return Verdict("valid", "no deployment")

    runs = {key: (op, began) for key, op, began, _ in db.query(_RUNS)}
    done = {key: ended for key, _, _, ended in db.query(_RUNS) if ended is not None}
    is_empty = db.scalar(_LEFT) == 0

    findings = Findings(db)
    for keys in accounts.values():
        for earlier, key in itertools.pairwise(keys):
            if key in runs and runs[key][1] < done.get(earlier, math.inf):
                findings.add(f"{key} began before {earlier} was done", runs[key][0])
        for key in keys:
            if is_empty and key not in done:
                findings.add(f"lost: {key}")

    if not is_empty and not findings.count:
        return Verdict("undecided", "the workers did not empty their queue")

    summary = f"{len(done):,} entries in order; {'a' if db.scalar(_CONTINUED) else 'no'} new leader was seen adopting"
    return findings.verdict("entries were lost or out of order", summary)
