"""Starts a Kubernetes of one machine in namespaces of its own. Nothing in them gets the user's environment."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from raftq.node.local.polling import wait_until
from tests.docker import engine, images

_CGROUPS = Path("/sys/fs/cgroup")
_PROGRAMS = ("kubelet", "kube-apiserver", "kubectl", "etcd", "containerd", "iptables", "conntrack", "tc", "openssl")
_PATH = f"{Path(sys.executable).parent}:{images.ROOT}/.venv/kubernetes/bin:/usr/sbin:/usr/bin:/sbin:/bin"
_NAMESPACES = ("--net", "--mount", "--uts", "--pid")
#: The tags of the newest release and of these sources.
OLD, NEW = "drill-old", "drill-new"
#: An application's image, with the task `double`.
SHOP = "registry.example/shop:1"
_TASKS = """
from raftq import Worker

worker = Worker()

@worker.task(queue="jobs", result_seconds=3600)
def double(number: int) -> int:
    return 2 * number
"""


class Lab(NamedTuple):
    #: Contains `log/`, `volumes/`, and the sources of the newest release in `release/`.
    folder: Path
    #: The beginning of a command that runs in the namespaces.
    enter: list[str]
    environment: dict[str, str]


@contextmanager
def running(folder: Path) -> Iterator[Lab]:
    assert os.geteuid() == 0, "the drill creates namespaces, so it needs root"
    assert (_CGROUPS / "cpuset").is_dir(), "the drill needs cgroups v1: boot with systemd.unified_cgroup_hierarchy=0"
    missing = [program for program in (*_PROGRAMS, "/usr/lib/cni/bridge") if not shutil.which(program, path=_PATH)]
    assert not missing, f"{', '.join(missing)} not found: see `drill-kubernetes` in the Makefile"
    _save_images(folder)
    environment = {"PATH": _PATH, "HOME": str(folder), "KUBECONFIG": str(folder / "kubeconfig")}
    log = folder / "machine.log"
    with _cgroup() as cgroup, log.open("w") as out:
        script = [str(Path(__file__).with_name("machine.sh")), cgroup, sys.executable]
        command = ["unshare", *_NAMESPACES, "--fork", "--mount-proc", "--kill-child", *script]
        with subprocess.Popen(
            command, cwd=folder, env=environment, stdin=subprocess.PIPE, stdout=out, stderr=out
        ) as machine:
            wait_until(lambda: machine.poll() is not None or (folder / "ready").exists(), 1000, "Kubernetes")
            assert machine.poll() is None, log.read_text()
            pids = f"--pid=/proc/{machine.pid}/ns/pid_for_children"
            yield Lab(folder, ["nsenter", f"--target={machine.pid}", "--net", "--mount", "--uts", pids], environment)
    for large in ("containerd", "volumes"):
        shutil.rmtree(folder / large, ignore_errors=True)
    (folder / "images.tar").unlink()


def _save_images(folder: Path) -> None:
    old, new, pause = f"registry.example/raftq:{OLD}", f"registry.example/raftq:{NEW}", "registry.example/pause:1"
    with engine.running(folder):
        subprocess.run(["docker", "tag", images.build_release(folder / "release"), old], check=True)
        images.copy_sources(folder / "sources")
        images.build(folder / "sources", new)
        sleeper = f'FROM {new}\nENTRYPOINT ["sleep", "infinity"]\n'
        subprocess.run(["docker", "build", "--quiet", f"--tag={pause}", "-"], input=sleeper, text=True, check=True)
        _build_shop(folder / "shop", new)
        subprocess.run(["docker", "save", f"--output={folder / 'images.tar'}", old, new, pause, SHOP], check=True)


def _build_shop(context: Path, base_image: str) -> None:
    context.mkdir()
    (context / "tasks.py").write_text(_TASKS)
    (context / "Dockerfile").write_text(f"FROM {base_image}\nWORKDIR /shop\nCOPY tasks.py .\n")
    subprocess.run(["docker", "build", "--quiet", f"--tag={SHOP}", context], check=True)


@contextmanager
def _cgroup() -> Iterator[str]:
    """Create the parent of the pods' cgroups in each hierarchy, and yield its name."""
    name = f"raftq-drill-{os.getpid()}"
    groups = {hierarchy.resolve() / name for hierarchy in _CGROUPS.iterdir()}
    for group in groups:
        group.mkdir()
    try:
        for file in ("cpuset.cpus", "cpuset.mems"):
            (_CGROUPS / "cpuset" / name / file).write_text((_CGROUPS / "cpuset" / file).read_text())
        yield name
    finally:
        subprocess.run(["find", *groups, "-depth", "-type", "d", "-delete"], check=False)
