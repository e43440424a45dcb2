"""`make bench NAME=writes`: the bytes that a node writes to its disk for each job, at a low and steady rate.

Only a block device counts what really reaches a disk, including whole pages and the file system's journal. So the data
of two nodes is moved to ext4 file systems on loop devices, which needs root. One node gets a single device. The other
gets one each for its log, its archive and the rest, which is mostly the tables.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Annotated, Final

from raftq import AsyncClient
from raftq.bench import bodies, cluster, system_stats
from raftq.bench.cluster import Cluster, Node
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import BenchmarkResult, Row, Table, print_progress
from raftq.bench.thresholds import at_most

#: Jobs per second.
RATES: Final = (10, 100)
_WORKERS: Final = 4
#: Shorter than the warm-up, so that each measurement includes the work that is due at a lease's deadline.
_LEASE_SECONDS: Final = 4
_WARM_UP_SECONDS: Final = 6
_BODY: Final = bodies.order(2048)
_COLUMNS: Final = ("KB in total", "log", "tables", "archive", "log entries")
_TOTAL, _LOG, _TABLES, _ARCHIVE, _ENTRIES = _COLUMNS
_THIS: Final = "this"
#: The file systems are initialized at once, because the kernel would otherwise do that during the measurement.
_MKFS: Final = "mkfs.ext4 -q -b4096 -N2000 -J size=16 -E lazy_itable_init=0,lazy_journal_init=0"
_IMAGE_BYTES: Final = 2 << 30

#: A value for each of `_COLUMNS`.
Counts = dict[str, float]


def run(
    folder: Path,
    *,
    seconds: Annotated[int, "per measurement"] = 30,
    source: Annotated[str, "another checkout of raftq, to measure in the same way"] = "",
) -> BenchmarkResult:
    """Measure the bytes that a node writes for each job of 2 KiB."""
    if source and not Path(source, "src/raftq").is_dir():
        raise SystemExit(f"{source} is not a checkout of raftq: it has no src/raftq")
    if os.geteuid() or not shutil.which("mkfs.ext4"):
        raise SystemExit("this benchmark mounts loop devices: run it as root, with e2fsprogs installed")
    checkouts = {_THIS: Path(__file__).resolve().parents[1]} | ({"other": Path(source).resolve()} if source else {})
    results: dict[tuple[str, int], Counts] = {}
    for name, checkout in checkouts.items():
        environment = {"PYTHONPATH": str(checkout / "src"), "RAFTQ_ARCHIVE_SECONDS": "1d"}
        with (
            cluster.running(folder, raftq=(sys.executable, "-P", "-m", "raftq.cli"), environment=environment) as nodes,
            _on_devices(nodes) as count,
        ):
            for rate in RATES:
                print_progress(f"{name} checkout, {rate} jobs per second")
                urls = [node.api_url for node in nodes.nodes()]
                results[name, rate] = asyncio.run(_run_jobs(urls, rate, seconds, count))
                print_progress("  " + ", ".join(f"{key}: {value:.1f}" for key, value in results[name, rate].items()))
    return build_result(results)


def build_result(results: dict[tuple[str, int], Counts]) -> BenchmarkResult:
    """`results` has the counts per job, by checkout and rate."""
    rows: list[Row] = [
        (f"{rate} jobs per second" + ("" if name == _THIS else ", other checkout"), *map(counts.get, _COLUMNS))
        for (name, rate), counts in results.items()
    ]
    text = (
        f"The Python client enqueues JSON objects of 2 KiB at a steady rate, and {_WORKERS} waiting workers ack them. "
        "The archive is on. The bytes are those that one node writes to its block device, including ext4's journal. "
        "The total comes from a node with one device, and the parts from a node with a device for each part. Each "
        "device has its own journal, so the parts may add up to more than the total."
    )
    threshold = at_most(f"written at {RATES[0]} jobs per second", results[_THIS, RATES[0]][_TOTAL], 20, "KB per job")
    return BenchmarkResult((Table(("for each job", *_COLUMNS), rows), text), [threshold])


@contextmanager
def _on_devices(nodes: Cluster) -> Iterator[Callable[[], Counts]]:
    """Move the data of two nodes to loop devices, and yield a function that returns the counts so far."""
    whole, split, _ = nodes.nodes()
    [log] = split.data.glob("log.*")
    folders = {_TOTAL: whole.data, _TABLES: split.data, _LOG: log, _ARCHIVE: split.data / "archive"}

    def count() -> Counts:
        entries = max(view["applied_index"] or 0 for view in nodes.view(nodes.leader())["nodes"])
        return {name: system_stats.device_writes(path)[1] / 1000 for name, path in folders.items()} | {
            _ENTRIES: entries
        }

    # The images are in memory, so that the speed of the disk does not decide how many jobs share a write.
    with tempfile.TemporaryDirectory(dir="/dev/shm") as images, ExitStack() as mounts:
        _stop(nodes, whole, split)
        for number, path in enumerate(folders.values()):
            mounts.enter_context(_moved_to_device(path, Path(images, str(number))))
        nodes.start(whole)
        nodes.start(split)
        mounts.callback(_stop, nodes, whole, split)
        cluster.wait_until(nodes.is_converged, "the nodes run on their devices")
        yield count


def _stop(nodes: Cluster, *stopped: Node) -> None:
    for node in stopped:
        if running := nodes.node(node.id):
            os.kill(running.pid, signal.SIGKILL)
    cluster.wait_until(lambda: not any(nodes.node(node.id) for node in stopped), "the nodes have exited")


@contextmanager
def _moved_to_device(folder: Path, image: Path) -> Iterator[None]:
    """Mount a new file system on `folder`, with a copy of the folder's content."""
    content = image.with_suffix(".content")
    folder.mkdir(exist_ok=True)
    _run("cp", "--archive", folder, content)
    image.touch()
    os.truncate(image, _IMAGE_BYTES)
    _run(*_MKFS.split(), image)
    _run("mount", "-o", "loop", image, folder)
    try:
        (folder / "lost+found").rmdir()
        _run("cp", "--archive", f"{content}/.", folder)
        yield
    finally:
        _run("umount", "--lazy", folder)


