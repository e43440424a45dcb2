"""Measures what a node needs for steady rates of jobs, and the disk space of a waiting message."""

import secrets
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Annotated, Final

import msgspec

from raftq.bench import bodies, brokers, cluster, load_generator, system_stats
from raftq.bench.connection import Connection, encode_request
from raftq.bench.everyday import application, programs
from raftq.bench.fleet import workers as fleet
from raftq.bench.report import BenchmarkResult, Row, Table, print_progress
from raftq.bench.request_scripts import Conversation, Done

JOB_BYTES: Final = 2048
WAITING_BYTES: Final = (100, 1400, JOB_BYTES, 4200, 20_480)
#: A node remembers a request id for 300 s. Only then does its memory stop growing, and the cleanup of the ids begin.
WARM_UP_SECONDS: Final = 315
#: An idle cluster has no request ids to wait for.
_IDLE_WARM_UP_SECONDS: Final = 10
_WORKERS: Final = 4
_HEAD: Final = (
    "jobs per second",
    "completed",
    "leader's cores",
    "heap, MB",
    "log entries per job",
    "write IOPS",
    "GB written a day",
    "GB for an hour's backlog",
)


def run(
    folder: Path,
    *,
    seconds: Annotated[int, "per rate"] = 60,
    warmup: Annotated[int, "seconds at each rate before its measurement"] = WARM_UP_SECONDS,
    rates: Annotated[str, "jobs per second, separated by commas"] = "0,1,10,100,1000",
    messages: Annotated[int, "waiting, of each size"] = 1000,
    source: Annotated[str, "another checkout of raftq, whose nodes are measured instead"] = "",
) -> BenchmarkResult:
    """Measure the CPU, memory, IOPS and disk space that a node needs."""
    if not all(rate.isdecimal() for rate in rates.split(",")):
        raise SystemExit(f"--rates is {rates!r}: give whole numbers, such as 0,1,10")
    checkout = brokers.find_checkout(source) if source else brokers.CHECKOUT
    command = (sys.executable, "-P", "-m", "raftq.cli")
    environment = {"PYTHONPATH": str(checkout / "src")}

    with cluster.running(folder, 1, raftq=command, environment=environment) as nodes:
        disk_bytes = {size: _bytes_on_disk(nodes.leader(), size, messages) for size in WAITING_BYTES}

    with cluster.running(folder, raftq=command, environment=environment) as nodes:
        application.leave_a_retry(nodes.leader().api_url, "jobs")
        with fleet.running(nodes, _WORKERS, ["jobs"]) as status:
            rows = [
                _measure(nodes, status, int(rate), warmup=warmup, seconds=seconds, disk_bytes=disk_bytes[JOB_BYTES])
                for rate in rates.split(",")
            ]

    parts = (
        Table(_HEAD, rows),
        (
            "The figures are for one of three nodes, with the archive on. Each job is 2 KiB of JSON, and is enqueued "
            f"on its own, with a request id. {_WORKERS} Python workers lease and ack the jobs, and one retry waits. "
            f"Jobs arrive at random times and from another address than the workers', from {warmup} s before the "
            f"measurement. The writes are a third of what reached the shared disk in {seconds} s, including the file "
            "system's journal."
        ),
        Table(("bytes of a body", *(f"{size:,}" for size in disk_bytes)), [("bytes on disk", *disk_bytes.values())]),
        (
            f"The second table is for {messages:,} waiting messages that arrived one by one. It and the backlog "
            "are for bodies that do not shrink, such as encrypted ones."
        ),
    )
    return BenchmarkResult(parts, [])


def _measure(
    nodes: cluster.Cluster, status: fleet.FleetStatus, rate: int, *, warmup: int, seconds: int, disk_bytes: float
) -> Row:
    print_progress(f"{rate} jobs a second")
    leader = nodes.leader()
    count = len(nodes.nodes())

    def totals() -> tuple[float, ...]:
        entries = max(view["applied_index"] or 0 for view in nodes.view(leader)["nodes"])
        cpu_seconds = system_stats.cpu_seconds(leader.pid)
        return status.completed, entries, cpu_seconds, *system_stats.device_writes(nodes.folder)

    sources = [programs.PRODUCER_ADDRESS]
    load = load_generator.running(
        leader.api_url, _produce, connections=64, rate=rate, sources=sources, random_arrivals=True
    )
    with load if rate else nullcontext():
        time.sleep(warmup if rate else min(warmup, _IDLE_WARM_UP_SECONDS))
        before = totals()
        with system_stats.sampled(lambda: system_stats.anonymous_bytes([leader.pid])) as heap:
            time.sleep(seconds)
        after = totals()

    jobs, entries, cores, writes, written = ((now - then) / seconds for now, then in zip(after, before, strict=True))
    entries_per_job = entries / jobs if jobs else None
    daily_gb = written / count * 86_400 / 1e9
    backlog_gb = rate * 3600 * disk_bytes / 1e9
    return rate, jobs, cores, max(heap) / 1e6, entries_per_job, writes / count, daily_gb, backlog_gb


def _produce(_connection_index: int) -> Conversation:
    body = msgspec.Raw(msgspec.json.encode(bodies.order(JOB_BYTES)))
    while True:
        yield encode_request("POST", "/v1/queues/jobs/messages", {"body": body, "request_id": secrets.token_hex(16)})
        yield Done()


def _bytes_on_disk(node: cluster.Node, size: int, messages: int) -> float:
    def used_bytes() -> int:
        allocated = system_stats.allocated_bytes(node.data / "data.mdb")
        return allocated - int(node.metric("raftq_disk_reusable_bytes"))

    print_progress(f"waiting messages of {size} bytes")
    before = used_bytes()
    content = {"body": bodies.ciphertext(size)}
    with Connection(node.api_url) as connection:
        for _ in range(messages):
            connection.json("POST", f"/v1/queues/waiting-{size}/messages", content)
    return (system_stats.wait_until_stable(used_bytes) - before) / messages
