"""Limits processes to a fraction of a CPU core each, with cgroups (version 1 or 2; needs root)."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
#: Period of the CPU quota. It is short, so that a process that has used up its quota is throttled only for
#: milliseconds.
PERIOD_US = 10_000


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
