"""`make workers`: benchmark of raftq's workers against Celery on Redis without persistence, with jobs that do nothing.

A raftq job is stored on the disks of three nodes, and is acked when it is done. Celery is configured to ack late, too.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import cluster, system_stats
from raftq.bench.cluster import Cluster
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import medians
from raftq.bench.thresholds import at_least
from raftq.free_ports import free_port

#: Worker configuration -> options of the handler, and whether the handler is async.
RAFTQ: Final[Mapping[str, tuple[str, bool]]] = {
    "raftq, 5 threads (the default)": ("", False),
    "raftq, 50 threads": ("concurrency=50", False),
    "raftq, 2 processes": ("process=True, concurrency=2", False),
    "raftq, asyncio, 50 at a time": ("concurrency=50", True),
}
CELERY: Final = "Celery, 2 processes"
#: Worker configuration -> threshold for its rate, as a multiple of Celery's rate.
RATIO_MIN: Final = {"raftq, 5 threads (the default)": 1.5, "raftq, 2 processes": 1.0}
#: Share of the jobs that is left out of the measurement, while the worker starts and reaches a steady rate.
_WARMUP_SHARE: Final = 0.2

_RAFTQ_PROGRAM = """
from raftq import Worker

worker = Worker("{url}", processes=2 if {processes} else None)

@worker.handler("{queue}", {options})
{kind} job(number: int) -> None: ...
"""
_CELERY_PROGRAM = """
import sys
from celery import Celery

app = Celery(broker="redis://127.0.0.1:{port}/0")
app.conf.task_acks_late = True
app.conf.task_ignore_result = True

@app.task(name="job")
def job(number): ...

if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        job.delay(number)
"""


class WorkerResult(NamedTuple):
    per_second: float
    #: CPU time of the worker per job.
    cpu_ms: float


def run(
    folder: Path, *, jobs: Annotated[int, "per measurement"] = 3000, rounds: Annotated[int, "over all workers"] = 3
) -> BenchmarkResult:
    """Compare raftq's workers with Celery's."""
    port, results = free_port(), {name: list[Sequence[float]]() for name in (CELERY, *RAFTQ)}
    with ExitStack() as stack:
        nodes = stack.enter_context(cluster.running(folder))
        redis = ["redis-server", "--port", str(port), "--save", "", "--appendonly", "no"]
        stack.enter_context(cluster.running_process(redis, nodes.folder))
        cluster.wait_until(lambda: cluster.is_listening(port), "redis-server listens")
        for round_index in range(rounds):
            print_progress(f"round {round_index + 1}")
            celery = _celery(nodes.folder, port, jobs)
            for name, measured in results.items():
                result = celery if name == CELERY else _raftq(nodes, name, round_index, jobs)
                measured.append((result.per_second / celery.per_second, *result))
    rows = {name: medians(some) for name, some in results.items()}
    text = (
        f"Each worker runs {jobs:,} jobs that do nothing. Celery's broker is a Redis server that writes nothing to "
        f"disk. A ratio compares two measurements from the same round. {describe_rounds(rounds)}"
    )
    head = ("worker", "throughput / Celery's throughput", "jobs per second", "worker's CPU ms per job")
    table = Table(head, [(name, with_range(each[0] for each in results[name]), *row[1:]) for name, row in rows.items()])
    thresholds = [at_least(name, rows[name][0], least, "of Celery's rate") for name, least in RATIO_MIN.items()]
    return BenchmarkResult([table, text], thresholds)


def _celery(folder: Path, port: int, jobs: int) -> WorkerResult:
    (folder / "celery_jobs.py").write_text(_CELERY_PROGRAM.format(port=port))
    subprocess.run([sys.executable, "celery_jobs.py", str(jobs)], cwd=folder, check=True)

    def left() -> int:
        with socket.create_connection(("127.0.0.1", port)) as redis, redis.makefile("rwb") as lines:
            lines.write(b"LLEN celery\r\nHLEN unacked\r\n")
            lines.flush()
            return sum(int(lines.readline()[1:]) for _ in range(2))

    options = ["--concurrency", "2", "--loglevel", "ERROR", "--without-gossip", "--without-mingle"]
    return _measure_worker(
        [cluster.find_command("celery"), "-A", "celery_jobs", "worker", *options], folder, left, jobs
    )


def _raftq(nodes: Cluster, name: str, round_index: int, jobs: int) -> WorkerResult:
    (options, is_async), queue = RAFTQ[name], f"jobs-{list(RAFTQ).index(name)}-{round_index}"
    program = _RAFTQ_PROGRAM.format(
        url=nodes.leader().api_url,
        processes="process" in options,
        queue=queue,
        options=options,
        kind="async def" if is_async else "def",
    )
    (nodes.folder / "raftq_jobs.py").write_text(program)
    for first in range(0, jobs, 1000):
        messages = [{"body": number} for number in range(first, min(first + 1000, jobs))]
        nodes.request("POST", f"/v1/queues/{queue}/messages", {"messages": messages})

    def left() -> int:
        stats = nodes.stats(queue)
        return int(stats["ready"] + stats["leased"])

    return _measure_worker([cluster.find_command("raftq"), "worker", "raftq_jobs:worker"], nodes.folder, left, jobs)


def _measure_worker(command: Sequence[str], folder: Path, left: Callable[[], int], jobs: int) -> WorkerResult:
    """Run a worker until no job is left, and return its rate and CPU use."""
    with cluster.running_process(command, folder) as worker:
        remaining = cluster.wait_until(
            lambda: 0 < (count := left()) <= jobs * (1 - _WARMUP_SHARE) and count, "the worker works"
        )
        start, cpu_before = time.monotonic(), _session_cpu(worker.pid)
        cluster.wait_until(lambda: not left(), "all jobs are done")
        seconds = time.monotonic() - start
        return WorkerResult(remaining / seconds, (_session_cpu(worker.pid) - cpu_before) / remaining * 1000)


def _session_cpu(session: int) -> float:
    """Return the CPU seconds of a program and all processes that it has started."""
    pids = [int(folder.name) for folder in Path("/proc").glob("[0-9]*")]
    return sum(system_stats.cpu_seconds(pid) for pid in pids if _is_in(pid, session))


def _is_in(pid: int, session: int) -> bool:
    try:
        return os.getsid(pid) == session
    except ProcessLookupError:
        return False
