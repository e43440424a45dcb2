"""Checks the jobs of the workload `transfers`, and counts the leases that have expired.

`chaos/transfers.py` has the programs.
"""

from collections import Counter
from typing import Final

import msgspec

from raftq.chaos.checkers import programs
from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Workload
from raftq.chaos.history_db import HistoryDb

NAME: Final = "transfers"
WORKED: Final = "worked"
STREAMED: Final = "streamed"
QUEUES: Final = (WORKED, STREAMED)

WORKLOAD: Final = Workload(
    summary="the real client, worker and streams, with bodies of up to 1 MiB; expired leases are counted",
    queues=programs.WORKLOAD.queues,
    clients=programs.WORKLOAD.clients,
    program_queues=QUEUES,
)

_LOST_ACKS: Final = "acks never arrived"
_LOST_LEASES: Final = "leases reached nobody"
_RUNS: Final = """
SELECT queue, json_extract(given, '$.key'), max(id), json_group_array(json_extract(given, '$.failures'))
FROM op WHERE kind = 'job' GROUP BY 1, 2"""


def check_jobs(db: HistoryDb) -> Verdict:
    return programs.check_jobs(db, QUEUES)


def check_expiries(db: HistoryDb) -> Verdict:
    """Count the expired leases by cause. No program nacks, so each failure of a message is an expiry.

    Delivery is at least once, so a fault may cause an expiry, and a stream repeats nothing after an election. But a
    slow network alone must cost the worker no lease.
    """
    findings = Findings(db)
    counts = Counter({f"{queue}: {cause}": 0 for queue in QUEUES for cause in (_LOST_ACKS, _LOST_LEASES)})
    for queue, key, op, runs in db.query(_RUNS):
        failures_at_runs = msgspec.json.decode(runs)
        for expiry in range(max(failures_at_runs)):
            cause = _LOST_ACKS if expiry in failures_at_runs else _LOST_LEASES
            counts[f"{queue}: {cause}"] += 1
            if queue == WORKED and not db.faults:
                findings.add(f"{cause}: {key}", op)

    summary = "; ".join(name.replace(":", f": {count}") for name, count in counts.items())
    return findings.verdict("leases of the worker expired without a fault", summary, dict(counts))
