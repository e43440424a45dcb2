"""Measures the CPU, memory, disk use and commits of processes, and describes the machine.

Reads /proc and `/metrics`.
"""

import math
import os
import platform
import re
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path

from raftq.common.percentiles import percentile

#: Metric that counts commits to the Raft log, with one fdatasync each. It excludes checkpoints of the tables, of which
#: there are at most five a second.
COMMITS_METRIC = "raftq_commit_seconds_count"
#: Metric of the total time spent in commits to the Raft log.
COMMIT_SECONDS_METRIC = "raftq_commit_seconds_sum"

MIB = 1 << 20

_TICKS = os.sysconf("SC_CLK_TCK")


def median(values: Iterable[float]) -> float:
    return percentile(sorted(values), 0.5)


def medians(rounds: Iterable[Iterable[float]]) -> list[float]:
    """Return the median of each column."""
    return [median(column) for column in zip(*rounds, strict=True)]


def cpu_seconds(pid: int) -> float:
    """User and system time of all threads of the process so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / _TICKS


def exact_cpu_seconds(pids: Iterable[int]) -> float:
    """Return the CPU time of those processes that still exist. Unlike `cpu_seconds`, it is not rounded to ticks."""
    seconds = 0.0
    for pid in pids:
        with suppress(OSError):
            seconds += time.clock_gettime(~pid << 3 | 2)  # the clock of clock_getcpuclockid(3)
    return seconds


def process_tree(pid: int) -> list[int]:
    """Return a process and its descendants, including those with a session of their own."""
    parents = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has exited
            parents[int(folder.name)] = int((folder / "stat").read_text().rpartition(")")[2].split()[1])
    tree = [pid]
    for member in tree:
        tree.extend(child for child, parent in parents.items() if parent == member)
    return tree


def cores(pid: int, seconds: float) -> float:
    """Measure the CPU use of the process over the next `seconds`."""
    start = time.monotonic()
    before = cpu_seconds(pid)
    time.sleep(seconds)
    return (cpu_seconds(pid) - before) / (time.monotonic() - start)


@dataclass(frozen=True)
class Memory:
    """Memory use in bytes. `pss` counts a page shared by n processes as 1/n, so it can be summed over processes.

    It includes mapped pages of the data file (`pss_file`), which the kernel can reclaim.
    """

    rss: int
    pss: int
    pss_file: int

    def __add__(self, other: Memory) -> Memory:
        return Memory(self.rss + other.rss, self.pss + other.pss, self.pss_file + other.pss_file)


def parse_smaps(text: str) -> Memory:
    kib = {name: int(size) for name, size in re.findall(r"^(\w+): +(\d+) kB$", text, re.MULTILINE)}
    return Memory(kib["Rss"] * 1024, kib["Pss"] * 1024, kib["Pss_File"] * 1024)


def memory(pids: Iterable[int]) -> Memory:
    """Return the total memory use of these processes."""
    total = Memory(0, 0, 0)
    for pid in pids:
        total += parse_smaps(Path(f"/proc/{pid}/smaps_rollup").read_text())
    return total


def anonymous_bytes(pids: Iterable[int]) -> int:
    """Return the total anonymous memory (not backed by a file) of these processes.

    Cheap enough to sample during a measurement.
    """
    pages = "".join(Path(f"/proc/{pid}/status").read_text() for pid in pids)
    return sum(1024 * int(kib) for kib in re.findall(r"^RssAnon:\s+(\d+) kB$", pages, re.MULTILINE))


@contextmanager
def sampled(value: Callable[[], int]) -> Iterator[list[int]]:
    """Call `value` every 0.1 s in a thread until the `with` block exits. Yield the list that collects the samples."""
    samples = [value()]
    ended = threading.Event()

    def sample() -> None:
        while not ended.wait(0.1):
            samples.append(value())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield samples
    finally:
        ended.set()
        thread.join()


def allocated_bytes(folder: Path) -> int:
    """Return the disk space allocated to `folder`, in bytes.

    File sizes would be misleading, because the data file is sparse.
    """
    return sum(path.lstat().st_blocks for path in (folder, *folder.rglob("*"))) * 512


def written_bytes(pids: Iterable[int]) -> int:
    """Return the bytes that these processes have written to the page cache or a disk, in whole pages."""
    lines = [line for pid in pids for line in Path(f"/proc/{pid}/io").read_text().splitlines()]
    return sum(int(line.split()[1]) for line in lines if line.startswith("write_bytes:"))


def device_writes(folder: Path) -> tuple[float, float]:
    """Return the write requests and the written bytes of the block device under `folder`, or NaN if there is none.

    A process's own counters leave out the file system's journal, and include dirty pages that are never written.
    """
    device = folder.stat().st_dev
    path = Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    if not path.exists():
        return math.nan, math.nan
    fields = path.read_text().split()
    return int(fields[4]), int(fields[6]) * 512


def metric(text: str, name: str, default: float | None = None) -> float:
    """Return the sum of a metric over all label sets, from a page in the Prometheus text format.

    Raises KeyError if the metric is missing, and there is no default.
    """
    values = re.findall(rf"^{re.escape(name)}(?:{{[^}}]*}})? (\S+)", text, re.MULTILINE)
    if not values:
        if default is not None:
            return default
        raise KeyError(f"/metrics has no {name}")
    return sum(map(float, values))


def wait_until_stable(value: Callable[[], int], *, stable_seconds: float = 2.0, timeout_seconds: float = 30.0) -> int:
    """Return `value()` once it has not changed for `stable_seconds`, or at the latest after `timeout_seconds`."""
    last = value()
    since = time.monotonic()
    end = time.monotonic() + timeout_seconds
    while time.monotonic() < min(since + stable_seconds, end):
        time.sleep(0.1)
        now = value()
        if now != last:
            last = now
            since = time.monotonic()
    return last


@dataclass(frozen=True)
class SyncLatency:
    """Latency of appending 4 KiB to a file with fdatasync."""

    p50_ms: float
    p99_ms: float
    per_second: float


def sync_latency(folder: Path, seconds: float = 1.0) -> SyncLatency:
    durations: list[float] = []
    path = folder / "sync-latency"
    file = os.open(path, os.O_CREAT | os.O_WRONLY | os.O_APPEND)
    try:
        now = time.perf_counter()
        end = now + seconds
        while now < end:
            start = now
            os.write(file, b"x" * 4096)
            os.fdatasync(file)
            now = time.perf_counter()
            durations.append(now - start)
    finally:
        os.close(file)
        path.unlink()
    ordered = sorted(durations)
    return SyncLatency(percentile(ordered, 0.5) * 1e3, percentile(ordered, 0.99) * 1e3, len(durations) / sum(durations))


@dataclass(frozen=True)
class Machine:
    """The hardware and software on which a benchmark ran.

    The host name is left out, since the results do not depend on it.
    """

    cores: int
    #: CPU used by other programs just before the run.
    busy_cores: float
    processor: str
    memory_bytes: int
    system: str
    file_system: str
    sync: SyncLatency
    python: str
    versions: dict[str, str]
    commit: str


def describe_machine(folder: Path) -> Machine:
    """Return facts about this machine and the disk under `folder`. Takes two seconds, during which nothing else should
    run."""
    return Machine(
        cores=len(os.sched_getaffinity(0)),
        busy_cores=busy_cores(),
        processor=_processor(),
        memory_bytes=os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        system="Linux " + ".".join(platform.release().split(".")[:2]),
        file_system=file_system(folder, Path("/proc/mounts").read_text()),
        sync=sync_latency(folder),
        python=platform.python_version(),
        versions={name: version(name) for name in ("raftq", "aiohttp", "uvloop", "lmdb", "msgspec", "pysyncobj")},
        commit=current_commit(Path(__file__).resolve().parent),
    )


def busy_cores(seconds: float = 1.0) -> float:
    """Measure the CPU use of the whole machine over the next `seconds`."""
    before = busy_ticks(Path("/proc/stat").read_text())
    time.sleep(seconds)
    return (busy_ticks(Path("/proc/stat").read_text()) - before) / _TICKS / seconds


def busy_ticks(stat: str) -> int:
    """Return the busy CPU ticks in the text of /proc/stat: everything except idle and iowait."""
    user, nice, system, _idle, _waiting, *others = map(int, stat.splitlines()[0].split()[1:9])
    return user + nice + system + sum(others)


def _processor() -> str:
    match = re.search(r"^model name\s*: (.*)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return match[1] if match else platform.machine()


def file_system(folder: Path, mounts: str) -> str:
    """Return the file system type of the longest mount point above `folder`."""
    found = ("", "unknown")
    for line in mounts.splitlines():
        _, point, kind, *_ = line.split(" ")
        if folder.resolve().is_relative_to(point) and len(point) >= len(found[0]):
            found = (point, kind)
    return found[1]


def current_commit(checkout: Path) -> str:
    """Return the git commit of the code under test, with a + if there are uncommitted changes.

    Markdown files and pictures do not count, because each benchmark of a series changes a page.
    """
    git = shutil.which("git")
    if git is None:
        return "unknown"

    def output(*arguments: str) -> str:
        return subprocess.run([git, "-C", checkout, *arguments], capture_output=True, text=True, check=False).stdout

    commit = output("describe", "--always", "--exclude=*").strip() or "unknown"
    changes = output("status", "--porcelain", "--untracked-files=no", "--", ":/", ":/!*.md", ":/!docs/pictures")
    return f"{commit}+" if changes else commit
