"""Run the commands of `features.toml`, each of which shows one feature, against a fresh cluster of three nodes.

`make test SUITE=compared`, or `python -m tests.cluster.features [WORD]` for the features with the word in their name.
Exits with 1 when a command failed.
"""

import os
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftq.common import defects
from raftq.common.free_ports import free_port
from tests.support.clusters import cluster_on_free_ports

ROOT = Path(__file__).parents[2]
COMMAND_SECONDS_MAX = 60.0


class Feature(NamedTuple):
    #: Kind of system that is known for the feature.
    system: str
    name: str
    #: Bash commands.
    command: str


def features() -> list[Feature]:
    systems = tomllib.loads(Path(__file__).with_name("features.toml").read_text(encoding="utf-8"))
    return [Feature(system, name, command) for system, found in systems.items() for name, command in found.items()]


def run(command: str, url: str) -> tuple[bool, str]:
    """Return whether the command succeeded on the node at `url`, and what it printed."""
    process = subprocess.Popen(
        ["bash", "-euo", "pipefail", "-c", command],
        cwd=ROOT,
        env=environment(url),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        printed, _ = process.communicate(timeout=COMMAND_SECONDS_MAX)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        printed, _ = process.communicate()
        return False, f"{printed}still running after {COMMAND_SECONDS_MAX:.0f} s"
    return process.returncode == 0, printed


def environment(url: str) -> dict[str, str]:
    """Return an environment in which `raftq` and `python` are those of this Python."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ.get("PATH", os.defpath)])
    added = {"PATH": path, "PYTHONPATH": str(ROOT / "src"), "RAFTQ_URL": url, "PORT": str(free_port())}
    return os.environ | added


@contextmanager
def fresh_cluster() -> Iterator[str]:
    """Start three nodes, and yield the URL of a follower."""
    with tempfile.TemporaryDirectory(prefix="features-") as folder:
        cluster = cluster_on_free_ports(Path(folder))
        try:
            cluster.start_all()
            leader = cluster.wait_ready()
            yield next(cluster.url(node) for node in cluster.running if node != leader)
        finally:
            cluster.close()


def main(words: list[str]) -> int:
    failed = 0
    with fresh_cluster() as url:
        for feature in features():
            if not all(word.lower() in f"{feature.system} {feature.name}".lower() for word in words):
                continue
            began = time.monotonic()
            works, printed = run(feature.command, url)
            print(f"{'ok    ' if works else 'FAILED'} {feature.name} ({time.monotonic() - began:.1f} s)", flush=True)
            if not works:
                failed += 1
                print(f"{feature.command}\n{printed}", flush=True)
    print(f"{failed} commands failed" if failed else "every command succeeded")
    return min(failed, 1)


if __name__ == "__main__":
    with defects.forbid():
        sys.exit(main(sys.argv[1:]))
