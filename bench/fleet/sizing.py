"""Measures what a node needs for steady rates of jobs, and the disk space of a waiting message."""

from __future__ import annotations

import secrets
import time
from pathlib import Path
from typing import Annotated, Final

import msgspec

from raftq.bench import bodies, cluster, load_generator, system_stats
from raftq.bench.connection import Connection, encode_request
from raftq.bench.fleet import workers as fleet
from raftq.bench.report import BenchmarkResult, Row, Table, print_progress
from raftq.bench.request_scripts import Conversation, Done

RATES: Final = (10, 100, 1000)
JOB_BYTES: Final = 2048
WAITING_BYTES: Final = (100, 1400, JOB_BYTES, 4200, 20_480)
_WORKERS: Final = 4


def run(
    folder: Path,
    *,
    seconds: Annotated[int, "per rate"] = 20,
    messages: Annotated[int, "waiting, of each size"] = 1000,
) -> BenchmarkResult:
    """Measure the CPU, memory, IOPS and disk space that a node needs."""
    with cluster.running(folder, 1) as nodes:
        disk_bytes = {size: _bytes_on_disk(nodes.leader(), size, messages) for size in WAITING_BYTES}
    with cluster.running(folder) as nodes, fleet.running(nodes, _WORKERS, ["jobs"]) as status:
        rows = [_measure(nodes, status, rate, seconds, disk_bytes[JOB_BYTES]) for rate in RATES]
    head = ("jobs per second", "completed", "leader's cores", "heap, MB", "write IOPS", "GB written a day")
    parts = (
        Table((*head, "GB for an hour's backlog"), rows),
        "The figures are for one of three nodes, with the archive on. Each job is 2 KiB of JSON, and is enqueued on "
        f"its own, with a request id. {_WORKERS} Python workers lease and ack the jobs. The writes are a third of what "
        f"reached the shared disk in {seconds} s, including the file system's journal.",
        Table(("bytes of a body", *(f"{size:,}" for size in disk_bytes)), [("bytes on disk", *disk_bytes.values())]),
        f"The second table is for {messages:,} waiting messages that arrived one by one. It and the backlog "
        "are for bodies that do not shrink, such as encrypted ones.",
    )
    return BenchmarkResult(parts, [])


def _measure(nodes: cluster.Cluster, status: fleet.FleetStatus, rate: int, seconds: int, disk_bytes: float) -> Row:
    print_progress(f"{rate} jobs a second")
    leader = nodes.leader()
    count = len(nodes.nodes())

    def totals() -> tuple[float, ...]:
        return status.completed, system_stats.cpu_seconds(leader.pid), *system_stats.device_writes(nodes.folder)

    with load_generator.running(leader.api_url, _produce, connections=64, rate=rate):
        time.sleep(1)
        before = totals()
        with system_stats.sampled(lambda: system_stats.anonymous_bytes([leader.pid])) as heap:
            time.sleep(seconds)
        jobs, cores, writes, written = ((now - then) / seconds for now, then in zip(totals(), before, strict=True))
    daily_gb = written / count * 86_400 / 1e9
    backlog_gb = rate * 3600 * disk_bytes / 1e9
    return rate, jobs, cores, max(heap) / 1e6, writes / count, daily_gb, backlog_gb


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
