"""A cluster whose disks were full accepts messages again."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cluster import outdated_follower, small_disks
from tests.support.missing import skip_or_fail

pytestmark = pytest.mark.slow


@pytest.fixture
def mounts() -> None:
    """Skip the test where a process may not mount file systems of its own."""
    found = subprocess.run(small_disks.command("mount", "-t", "tmpfs", "none", "/mnt"), capture_output=True, text=True)
    if found.returncode != 0:
        skip_or_fail(found.stderr.strip())


@pytest.mark.usefixtures("mounts")
def test_a_cluster_whose_disks_were_full_is_emptied_and_filled_again(tmp_path: Path) -> None:
    """A node that was away catches up: with a snapshot, if the others have cut their logs."""
    run(small_disks.__name__, tmp_path)


@pytest.mark.usefixtures("mounts")
def test_a_follower_whose_disk_is_half_full_replaces_its_outdated_data(tmp_path: Path) -> None:
    run(outdated_follower.__name__, tmp_path)


def run(module: str, folder: Path) -> None:
    program = small_disks.command(sys.executable, "-m", module, str(folder))
    top = Path(__file__).parents[2]
    subprocess.run(program, check=True, cwd=top, env={**os.environ, "PYTHONPATH": str(top)})