def _run(*command: str | Path) -> None:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchmarkError(f"{command[0]} has failed: {done.stderr.strip()}")


async def _run_jobs(urls: list[str], rate: int, seconds: int, count: Callable[[], Counts]) -> Counts:
    """Enqueue and finish `rate` jobs per second, and return the counts per job after the warm-up."""
    name = f"jobs-{rate}"
    acked = 0

    async def work() -> None:
        nonlocal acked
        async with AsyncClient(urls) as client:
            async for delivery in client.queue(name).consume(lease_seconds=_LEASE_SECONDS):
                await delivery.ack()
                acked += 1

    async def produce(jobs: int) -> None:
        start = time.monotonic()
        async with asyncio.TaskGroup() as enqueues:
            for number in range(1, jobs + 1):
                await asyncio.sleep(start + number / rate - time.monotonic())
                enqueues.create_task(queue.enqueue(_BODY))

    async with AsyncClient(urls) as client, asyncio.TaskGroup() as tasks:
        queue = client.queue(name)
        await queue.enqueue(_BODY)
        workers = [tasks.create_task(work()) for _ in range(_WORKERS)]
        await produce(rate * _WARM_UP_SECONDS)
        before = count()
        acked_before = acked
        await produce(rate * seconds)
        after = count()
        jobs = acked - acked_before
        for worker in workers:
            worker.cancel()
    if jobs < 0.9 * rate * seconds:
        raise BenchmarkError(f"the workers finished only {jobs} of {rate * seconds} jobs: use an idle machine")
    return {key: (after[key] - before[key]) / jobs for key in after}
