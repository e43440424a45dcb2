"""Starts `raftq node` as a child process, and waits until it is ready."""

import json
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

#: Command that runs the `raftq` program of this installation.
RAFTQ = (sys.executable, "-P", "-m", "raftq.cli")
_TAIL_BYTES = 64 << 10


class NotStarted(RuntimeError):
    """A node exited during startup with `code`, for the reason in the message."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(f"the node did not start: {reason}")
        self.code = code
        self.reason = reason


def spawn_node(
    flags: Sequence[str], log: Path, *, raftq: Sequence[str] = RAFTQ, **options: Any
) -> subprocess.Popen[bytes]:
    """Start a node in its own process group, so that Ctrl-C reaches only the parent. Append its output to `log`.

    The node stops when its standard input closes, which also happens whenever the parent exits.

    raftq: the command of another installation. options: passed to Popen.
    """
    with log.open("ab") as output:
        return subprocess.Popen(  # noqa: S603 - our own program
            [*raftq, "node", "--until-stdin-closes", *flags],
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            process_group=0,
            **options,
        )


def wait_until_ready(process: subprocess.Popen[bytes], log: Path, seconds: float = 60.0) -> str:
    """Return the URL of the node's API once it has a leader. `log` must contain only this process's output, in JSON.

    Raises NotStarted if the node exits, or another RuntimeError if it is not ready in time.
    """
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        if process.poll() is not None:
            raise NotStarted(process.returncode, last_event(log))
        lines = log.read_text(errors="replace").splitlines()
        if any('"event": "ready"' in line for line in lines):
            started = next(line for line in lines if '"event": "started"' in line)
            return str(json.loads(started)["api"])
        time.sleep(0.005)
    raise RuntimeError(f"the node was not ready within {seconds:g} s: {last_line(log)}")


def last_event(log: Path) -> str:
    """Return the `event` text of the last line of a JSON log.

    An error from before logging was set up is plain text, and is returned as it is.
    """
    line = last_line(log)
    try:
        return str(json.loads(line)["event"])
    except ValueError, TypeError, KeyError:
        return line


def last_line(log: Path) -> str:
    """Return the last line of a node's log. A user may have deleted the log."""
    try:
        with log.open("rb") as file:
            file.seek(max(0, file.seek(0, 2) - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").strip().splitlines()
    except OSError as error:
        return f"cannot read {log}: {error.strerror}"
    return lines[-1] if lines else "its log is empty"
