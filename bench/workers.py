"""`make bench NAME=workers`: raftq's workers against Celery, Dramatiq and Taskiq, with jobs that do nothing.

A raftq job is stored on the disks of three nodes, and is acked when it is done. The others use Redis without
persistence. Dramatiq and Taskiq ack a job when it is done, and Celery is configured to do so. One row runs Celery on
raftq.
"""

import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import cluster, system_stats
from raftq.bench.cluster import Cluster
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import medians
from raftq.bench.thresholds import at_least
from raftq.client.encoding.kinds import KIND, MARK
from raftq.common.free_ports import free_port

TASKS: Final = "raftq, 5 threads, a task with three arguments"
#: Worker configuration -> options of the handler, and whether the handler is async.
RAFTQ: Final[Mapping[str, tuple[str, bool]]] = {
    "raftq, 5 threads (the default)": ("", False),
    TASKS: ("", False),
    "raftq, 50 threads": ("concurrency=50", False),
    "raftq, 2 processes": ("process=True, concurrency=2", False),
    "raftq, asyncio, 50 at a time": ("concurrency=50", True),
}
CELERY: Final = "Celery, 2 processes"
CELERY_8: Final = "Celery, 8 processes"
CELERY_ON_RAFTQ: Final = "Celery on raftq, 8 processes"
DRAMATIQ: Final = "Dramatiq, 8 threads"
TASKIQ: Final = "Taskiq, asyncio, 50 at a time"
#: Share of the jobs that is left out of the measurement, while the worker starts and reaches a steady rate.
_WARMUP_SHARE: Final = 0.2

_RAFTQ_PROGRAM = """
from raftq import Worker

worker = Worker("{url}", processes=2 if {processes} else None)

@worker.handler("{queue}", {options})
{kind} job(number: int) -> None: ...
"""
_TASK_PROGRAM = """
from raftq import Worker

worker = Worker("{url}", task_queue="{queue}")

@worker.task(name="job")
def job(number: int, language: str, *, is_urgent: bool = False) -> None: ...
"""
_CELERY_PROGRAM = """
import sys
from concurrent.futures import ThreadPoolExecutor
from celery import Celery
import raftq.celery

app = Celery(broker="{broker}")
app.conf.task_acks_late = True
app.conf.task_ignore_result = True

@app.task(name="job")
def job(number): ...

if __name__ == "__main__":
    job.delay(0)
    with ThreadPoolExecutor(10) as pool:
        list(pool.map(job.delay, range(1, int(sys.argv[1]))))
"""
_DRAMATIQ_PROGRAM = """
import sys
import dramatiq
from dramatiq.brokers.redis import RedisBroker

dramatiq.set_broker(RedisBroker(host="127.0.0.1", port={port}))

@dramatiq.actor(actor_name="job")
def job(number): ...

if __name__ == "__main__":
    for number in range(int(sys.argv[1])):
        job.send(number)
"""
_TASKIQ_PROGRAM = """
import asyncio
from taskiq_redis import RedisStreamBroker

broker = RedisStreamBroker(
    "redis://127.0.0.1:{port}", consumer_id="0", xread_count={read_count}, max_connection_pool_size=200
)

@broker.task(task_name="job")
async def job(number: int) -> None:
    if {seconds}:
        await asyncio.sleep({seconds})

async def fill():
    await broker.startup()
    for first in range(0, {jobs}, 100):
        await asyncio.gather(*map(job.kiq, range(first, min(first + 100, {jobs}))))
    await broker.shutdown()

if __name__ == "__main__":
    asyncio.run(fill())
"""


class WorkerResult(NamedTuple):
    per_second: float
    #: CPU time of the worker per job.
    cpu_ms: float


