"""Checks that, despite faults, the first dead letter of a batch with `dead="cancel"` cancels the batch.

Such a batch sends its error callback once, with the id of a dead letter that has stayed, and no other follow-up. No
part is delivered after a rejection has returned. A batch without a dead letter succeeds, after all its parts.
"""

import random
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from raftq.chaos.checkers.batches import retry_until_ok
from raftq.chaos.checkers.total_queue import DEAD, LEASE_SECONDS, settle, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import FAIL_FAST_BATCHES, HistoryDb

_PARTS: Final = "parts"
_AFTER: Final = "after"
#: The follow-ups of each batch, by their `when`. "default" stands for none.
_CALLBACKS: Final = ("default", "succeeded", "failed")


def _produce(client: str, rng: random.Random) -> Steps:
    """Create batches, whose parts may fail while they are open, or after they were closed."""
    for batch in unique_keys(client):
        callbacks = {when: f"{when}-{batch}" for when in _CALLBACKS}
        given = {"batch": batch, "dead": "cancel", "key": f"after-{batch}", "when": "always", "callbacks": callbacks}
        yield from retry_until_ok(Op("create_batch", _AFTER, given), rng)

        parts = unique_keys(batch)
        for _ in range(rng.choice((1, 1, 2))):
            # The leader removes the parts of the largest batches in several steps, so that a fault can interrupt it.
            count = 500 if rng.random() < 0.02 else rng.choice((1, 1, 2, 5, 20))
            yield Op("enqueue", _PARTS, {"messages": [{"key": key, "batch": batch} for key in islice(parts, count)]})
            yield Sleep(rng.choice((0, 0, 0.2)))

        yield from retry_until_ok(Op("close_batch", _AFTER, {"batch": batch}), rng)
        yield Sleep(rng.uniform(0, 0.2))


def _work_or_reject(_client: str, rng: random.Random) -> Steps:
    """Reject some parts. Others reach `max_failures`, through nacks and expired leases."""
    ack: dict[str, Any] = {}
    while True:
        given = {"max": rng.choice((1, 1, 5)), "lease_seconds": LEASE_SECONDS, "wait_seconds": 0.5}
        leased = yield Op("lease", _PARTS, given | ack)
        if leased.messages and rng.random() < 0.15:
            receipts = [message["receipt"] for message in leased.messages]
            yield Op("reject", _PARTS, {"receipts": receipts, "reason": "poison"})
            ack = {}
        else:
            ack = yield from settle(leased, rng, _PARTS)
        yield Sleep(0 if leased.messages else rng.uniform(0, 0.05))


WORKLOAD: Final = Workload(
    summary="batches that their first failed part cancels",
    queues={
        _PARTS: {"lease_seconds": LEASE_SECONDS, "max_failures": 2, "dead_letter_queue": DEAD},
        DEAD: {},
        _AFTER: {"lease_seconds": LEASE_SECONDS},
    },
    clients={"b": (8, _produce), "w": (8, _work_or_reject), "a": (3, partial(work, queue=_AFTER))},
)

_FOLLOW_UPS: Final = """
SELECT DISTINCT queue, json_extract(given, '$.batch'), json_extract(given, '$.callbacks') FROM op
WHERE kind = 'create_batch' AND outcome <> 'fail' AND json_extract(given, '$.dead') = 'cancel'"""
_ARRIVALS: Final = "SELECT home, key, count(DISTINCT numbered) FROM leased GROUP BY home, key"
_DEAD_LETTERS: Final = "SELECT batch, first_id FROM dead_letter JOIN enqueued USING (queue, key)"
#: Query for each batch with a part that was certainly rejected, and for when the first such rejection returned.
_REJECTED: Final = f"""
SELECT batch, min(ended) AS returned FROM settled JOIN op ON op.id = settled.op JOIN leased USING (receipt)
JOIN enqueued e ON e.key = leased.key AND e.queue = home
WHERE verb = 'reject' AND status = 'done' AND batch IN ({FAIL_FAST_BATCHES}) GROUP BY batch"""
_LATE_PARTS: Final = f"""
SELECT DISTINCT home, key, batch FROM enqueued JOIN ({_REJECTED}) USING (batch) JOIN leased USING (key)
JOIN op ON op.id = leased.op WHERE op.first > returned AND NOT dead"""
#: Query for the batches whose follow-up for a success came while one of their parts was certainly not acked.
_EARLY: Final = f"""
SELECT DISTINCT batch FROM enqueued e JOIN op ON op.id = e.op
WHERE outcome = 'ok' AND batch IN ({FAIL_FAST_BATCHES})
AND (SELECT min(ended) FROM leased JOIN op ON op.id = leased.op WHERE key = 'succeeded-' || e.batch)
  < coalesce((SELECT min(began) FROM leased JOIN settled USING (receipt) JOIN op ON op.id = settled.op
    WHERE key = e.key AND home = e.queue AND NOT dead AND verb = 'ack' AND coalesce(status, 'done') = 'done'), 1e9)"""


