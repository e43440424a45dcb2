from typing import Any

from msgspec.structs import replace

from raftq.replication.replica import Halt
from tests.replication.halts.helpers import WITHOUT_N3

COMMAND = "raftq cluster void --without n3"


def halt(replica: Any) -> None:
    """Make the fake replica report a halt at entry 7, which n3 has not promised to skip."""
    own = Halt("n1", 7, "KeyError", "queues/leases.py:1 in lease", "queue private/jobs", promised=True)
    summary = WITHOUT_N3._replace(halt=own, entries=2).summary(running=("n1", "n2"), damaged=())
    status = replace(replica.status(), ready=False, halts=[own], halt=summary)
    replica.status = lambda: status
