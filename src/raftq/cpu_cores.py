"""`usable_cores`: how many cores this process may use.

A container or a service often has fewer than its machine: a CPU quota of its control group, or a set of cores.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path


def usable_cores(root: Path = Path("/")) -> int:
    """root: the folder that has `proc` and `sys`."""
    cores = os.cpu_count() or 1
    if hasattr(os, "sched_getaffinity"):  # not on macOS
        cores = min(cores, len(os.sched_getaffinity(0)))
    return math.ceil(min([cores, *_quotas(root)]))


def _quotas(root: Path) -> Iterator[float]:
    """Return the quotas of the control group and of those around it, in cores."""
    try:
        groups = (root / "proc/self/cgroup").read_text().splitlines()
    except (OSError, ValueError):  # not on macOS
        return
    for line in groups:
        _, controllers, path = line.split(":", 2)
        if controllers and "cpu" not in controllers.split(","):
            continue
        mount = root / "sys/fs/cgroup" / ("cpu" if controllers else "")
        group = mount / path.lstrip("/")  # a container may see its own group as `mount`, and only this
        yield from (_quota(each) for each in (group, *group.parents) if each.is_relative_to(mount))


def _quota(group: Path) -> float:
    for names in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # versions 2 and 1
        with suppress(OSError, ValueError):  # no such file, or `max`
            quota, period = (int(number) for name in names for number in (group / name).read_text().split())
            if quota > 0:
                return quota / period
    return math.inf