@dataclass
class _Evidence:
    """What the clients have seen of one batch."""

    #: The `when` of each follow-up -> how often the follow-up came.
    arrivals: Counter[str] = field(default_factory=Counter)
    dead_letter_ids: set[str] = field(default_factory=set)
    #: The ids that the error callbacks name.
    named_ids: set[str] = field(default_factory=set)
    has_rejection: bool = False
    has_succeeded_early: bool = False

    @property
    def has_failed(self) -> bool:
        return self.has_rejection or bool(self.dead_letter_ids)

    def violation(self, *, is_drained: bool) -> str | None:
        continued = self.arrivals["default"] + self.arrivals["succeeded"]
        if continued and (self.has_failed or self.has_succeeded_early):
            return "sent a follow-up, although a part has not succeeded"
        if max(self.arrivals.values()) > 1:
            return "sent a follow-up more than once"
        if not is_drained:
            return None

        if self.arrivals["failed"] != self.has_failed:
            return f"{'has' if self.has_failed else 'has no'} failed part, and sent a wrong number of error callbacks"
        if self.arrivals["default"] != self.arrivals["succeeded"]:
            return "sent only one of its follow-ups for a success"
        if self.has_failed and not (len(self.named_ids) == 1 and self.named_ids <= self.dead_letter_ids):
            return f"names {sorted(self.named_ids)} as failed, and has the dead letters {sorted(self.dead_letter_ids)}"
        return None


def _collect_evidence(db: HistoryDb) -> defaultdict[str, _Evidence]:
    found = defaultdict[str, _Evidence](_Evidence)
    for batch, message_id in db.query(_DEAD_LETTERS):
        found[batch].dead_letter_ids.add(message_id)
    for batch, message_id in db.query("SELECT batch, failed_id FROM batch_failure"):
        found[batch].named_ids.add(message_id)
    for batch, _ in db.query(_REJECTED):
        found[batch].has_rejection = True
    for (batch,) in db.query(_EARLY):
        found[batch].has_succeeded_early = True
    return found


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    failed = 0
    if batches := list(db.query(_FOLLOW_UPS)):
        evidence = _collect_evidence(db)
        arrivals = {(queue, key): count for queue, key, count in db.query(_ARRIVALS)}
        for queue, batch, callbacks in batches:
            keys = msgspec.json.decode(callbacks)
            seen = evidence[batch]
            seen.arrivals.update({when: arrivals.get((queue, key), 0) for when, key in keys.items()})
            if (violation := seen.violation(is_drained=db.drained)) is not None:
                findings.add_messages(f"{batch} {violation}: {dict(seen.arrivals)}", queue, keys["failed"])
            failed += seen.has_failed

        for queue, key, batch in db.query(_LATE_PARTS):
            findings.add_messages(f"{key} was delivered after a part of {batch} had been rejected", queue, key)

    summary = f"{failed:,} of {len(batches):,} batches failed fast, each with one error callback"
    return findings.verdict(
        "batches go on after a failed part, or send wrong callbacks",
        summary if batches else "no batches that fail fast",
        {"failed_fast": failed},
    )
