"""The workload and the checkers of the standby drill, in which all voters are lost and the standby is recovered.

A recovery may lose the last changes, so the usual checkers do not apply. `raftq recover` reports a time: every change
that was acknowledged before that time must survive. `chaos/standby_drill.py` performs the steps of the drill.
"""

import random
from typing import Final

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, QUEUE, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload, unique_keys
from raftq.chaos.history_db import HistoryDb

NAME: Final = "standby"
_UNFINISHED: Final = "the run ended before the recovered standby was drained"


def _produce(client: str, rng: random.Random) -> Steps:
    """Enqueue a little more than 100 messages per second."""
    keys = unique_keys(client)
    while True:
        yield Op("enqueue", QUEUE, {"messages": [{"key": next(keys), "bytes": 100} for _ in range(10)]})
        yield Sleep(rng.uniform(0, 0.15))


WORKLOAD: Final = Workload(
    summary="1,000 messages a second; at the end all voters are killed, and a distant standby is recovered",
    queues={QUEUE: {"lease_seconds": LEASE_SECONDS}},
    clients={"p": (10, _produce), "w": (6, work)},
)

_ACKNOWLEDGED: Final = "FROM enqueued e JOIN op ON op.id = e.op WHERE outcome = 'ok'"
#: Acknowledged messages that no worker can have acked, and when their enqueue was acknowledged.
_MISSING: Final = f"""
SELECT e.key, ended {_ACKNOWLEDGED} AND NOT EXISTS (SELECT 1 FROM leased JOIN settled USING (receipt)
  WHERE key = e.key AND verb = 'ack' AND (status IS NULL OR status = 'done'))"""
#: Messages that were leased again after their ack was acknowledged, and the time of that acknowledgement.
_REPEATED: Final = """
SELECT first.key, min(ack.ended) FROM leased first JOIN settled USING (receipt) JOIN op ack ON ack.id = settled.op
JOIN leased again ON again.key = first.key JOIN op lease ON lease.id = again.op AND lease.ended > ack.ended
  AND again.fence > first.fence
WHERE verb = 'ack' AND status = 'done' GROUP BY first.key"""
_SHARED_IDS: Final = """
SELECT min(key), max(key) FROM (SELECT key, queue_number, numbered FROM enqueued WHERE numbered IS NOT NULL
  UNION SELECT key, queue_number, numbered FROM leased) GROUP BY queue_number, numbered HAVING count(*) > 1"""
_LEASES: Final = "FROM leased JOIN op ON op.id = leased.op"
_OLD_RECEIPTS: Final = f"""
SELECT DISTINCT leased.op, settled.op {_LEASES} JOIN settled USING (receipt) JOIN op late ON late.id = settled.op
WHERE op.ended < ?1 AND late.ended > ?1 AND status = 'done'"""


def check_messages(db: HistoryDb) -> Verdict:
    """Check that the recovered standby has every enqueue and ack that was acknowledged before the reported time."""
    recovery = db.recovery
    findings = Findings(db)
    counts: dict[str, float] = {"acknowledged": db.scalar(f"SELECT count(*) {_ACKNOWLEDGED}"), "doubled": 0}
    if recovery is None or not db.drained:
        return Verdict("undecided", _UNFINISHED, counts)
    # Times at which the changes were acknowledged that the standby was allowed to miss.
    missed: list[float] = []
    for kind, query in (("lost", _MISSING), ("doubled", _REPEATED)):
        counts[kind] = 0
        for key, acknowledged_at in db.query(query):
            if recovery.data_until <= acknowledged_at < recovery.at:
                missed.append(acknowledged_at)
            else:
                counts[kind] += 1
                findings.add_messages(f"{kind}: {key} of {QUEUE}", QUEUE, key)
    healed = db.phases["healed"]
    recent = db.scalar(f"SELECT count(*) {_ACKNOWLEDGED} AND ended BETWEEN ? AND ?", healed, recovery.lost_at)
    counts |= {
        "rate": round(recent / (recovery.lost_at - healed)),
        "reported_loss_seconds": round(max(recovery.lost_at - recovery.data_until, 0), 3),
        "loss_seconds": round(max(recovery.lost_at - min(missed, default=recovery.lost_at), 0), 3),
    }
    summary = (
        f"at {counts['rate']:,} messages a second, the standby missed {len(missed):,} enqueues and acks of the last "
        f"{counts['loss_seconds']:.2f} s; it reported a loss of at most {counts['reported_loss_seconds']:.2f} s"
    )
    return findings.verdict("changes are missing that the recovery should have kept", summary, counts)


def check_ids(db: HistoryDb) -> Verdict:
    """Check that the recovered cluster issues no message id or fence of the lost cluster, and refuses its receipts."""
    if db.recovery is None or not db.drained:
        return Verdict("undecided", _UNFINISHED)
    findings = Findings(db)
    recovered_at = db.recovery.at
    for first, second in db.query(_SHARED_IDS):
        findings.add_messages(f"{first} and {second} have the same message id", QUEUE, first, second)
    highest = db.scalar(f"SELECT coalesce(max(fence), 0) {_LEASES} WHERE ended < ?", recovered_at)
    for (op,) in db.query(f"SELECT DISTINCT op {_LEASES} WHERE ended > ? AND fence <= ?", recovered_at, highest):
        findings.add(f"a fence is not above {highest}, which the lost cluster has issued", op)
    for lease, settlement in db.query(_OLD_RECEIPTS, recovered_at):
        findings.add("a receipt of the lost cluster was accepted", lease, settlement)
    return findings.verdict("ids of the lost cluster were used again", "no message id, fence or receipt was reused")
