"""Checks that each job of a chain (a "step") sends either its next step (after success) or its failure messages,
exactly once.

In the workload, steps are acked, rejected, or fail until they are dead letters. Some dead letters are redriven. The
others are acked in the dead-letter queue, which does not count as success.
"""

import random
from functools import partial
from itertools import groupby
from typing import Any, Final

from raftq.chaos.checkers import total_queue
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import HistoryDb

_AFTER: Final = "after"
#: The sets of follow-up messages that a job may be enqueued with; each job gets one tuple at random. Each item of a
#: tuple is one follow-up message, given by its `when` option: the outcome of the job that sends it. "succeeded" and
#: None (the default) both mean success, "failed" means failure, and "always" means either outcome. The first tuple has
#: no "failed" message, so such a job can still continue its chain if it is redriven from the dead-letter queue.
_CHAINS: Final = (("succeeded",), (None, "failed"), (None, "failed", "always"))


def _produce(client: str, rng: random.Random) -> Steps:
    names = unique_keys(client)
    while True:
        steps = [_step(next(names), rng) for _ in range(rng.choice((1, 1, 5, 20)))]
        yield Op("enqueue", total_queue.QUEUE, {"messages": steps})
        yield Sleep(rng.uniform(0, 0.2))


def _step(key: str, rng: random.Random) -> dict[str, Any]:
    then = [{"queue": _AFTER, "key": f"{key}-{when or 'next'}", "when": when} for when in rng.choice(_CHAINS)]
    return {"key": key, "then": then}


def _ack_dead_letters(_client: str, rng: random.Random) -> Steps:
    while True:
        leased = yield Op("lease", total_queue.DEAD, {"max": 5, "lease_seconds": total_queue.LEASE_SECONDS})
        if leased.messages:
            yield Op("ack", total_queue.DEAD, {"receipts": [message["receipt"] for message in leased.messages]})
        yield Sleep(rng.uniform(0, 0.5))


WORKLOAD: Final = Workload(
    summary="steps of chains succeed or fail, and their dead letters are redriven or acked",
    queues={**total_queue.DEAD_LETTERS.queues, _AFTER: {"lease_seconds": total_queue.LEASE_SECONDS}},
    clients={
        **total_queue.DEAD_LETTERS.clients,
        "p": (3, _produce),
        "d": (1, _ack_dead_letters),
        "a": (4, partial(total_queue.work, queue=_AFTER)),
    },
)

#: Query with one row per follow-up message of each chained job (step) that may have been enqueued: the job's queue and
#: key, what is known of its outcome, the follow-up's `when` option, and how often the follow-up arrived.
_CHAINED: Final = """
WITH steps AS (
  SELECT e.queue, e.key, max(op.outcome = 'ok' OR leased.key IS NOT NULL) AS existed,
    max(coalesce(dead OR leased.numbered <> e.numbered, 0)) AS was_dead,
    max(coalesce(NOT dead AND settled.op IS NOT NULL AND coalesce(status, 'done') = 'done', 0)) AS may_be_acked,
    max(coalesce(NOT dead AND status = 'done', 0)) AS is_acked,
    max(coalesce(NOT dead AND status = 'done' AND leased.numbered = e.numbered, 0)) AS is_acked_first
  FROM enqueued e JOIN op ON op.id = e.op
  LEFT JOIN leased ON leased.key = e.key AND home = e.queue
  LEFT JOIN settled ON settled.receipt = leased.receipt AND verb = 'ack'
  WHERE e.key IN (SELECT step FROM follower) GROUP BY e.queue, e.key)
SELECT steps.*, sent_when,
  (SELECT count(DISTINCT numbered) FROM leased WHERE leased.key = follower.key AND home = follower.queue)
FROM steps JOIN follower ON follower.step = steps.key ORDER BY steps.queue, steps.key"""


def _violation(arrived: dict[str, int], known: tuple[Any, ...], *, is_drained: bool) -> str | None:
    """Return how one job of a chain sent the wrong follow-up messages for its outcome, or None if it sent the right
    ones.

    `arrived` maps each follow-up's trigger ("succeeded", "failed" or "always") to how often that message arrived.
    `known` has five flags about the job: it was certainly enqueued, it became a dead letter, it may have been acked, it
    was certainly acked, and it was acked before any redrive. Acks in the dead-letter queue do not count.
    """
    existed, was_dead, may_be_acked, is_acked, is_acked_first = known
    has_failure_message = "failed" in arrived
    succeeded = arrived["succeeded"]
    failed = arrived.get("failed", 0)
    if succeeded + failed > 1 or arrived.get("always", 0) > 1:
        return "has more than one outcome"
    if succeeded and (not may_be_acked or (was_dead and has_failure_message)):
        return "did not succeed, and its chain continued"
    if failed and is_acked_first:
        return "succeeded, and its failure message was sent"
    needs_outcome = existed if has_failure_message else is_acked
    if is_drained and needs_outcome and not (succeeded + failed and arrived.get("always", 1)):
        return "has ended, and a message that follows it is missing"
    return None


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    continued = 0
    stopped = 0
    for (queue, key, *known), rows in groupby(db.query(_CHAINED), lambda row: row[:-2]):
        arrived = {row[-2]: row[-1] for row in rows}
        if (violation := _violation(arrived, tuple(known), is_drained=db.drained)) is not None:
            findings.add_messages(f"{key} {violation}: {arrived}", queue, key)
        continued += arrived["succeeded"]
        stopped += not arrived["succeeded"]
    summary = f"{continued:,} chains continued, and {stopped:,} stopped" if continued + stopped else "no chains"
    return findings.verdict(
        "chains send other messages than their outcome says", summary, {"chains": continued + stopped}
    )
