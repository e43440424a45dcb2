"""Limits processes to a fraction of a CPU core each, with cgroups (version 1 or 2; needs root) or signals."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from raftq.bench.system_stats import cpu_seconds

ROOT = Path("/sys/fs/cgroup")
#: Period of the CPU quota. It is short, so that a process that has used up its quota is throttled only for
#: milliseconds.
PERIOD_US = 10_000
#: A throttled process can save up this much CPU time.
_BURST_SECONDS = 0.03


@contextmanager
def limit_cpu(pids: Iterable[int], cores: float) -> Iterator[None]:
    """Limit the CPU use of each process to `cores` until the `with` block exits."""
    is_cgroup_v2 = (ROOT / "cgroup.controllers").exists()
    parent = ROOT if is_cgroup_v2 else ROOT / "cpu"
    if is_cgroup_v2:
        (ROOT / "cgroup.subtree_control").write_text("+cpu")
    created: list[tuple[int, Path]] = []
    try:
        for pid in pids:
            group = parent / f"raftq-bench-{pid}"
            group.mkdir()
            created.append((pid, group))
            quota_us = round(cores * PERIOD_US)
            if is_cgroup_v2:
                (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
            else:
                (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
                (group / "cpu.cfs_quota_us").write_text(str(quota_us))
            (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        for pid, group in created:
            if Path(f"/proc/{pid}").exists():
                (parent / "cgroup.procs").write_text(str(pid))
            group.rmdir()


def throttle(pids: Sequence[int], cores: float) -> Generator[None, None, None]:
    """Limit each process to `cores` by stopping it, which needs no root. Each iteration takes one period.

    Close the generator to lift the limit.
    """
    used = {pid: cpu_seconds(pid) for pid in pids}
    credit = dict.fromkeys(pids, 0.0)
    last = time.monotonic()
    try:
        while True:
            time.sleep(PERIOD_US / 1e6)
            now = time.monotonic()
            for pid in pids:
                before = used[pid]
                used[pid] = cpu_seconds(pid)
                credit[pid] = min(credit[pid] + cores * (now - last) - (used[pid] - before), _BURST_SECONDS)
                os.kill(pid, signal.SIGCONT if credit[pid] > 0 else signal.SIGSTOP)
            last = now
            yield
    finally:
        for pid in pids:
            os.kill(pid, signal.SIGCONT)