def run(
    folder: Path, *, jobs: Annotated[int, "per measurement"] = 6000, rounds: Annotated[int, "over all workers"] = 5
) -> BenchmarkResult:
    """Compare raftq's workers with those of Celery, Dramatiq and Taskiq."""
    results = {name: list[WorkerResult]() for name in (CELERY, CELERY_8, CELERY_ON_RAFTQ, DRAMATIQ, TASKIQ, *RAFTQ)}
    with cluster.running(folder) as nodes, running_redis(nodes.folder) as port:
        for round_index in range(rounds):
            print_progress(f"round {round_index + 1}")
            results[CELERY].append(_celery(nodes.folder, port, jobs, 2))
            results[CELERY_8].append(_celery(nodes.folder, port, jobs, 8))
            results[CELERY_ON_RAFTQ].append(_celery_on_raftq(nodes, jobs, 8))
            results[DRAMATIQ].append(_dramatiq(nodes.folder, port, jobs))
            results[TASKIQ].append(measure_taskiq(nodes.folder, port, jobs, 50))
            for name in RAFTQ:
                results[name].append(_raftq(nodes, name, round_index, jobs))
    return build_result(results, jobs)


@contextmanager
def running_redis(folder: Path) -> Iterator[int]:
    """Run a Redis server without persistence, and yield its port."""
    port = free_port()
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", "", "--appendonly", "no"]
    with cluster.running_process(redis, folder):
        cluster.wait_until(lambda: cluster.is_listening(port), "redis-server listens")
        yield port


def build_result(results: Mapping[str, Sequence[WorkerResult]], jobs: int) -> BenchmarkResult:
    """Build the result table. `results` has the result of each round, by worker configuration."""

    def ratios(name: str, other: str) -> list[float]:
        return [ours.per_second / theirs.per_second for ours, theirs in zip(results[name], results[other], strict=True)]

    def cell(name: str, other: str) -> str | None:
        return None if name == other else with_range(ratios(name, other))

    others = {CELERY: "throughput / Celery's", DRAMATIQ: "throughput / Dramatiq's", TASKIQ: "throughput / Taskiq's"}
    head = ("worker", *others.values(), "jobs per second", "worker's CPU ms per job")
    rows: list[tuple[str | float | None, ...]] = [
        (name, *(cell(name, other) for other in others), *medians(measured)) for name, measured in results.items()
    ]
    text = (
        f"Each worker runs {jobs:,} jobs that do nothing. The broker of the others is a Redis server that writes "
        "nothing to disk, unless the row names raftq. The workers with threads or asyncio have one process. A ratio "
        f"compares two measurements from the same round. {describe_rounds(len(results[CELERY]))}"
    )
    threads = "raftq, 5 threads (the default)"
    processes = "raftq, 2 processes"
    thresholds = [
        at_least(f"{threads}, lowest round", min(ratios(threads, DRAMATIQ)), 2.0, "of Dramatiq's rate"),
        at_least(processes, system_stats.median(ratios(processes, CELERY)), 3.0, "of Celery's rate"),
        at_least(TASKS, system_stats.median(ratios(TASKS, threads)), 0.9, "of the handler's rate"),
        at_least(CELERY_ON_RAFTQ, system_stats.median(ratios(CELERY_ON_RAFTQ, CELERY_8)), 0.8, "of its rate on Redis"),
    ]
    return BenchmarkResult([Table(head, rows), text], thresholds)


def _celery(folder: Path, port: int, jobs: int, processes: int) -> WorkerResult:
    broker = f"redis://127.0.0.1:{port}/0"
    return _measure_celery(folder, broker, lambda: _redis_sum(port, "LLEN celery", "HLEN unacked"), jobs, processes)


def _celery_on_raftq(nodes: Cluster, jobs: int, processes: int) -> WorkerResult:
    leader = nodes.leader()
    broker = leader.api_url.replace("http:", "raftq:")
    return _measure_celery(nodes.folder, broker, lambda: unfinished(nodes, leader, "celery"), jobs, processes)


def _measure_celery(folder: Path, broker: str, left: Callable[[], int], jobs: int, processes: int) -> WorkerResult:
    (folder / "celery_jobs.py").write_text(_CELERY_PROGRAM.format(broker=broker))
    subprocess.run([sys.executable, "celery_jobs.py", str(jobs)], cwd=folder, check=True)
    options = ["--concurrency", str(processes), "--loglevel", "ERROR", "--without-gossip", "--without-mingle"]
    command = [cluster.find_command("celery"), "-A", "celery_jobs", "worker", *options]
    return measure_worker(command, folder, left, jobs)


