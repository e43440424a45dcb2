"""Determines how many CPU cores this process may use.

A container or a service often has fewer than its machine, because of a cgroup CPU quota or a CPU affinity mask.
"""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cores(root: Path = Path("/")) -> int:
    """Return the number of usable cores, rounded up. root: the folder that contains `proc` and `sys`."""
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):  # missing on macOS
        cores = min(cores, len(os.sched_getaffinity(0)))
    return math.ceil(min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[float]:
    """Yield the CPU quotas of this process's cgroup and of its ancestors, in cores."""
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError, ValueError:  # macOS has no cgroups
        return
    for line in groups:
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        mount = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
        # Inside a container, this path may not exist, and `mount` itself is then the container's cgroup. The walk up
        # the parents covers that case.
        group = mount / path.lstrip("/")
        yield from (_quota(each) for each in (group, *group.parents) if each.is_relative_to(mount))


def _quota(group: Path) -> float:
    for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # cgroups v2 and v1
        with suppress(OSError, ValueError):  # the file is missing, or says `max` (no quota)
            quota, period = (int(number) for name in names for number in (group / name).read_text().split())
            if quota > 0:
                return quota / period
    return math.inf
