"""A part of `make bench NAME=workers`: one worker with thousands of async jobs that wait, as for a slow service."""

import subprocess
import sys
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import cluster, workers
from raftq.bench.broker_comparison import order
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import medians
from raftq.bench.workers import WorkerResult

_JOB_SECONDS: Final = 0.1
_RAFTQ_PROGRAM: Final = """
import asyncio
from raftq import Worker

worker = Worker("{url}", task_queue="{queue}", concurrency={slots})

@worker.task(name="job")
async def job(number: int) -> None:
    await asyncio.sleep({seconds})

async def fill():
    for first in range(0, {jobs}, 500):
        await asyncio.gather(*map(job.aenqueue, range(first, min(first + 500, {jobs}))))

if __name__ == "__main__":
    asyncio.run(fill())
"""


def run(
    folder: Path,
    *,
    jobs: Annotated[int, "per measurement"] = 20_000,
    slots: Annotated[int, "jobs that a worker runs at a time"] = 2000,
    rounds: Annotated[int, "over both workers"] = 5,
) -> BenchmarkResult:
    """Compare raftq's worker with Taskiq's, with async jobs that wait."""
    results = {name: list[WorkerResult]() for name in ("Taskiq", "raftq")}
    with cluster.running(folder) as nodes, workers.running_redis(nodes.folder) as port:
        for number in range(rounds):
            print_progress(f"round {number + 1}")
            for name in order(list(results), number):
                if name == "raftq":
                    result = measure_raftq(nodes, f"waiting-{number}", jobs, slots)
                else:
                    result = workers.measure_taskiq(nodes.folder, port, jobs, slots, _JOB_SECONDS)
                results[name].append(result)

    ratios = [ours.per_second / theirs.per_second for theirs, ours in zip(*results.values(), strict=True)]
    rows: list[Row] = [
        ("Taskiq", None, *medians(results["Taskiq"])),
        ("raftq", with_range(ratios), *medians(results["raftq"])),
    ]
    head = "async jobs that wait", "throughput / Taskiq's", "jobs per second", "worker's CPU ms per job"
    method = (
        f"One process with {slots:,} slots runs {jobs:,} tasks that each wait for {_JOB_SECONDS * 1000:g} ms. Taskiq "
        f"uses a stream in a Redis server that writes nothing to disk. {describe_rounds(rounds)}"
    )
    return BenchmarkResult((Table(head, rows), method), [])


def measure_raftq(nodes: cluster.Cluster, queue: str, jobs: int, slots: int) -> WorkerResult:
    leader = nodes.leader()
    program = _RAFTQ_PROGRAM.format(url=leader.api_url, queue=queue, slots=slots, seconds=_JOB_SECONDS, jobs=jobs)
    (nodes.folder / "waiting_jobs.py").write_text(program)
    subprocess.run([sys.executable, "waiting_jobs.py"], cwd=nodes.folder, check=True)

    command = [cluster.find_command("raftq"), "worker", "waiting_jobs:worker"]
    return workers.measure_worker(command, nodes.folder, lambda: workers.unfinished(nodes, leader, queue), jobs)
