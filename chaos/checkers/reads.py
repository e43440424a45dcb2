"""Checks that a read sees everything acknowledged before it began, and that stale reads are monotonic on each node.

A queue's counters of enqueued, delivered and acked messages only grow. So a read that returns lower counters than
clients already knew must have seen an earlier state.
"""

import random
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from raftq.chaos.checkers.total_queue import LEASE_SECONDS, QUEUE, produce, work
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload
from raftq.chaos.history_db import HistoryDb


def _read(_client: str, rng: random.Random) -> Steps:
    while True:
        # None lets the client choose the node. The names assume a cluster of at least three nodes.
        node = rng.choice((None, "n1", "n2", "n3"))
        consistency = "linearizable" if node is None or rng.random() < 0.3 else "stale"
        yield Op("read", QUEUE, {"what": "stats", "consistency": consistency}, node=node)
        yield Sleep(rng.uniform(0, 0.05))


WORKLOAD: Final = Workload(
    summary="counts are read beside the work, linearizable and stale",
    queues={QUEUE: {"lease_seconds": LEASE_SECONDS}},
    clients={"p": (3, produce), "w": (4, work), "r": (4, _read)},
)

#: Name of a queue's message counter -> query with one row for each increment that clients know of: the time at which a
#: client first got the response that confirmed it.
_ACKNOWLEDGED: Final = {
    "enqueued": """SELECT min(ended) FROM enqueued JOIN op ON op.id = op WHERE enqueued.queue = ? AND outcome = 'ok'
AND NOT duplicate GROUP BY queue_number, numbered ORDER BY 1""",
    "delivered": """SELECT min(ended) FROM leased JOIN op ON op.id = op WHERE leased.queue = ?
GROUP BY queue_number, numbered, fence ORDER BY 1""",
    "acked": """SELECT min(ended) FROM leased JOIN settled USING (receipt) JOIN op ON op.id = settled.op
WHERE leased.queue = ? AND verb = 'ack' AND status = 'done' GROUP BY queue_number, numbered ORDER BY 1""",
}
_READS: Final = """SELECT id, began, ended, node, json_extract(got, '$.totals') FROM op
WHERE kind = 'read' AND outcome = 'ok' AND queue = ? AND (json_extract(given, '$.consistency') = 'stale') = ?
ORDER BY began"""
_COUNTS: Final = """SELECT count(*), coalesce(sum(json_extract(given, '$.consistency') = 'stale'), 0) FROM op
WHERE kind = 'read' AND outcome = 'ok'"""


class Read(NamedTuple):
    id: int
    began: float
    ended: float
    node: str | None
    totals: dict[str, int]


def check(db: HistoryDb) -> Verdict:
    findings = Findings(db)
    for (queue,) in list(db.query("SELECT DISTINCT queue FROM op WHERE kind = 'read'")):
        _find_outdated_reads(db, queue, findings)
        _find_regressions(db, queue, findings)
    reads, stale = next(db.query(_COUNTS))
    return findings.verdict("reads of an earlier state", f"{reads:,} reads, {stale:,} of them stale, none too old")


def _reads(db: HistoryDb, queue: str, *, stale: bool) -> Iterator[Read]:
    for op, began, ended, node, totals in db.query(_READS, queue, stale):
        yield Read(op, began, ended, node, msgspec.json.decode(totals))


def _find_outdated_reads(db: HistoryDb, queue: str, findings: Findings) -> None:
    """Find linearizable reads that miss operations acknowledged before the read began."""
    for total, query in _ACKNOWLEDGED.items():
        acknowledged = (at for (at,) in db.query(query, queue))
        known = 0
        next_at = next(acknowledged, None)
        for read in _reads(db, queue, stale=False):
            while next_at is not None and next_at < read.began:
                known += 1
                next_at = next(acknowledged, None)
            if read.totals[total] < known:
                text = f"{read.totals[total]:,} {total} were read when {known:,} were acknowledged"
                findings.add(f"{queue}: {text}", read.id)


def _find_regressions(db: HistoryDb, queue: str, findings: Findings) -> None:
    """Find stale reads that saw an older state than the previous read on the same node, unless a fault hit that node in
    between.
    """
    last: dict[str | None, Read] = {}
    for read in _reads(db, queue, stale=True):
        before = last.get(read.node)
        if before and before.ended < read.began and not _had_fault(db, read.node, before.began, read.ended):
            decreased = [total for total, value in before.totals.items() if read.totals[total] < value]
            if decreased:
                findings.add(f"{queue}: {', '.join(decreased)} went back at {read.node}", before.id, read.id)
        last[read.node] = read


def _had_fault(db: HistoryDb, node: str | None, began: float, ended: float) -> bool:
    return any(
        fault.began <= ended and fault.ended >= began and (node in fault.nodes or not fault.nodes)
        for fault in db.faults
    )
