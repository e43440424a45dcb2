"""The rows of `make bench NAME=versus` that measure no rate: a process's start, light loads, and results."""

import resource
import subprocess
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from raftq.bench import brokers, system_stats
from raftq.bench.brokers import Result, RunningSystem
from raftq.bench.connection import Connection
from raftq.bench.everyday import application, awaited_jobs

_RATE: Final = 30
_ONE_ENQUEUE: Final = """
import sys, time
from raftq import Worker

worker = Worker(sys.argv[1:], task_queue="start")

@worker.task(name="job")
def job(number: int) -> None: ...

began = time.perf_counter()
job.enqueue(1)
print(time.perf_counter() - began)
"""

#: Takes the seconds and the number of a round, and measures that round.
Measure = Callable[[float, int], Result]


class Scenario(NamedTuple):
    #: Takes a folder, a checkout and its cluster, and keeps the scenario's processes running.
    prepare: Callable[[Path, Path, RunningSystem], AbstractContextManager[Measure]]
    #: A key of the results -> the name of its row.
    rows: dict[str, str]
    method: str


@contextmanager
def _start(folder: Path, checkout: Path, nodes: RunningSystem) -> Iterator[Measure]:
    urls = [f"http://{host}" for host in application.leader_first(nodes.hosts)]
    command = [*brokers.python(checkout), "-c", _ONE_ENQUEUE, *urls]

    def children_cpu_seconds() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    def measure(_seconds: float, _number: int) -> Result:
        before = children_cpu_seconds()
        printed = subprocess.run(command, cwd=folder, stdout=subprocess.PIPE, check=True).stdout
        return {"enqueue_ms": float(printed) * 1000, "cpu_ms": (children_cpu_seconds() - before) * 1000}

    measure(0, 0)  # compiles the modules, and creates the queue
    yield measure


@contextmanager
def _light_load(folder: Path, checkout: Path, nodes: RunningSystem) -> Iterator[Measure]:
    def totals() -> tuple[int, int]:
        with Connection(f"http://{application.leader_first(nodes.hosts)[0]}") as connection:
            views = connection.json("GET", "/v1/cluster")["nodes"]
        return max(view["applied_index"] or 0 for view in views), system_stats.written_bytes(nodes.pids)

    def measure(seconds: float, number: int) -> Result:
        before = totals()
        result = running.run_on(nodes, _RATE, seconds, number)
        entries, written = ((now - then) / result["jobs"] for now, then in zip(totals(), before, strict=True))
        return result | {"entries": entries, "written_kb": max(written, 1) / len(nodes.hosts) / 1000}

    with application.running(folder, "raftq", nodes.hosts, application.WEB, brokers.python(checkout)) as running:
        yield measure


SCENARIOS: Final = {
    "start": Scenario(
        _start,
        {"enqueue_ms": "A process's first enqueue, ms", "cpu_ms": "Start Python, enqueue once and exit, CPU ms"},
        "A new process declares one task, and has the leader first in its list of nodes.",
    ),
    "everyday": Scenario(
        _light_load,
        {
            "entries": f"{_RATE} jobs a second, log entries per job",
            "written_kb": f"{_RATE} jobs a second, KB written by a node per job",
            "nodes_cpu_ms": f"{_RATE} jobs a second, nodes' CPU ms per job",
            "workers_cpu_ms": f"{_RATE} jobs a second, workers' CPU ms per job",
            "enqueue_ms": f"{_RATE} jobs a second, ms until the enqueue returns",
            "start_ms": f"{_RATE} jobs a second, ms until the function starts",
        },
        f"At {_RATE} jobs a second, {application.WEB_DESCRIPTION} All checkouts get the same arrivals.",
    ),
    "results": Scenario(awaited_jobs.running, awaited_jobs.ROWS, awaited_jobs.METHOD),
}
