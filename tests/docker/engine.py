"""Use the running Docker engine, or start one for the tests."""

import os
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_START_SECONDS = 60.0


class Missing(Exception):
    """Something that Docker needs is missing. The message says how to get it."""


@contextmanager
def running(folder: Path) -> Iterator[None]:
    """Start an engine unless one answers. Its log goes into `folder`. Raises Missing."""
    if shutil.which("docker") is None:
        raise Missing("docker is not installed (Debian: apt-get install docker.io)")
    if _answers():
        yield
        return
    if os.geteuid() != 0 or shutil.which("dockerd") is None:
        raise Missing("no Docker engine answers: start one, or run as root with dockerd installed")
    # Separate files: those of a killed engine would prevent the start.
    command = ["dockerd", "--log-level=warn", f"--pidfile={folder / 'docker.pid'}", f"--exec-root={folder / 'run'}"]
    with (folder / "dockerd.log").open("wb") as log:
        engine = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
    try:
        deadline = time.monotonic() + _START_SECONDS
        while not _answers():
            if engine.poll() is not None or time.monotonic() > deadline:
                raise Missing(f"dockerd does not start: {(folder / 'dockerd.log').read_text()[-500:]}")
            time.sleep(0.1)
        yield
    finally:
        engine.terminate()
        engine.wait(_START_SECONDS)


def _answers() -> bool:
    return subprocess.run(["docker", "info"], capture_output=True, check=False, timeout=30).returncode == 0
