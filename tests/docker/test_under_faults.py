"""A chaos run on containers of the image, as its user would make one."""

import asyncio
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from raftq.chaos.clusters import docker, loopback_disk
from raftq.chaos.clusters.cluster import CLIENTS
from raftq.chaos.clusters.docker import DockerCluster
from tests.docker.composed import IMAGE, Composed

pytestmark = pytest.mark.docker


@pytest.mark.timeout(240)
@pytest.mark.skipif(os.geteuid() != 0, reason="the disks of the containers are mounted, which takes root")
def test_nothing_is_lost_while_nodes_are_killed_and_cut_off(built: Composed, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "raftq.cli", "chaos", "run", "--cluster", "docker", "--nemesis", "kill,partition"]
    command += ["--seconds", "60", "--seed", "7", "--out", str(tmp_path / "run")]
    ended = subprocess.run(command, env={**os.environ, "RAFTQ_IMAGE": IMAGE}, capture_output=True, text=True)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    assert (tmp_path / "run" / "report.html").exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="the disks of the containers are mounted, which takes root")
async def test_a_node_that_is_being_killed_is_started_when_it_is_gone(
    built: Composed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As by two nemeses at once: it was held to have ended by itself."""
    monkeypatch.setenv("RAFTQ_IMAGE", IMAGE)
    struck = DockerCluster(tmp_path, 1)
    try:
        await struck.set_up()
        killing = asyncio.create_task(struck.kill("n1"))
        await asyncio.sleep(0)  # it has begun
        await struck.start("n1")
        await killing
        assert await struck.poll_exits() == []
        assert struck.is_up("n1")
    finally:
        await struck.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="the disks of the containers are mounted, which takes root")
async def test_a_node_may_end_while_its_links_are_cut(
    built: Composed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """There is no packet filter to change any more: that broke the run off."""
    monkeypatch.setenv("RAFTQ_IMAGE", IMAGE)
    struck = DockerCluster(tmp_path, 1)

    async def too_late(*words: str, stdin: bytes) -> None:
        await struck.kill("n1")
        await loopback_disk.run_command(*words, stdin=stdin)

    try:
        await struck.set_up()
        monkeypatch.setattr(docker, "run_command", too_late)
        await struck.cut([(CLIENTS, "n1")])
        assert not struck.is_up("n1")
    finally:
        await struck.close()


@pytest.mark.skipif(os.geteuid() != 0, reason="the disks of the containers are mounted, which takes root")
async def test_a_disk_that_is_freed_while_it_hangs_can_go_on(
    built: Composed, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Who freed it waited in the event loop, which alone could let it go on: for ever."""
    monkeypatch.setenv("RAFTQ_IMAGE", IMAGE)
    struck = DockerCluster(tmp_path, 1)
    thaw = ["fsfreeze", "--unfreeze", str(tmp_path / "n1")]
    rescue = threading.Timer(10, subprocess.run, [thaw])  # nothing else ends such a wait
    try:
        await struck.set_up()
        await struck.fill_disk("n1", leave_bytes=64 << 20)
        await struck.hang_disk("n1", hangs=True)
        rescue.start()
        freeing = asyncio.create_task(struck.free_disk("n1"))
        await asyncio.sleep(0)  # it has begun
        await struck.hang_disk("n1", hangs=False)  # fails when that was done for it
        await freeing
        assert not (tmp_path / "n1" / "ballast").exists()
    finally:
        rescue.cancel()
        await struck.close()
