"""Checks that, despite faults, a batch that is cancelled sends its error callback once and never its success callback,
and that no part is delivered after the cancellation has returned. `batches.py` checks that each batch ends once.
"""

import random
from functools import partial
from itertools import islice
from typing import Final

from raftq.chaos.checkers.batches import retry_until_ok
from raftq.chaos.checkers.total_queue import LEASE_SECONDS, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import CANCELLED_BATCHES, HistoryDb

_PARTS: Final = "parts"
_AFTER: Final = "after"


def _produce(client: str, rng: random.Random) -> Steps:
    """Create batches, and cancel most of them: while they are open, after closing them, or when they are done."""
    for batch in unique_keys(client):
        callbacks = {when: f"{when}-{batch}" for when in ("succeeded", "failed")}
        given = {"batch": batch, "key": f"after-{batch}", "when": "always", "callbacks": callbacks}
        yield from retry_until_ok(Op("create_batch", _AFTER, given), rng)
        # The cancellation of the largest batches takes several steps, so that a fault can interrupt it.
        count = 500 if rng.random() < 0.03 else rng.choice((1, 2, 5, 20))
        messages = [{"key": key, "batch": batch} for key in islice(unique_keys(batch), count)]
        yield Op("enqueue", _PARTS, {"messages": messages})
        fate = rng.random()
        if fate > 0.3:
            yield from retry_until_ok(Op("close_batch", _AFTER, {"batch": batch}), rng)
        if fate < 0.8:
            yield Sleep(rng.choice((0, 0.02, 0.3)))
            yield from retry_until_ok(Op("cancel_batch", _AFTER, {"batch": batch}), rng)
        yield Sleep(rng.uniform(0, 0.2))


WORKLOAD: Final = Workload(
    summary="batches that are cancelled while workers run their parts",
    queues={_PARTS: {"lease_seconds": LEASE_SECONDS}, _AFTER: {"lease_seconds": LEASE_SECONDS}},
    clients={"b": (8, _produce), "w": (4, partial(work, queue=_PARTS)), "a": (2, partial(work, queue=_AFTER))},
)

#: Query for each batch with callbacks: its queue and name, whether it was certainly or possibly cancelled, whether it
#: was certainly closed or cancelled, and the key and the number of arrivals of each of its two callbacks.
_OUTCOMES: Final = f"""
WITH created AS (
  SELECT DISTINCT queue, json_extract(given, '$.batch') AS batch,
    json_extract(given, '$.callbacks.succeeded') AS succeeded, json_extract(given, '$.callbacks.failed') AS failed
  FROM op WHERE kind = 'create_batch' AND outcome <> 'fail' AND succeeded IS NOT NULL),
ended AS (
  SELECT json_extract(given, '$.batch') AS batch, max(json_extract(got, '$.cancelled_by') IS NOT NULL) AS is_cancelled
  FROM op WHERE kind IN ('close_batch', 'cancel_batch') AND outcome = 'ok' GROUP BY batch)
SELECT queue, batch, is_cancelled, batch IN ({CANCELLED_BATCHES}), ended.batch IS NOT NULL,
  succeeded, (SELECT count(DISTINCT numbered) FROM leased WHERE key = succeeded AND home = created.queue),
  failed, (SELECT count(DISTINCT numbered) FROM leased WHERE key = failed AND home = created.queue)
FROM created LEFT JOIN ended USING (batch)"""
#: Query for the parts that a lease has delivered, although the lease began after their cancellation had returned.
_LATE_PARTS: Final = """
WITH cancelled AS (
  SELECT json_extract(given, '$.batch') AS batch, min(ended) AS returned FROM op
  WHERE kind = 'cancel_batch' AND outcome = 'ok' GROUP BY batch)
SELECT DISTINCT home, key, batch FROM enqueued JOIN cancelled USING (batch) JOIN leased USING (key)
JOIN op ON op.id = leased.op WHERE op.first > returned"""


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    cancelled = 0
    for queue, batch, is_cancelled, may_be_cancelled, has_ended, *callbacks in db.query(_OUTCOMES):
        success_key, successes, failure_key, failures = callbacks
        if is_cancelled and successes:
            findings.add_messages(f"{success_key} came, although {batch} was cancelled", queue, success_key)
        elif failures and not may_be_cancelled:
            findings.add_messages(f"{failure_key} came, although {batch} was not cancelled", queue, failure_key)
        elif not int(has_ended and db.drained) <= successes + failures <= 1:
            findings.add_messages(f"{batch} sent {successes + failures} callbacks, not one", queue, failure_key)
        cancelled += bool(is_cancelled)
    for queue, key, batch in db.query(_LATE_PARTS):
        findings.add_messages(f"{key} was delivered after {batch} had been cancelled", queue, key)
    summary = f"{cancelled:,} batches were cancelled, and none of them succeeded" if cancelled else "no cancellations"
    return findings.verdict("cancelled batches go on, or send wrong callbacks", summary, {"cancelled": cancelled})
