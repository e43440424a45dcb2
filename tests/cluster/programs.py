"""Helpers for the fixture `start`, which starts Python programs."""

import subprocess
from collections.abc import Callable

from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until

Start = Callable[..., subprocess.Popen[str]]


def done(process: subprocess.Popen[str]) -> list[str]:
    """Wait for the process to succeed, and return the lines that it printed."""
    printed, _ = process.communicate()
    assert process.returncode == 0, printed
    return printed.splitlines()


def serves(process: subprocess.Popen[str], url: str) -> None:
    def answers() -> bool:
        assert process.poll() is None
        try:
            return http_probe.request("GET", url, seconds=5).status < 500
        except OSError:
            return False

    wait_until(answers, 60, f"{url} answers")
