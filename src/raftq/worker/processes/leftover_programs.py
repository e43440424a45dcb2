"""Warns of programs that outlive the timeout of their job, and so may run beside its retry.

They are not killed, since the handler's process may keep one for its later jobs, such as a browser.
"""

import os
import sys
import time
from contextlib import suppress
from pathlib import Path

from raftq.client.log import Log

#: Positions in /proc/PID/stat, after the name of the program.
_STATE = 0
_GROUP = 2
_START_TICKS = 19


def warn(handler_name: str, job_seconds: float) -> None:
    """Called in a handler's process after a timeout. Only Linux lists the programs."""
    if pids := _started_within(job_seconds):
        Log("raftq.worker").warning(
            "%s has timed out, but programs that it started are still running (%s): end them in a `finally` block",
            handler_name,
            ", ".join(pids),
        )


def _started_within(seconds: float) -> list[str]:
    """Return the ids of the other live processes of this process group that are at most `seconds` old."""
    if sys.platform != "linux":
        return []
    since = time.clock_gettime(time.CLOCK_BOOTTIME) - seconds
    pids = []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, IndexError):  # the process has exited
            fields = (path / "stat").read_bytes().rpartition(b")")[2].split()
            is_member = int(fields[_GROUP]) == os.getpgrp() and int(path.name) != os.getpid()
            started_at = (int(fields[_START_TICKS]) + 1) / os.sysconf("SC_CLK_TCK")
            if is_member and fields[_STATE] != b"Z" and started_at >= since:
                pids.append(path.name)
    return pids