def _dramatiq(folder: Path, port: int, jobs: int) -> WorkerResult:
    (folder / "dramatiq_jobs.py").write_text(_DRAMATIQ_PROGRAM.format(port=port))
    subprocess.run([sys.executable, "dramatiq_jobs.py", str(jobs)], cwd=folder, check=True)
    command = [cluster.find_command("dramatiq"), "dramatiq_jobs", "--processes", "1", "--threads", "8"]
    # Dramatiq stores a message in this hash until the message is acked.
    return measure_worker(command, folder, lambda: _redis_sum(port, "HLEN dramatiq:default.msgs"), jobs)


def measure_taskiq(folder: Path, port: int, jobs: int, slots: int, job_seconds: float = 0) -> WorkerResult:
    """Measure Taskiq on a Redis stream, since its broker on lists has no acks. `left` needs Redis 7."""
    read_count = min(max(slots, 100), 1000)  # 100 is Taskiq's default
    program = _TASKIQ_PROGRAM.format(port=port, jobs=jobs, read_count=read_count, seconds=job_seconds)
    (folder / "taskiq_jobs.py").write_text(program)
    options = ["--workers", "1", "--log-level", "ERROR", "--max-async-tasks", str(slots), "--max-prefetch", str(slots)]
    command = [cluster.find_command("taskiq"), "worker", "taskiq_jobs:broker", *options]

    with import_module("redis").Redis("127.0.0.1", port) as redis:

        def left() -> int:
            [group] = redis.xinfo_groups("taskiq")
            return int(group["lag"] + group["pending"])

        redis.delete("taskiq")  # a stream keeps the jobs of the previous round
        subprocess.run([sys.executable, "taskiq_jobs.py"], cwd=folder, check=True)
        return measure_worker(command, folder, left, jobs)


def _redis_sum(port: int, *commands: str) -> int:
    """Run Redis commands that return integers, and return their sum."""
    with socket.create_connection(("127.0.0.1", port)) as redis, redis.makefile("rwb") as lines:
        lines.write("".join(f"{command}\r\n" for command in commands).encode())
        lines.flush()
        return sum(int(lines.readline()[1:]) for _ in commands)


def _raftq(nodes: Cluster, name: str, round_index: int, jobs: int) -> WorkerResult:
    options, is_async = RAFTQ[name]
    queue = f"jobs-{list(RAFTQ).index(name)}-{round_index}"
    leader = nodes.leader()
    template = _TASK_PROGRAM if name == TASKS else _RAFTQ_PROGRAM
    program = template.format(
        url=leader.api_url,
        processes="process" in options,
        queue=queue,
        options=options,
        kind="async def" if is_async else "def",
    )
    (nodes.folder / "raftq_jobs.py").write_text(program)
    for first in range(0, jobs, 1000):
        messages = [_message(name, queue, number) for number in range(first, min(first + 1000, jobs))]
        nodes.request("POST", f"/v1/queues/{queue}/messages", {"messages": messages})
    command = [cluster.find_command("raftq"), "worker", "raftq_jobs:worker"]
    return measure_worker(command, nodes.folder, lambda: unfinished(nodes, leader, queue), jobs)


def _message(name: str, queue: str, number: int) -> dict[str, object]:
    if name != TASKS:
        return {"body": number}
    arguments = {"number": number, "language": "en", "is_urgent": True}
    return {"body": arguments, "attributes": {KIND: "job", MARK: queue}}


def unfinished(nodes: Cluster, leader: cluster.Node, queue: str) -> int:
    stats = nodes.request("GET", f"/v1/queues/{queue}/stats", node=leader)
    return int(stats["ready"] + stats["leased"])


def measure_worker(command: Sequence[str], folder: Path, left: Callable[[], int], jobs: int) -> WorkerResult:
    """Run a worker until no job is left, and return its rate and CPU use."""
    with cluster.running_process(command, folder) as worker:
        remaining = cluster.wait_until(
            lambda: 0 < (count := left()) <= jobs * (1 - _WARMUP_SHARE) and count, "the worker works"
        )
        start = time.monotonic()
        cpu_before = _tree_cpu_seconds(worker.pid)
        cluster.wait_until(lambda: not left(), "all jobs are done")
        seconds = time.monotonic() - start
        return WorkerResult(remaining / seconds, (_tree_cpu_seconds(worker.pid) - cpu_before) / remaining * 1000)


def _tree_cpu_seconds(pid: int) -> float:
    return system_stats.exact_cpu_seconds(system_stats.process_tree(pid))
