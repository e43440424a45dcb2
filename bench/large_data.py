"""Benchmark of routine operations on a large backlog, under load and with the memory limit of the deployments.

It needs root for the limit, and free disk space of about seven times the backlog.
"""

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import cluster, load_generator, request_scripts, system_stats, verification
from raftq.bench.connection import BenchmarkError, request_all
from raftq.bench.cpu_limits import ROOT
from raftq.bench.report import BenchmarkResult, Row, Table, mib, print_progress
from raftq.bench.thresholds import at_most

#: The limit of each node in `cluster.yml` and in Kubernetes. It includes the page cache.
MEMORY_BYTES: Final = 2 << 30
#: Rate of the load, in single-message enqueues per second.
RATE: Final = 100
_CHARACTERS = 10_000
_BATCH = 100
_CAUGHT_UP_ENTRIES: Final = 100
_STEP_SECONDS_MAX: Final = 7200.0


def run(
    folder: Path,
    *,
    megabytes: Annotated[int, "of message bodies on each node"] = 10_000,
    missed: Annotated[int, "megabytes of them arrive while a follower reboots"] = 500,
) -> BenchmarkResult:
    """Measure a follower's reboot, a verification, a backup, a restore and a new node, with a large backlog."""
    with ExitStack() as limits, cluster.running(folder) as nodes:
        steps = _Steps(nodes, lambda pid: limits.enter_context(_limited_memory(pid)))
        print_progress(f"enqueueing {megabytes:,} MB")
        steps.fill(megabytes - missed)
        follower = nodes.followers()[0]
        os.kill(follower.pid, signal.SIGKILL)
        steps.fill(missed)
        steps.measure(f"a follower returns, {missed:,} MB behind", lambda: steps.catch_up(follower.id, "start"))
        steps.measure("a verification", lambda: verification.verify(nodes))
        backup = nodes.folder / "backup"
        restored = nodes.folder / "restored"
        steps.measure("a backup", lambda: steps.raftq("backup", backup, "--url", steps.leader.api_url))
        steps.measure(
            "its restore, for one node", lambda: steps.raftq("restore", backup, "--data", restored, "--nodes=1")
        )
        backup.unlink()
        shutil.rmtree(restored)
        steps.measure("a new node", lambda: steps.catch_up("n4", "cluster", "add", "--no-wait"))
        stored = steps.leader.metric("raftq_disk_used_bytes")
    head = ("operation", "seconds", "CPU seconds of the nodes", "enqueue p99 ms", "largest heap, MiB")
    text = (
        f"Each node stores {mib(round(stored))} MiB in messages of {_CHARACTERS:,} bytes, and may use "
        f"{mib(MEMORY_BYTES)} MiB of memory, including its page cache. The leader receives {RATE} single enqueues "
        "per second throughout. All nodes share one disk. The verification is throttled."
    )
    elections = at_most("elections", steps.elections, 0, "without a fault of the leader")
    return BenchmarkResult([Table(head, steps.rows), text], [elections])


class _Steps:
    def __init__(self, nodes: cluster.Cluster, limit_memory: Callable[[int], object]) -> None:
        self._nodes = nodes
        self._limit_memory = limit_memory
        self.leader = nodes.leader()
        self.rows: list[Row] = []
        self.elections = 0
        for node in nodes.nodes():
            limit_memory(node.pid)

    def fill(self, megabytes: int) -> None:
        request = ("POST", "/v1/queues/backlog/messages", request_scripts.messages(_BATCH, _CHARACTERS))
        request_all(self.leader.api_url, [request] * (megabytes * 1_000_000 // (_BATCH * _CHARACTERS)))

    def raftq(self, *arguments: str | Path) -> None:
        if subprocess.run(
            [cluster.find_command("raftq"), *arguments], stdout=subprocess.DEVNULL, check=False
        ).returncode:
            raise BenchmarkError(f"raftq {arguments[0]} has failed")

    def catch_up(self, node_id: str, *command: str) -> None:
        """Start a node with this command, and wait until it votes and has caught up."""

        def has_caught_up() -> bool:
            view = self._nodes.view(self.leader)
            if view["leader"] != self.leader.id:
                raise BenchmarkError(f"the leader has changed while {node_id} was catching up")
            members = {member["id"]: member for member in view["nodes"]}
            behind = members[self.leader.id]["applied_index"] - (members[node_id]["applied_index"] or 0)
            return bool(members[node_id]["voter"] and members[node_id]["reachable"] and behind <= _CAUGHT_UP_ENTRIES)

        self.raftq(*command, node_id, "--data", self._nodes.folder)
        node = cluster.wait_until(lambda: self._nodes.node(node_id), f"{node_id} runs")
        assert node is not None
        self._limit_memory(node.pid)
        cluster.wait_until(
            has_caught_up, f"{node_id} has caught up", timeout_seconds=_STEP_SECONDS_MAX, pause_seconds=0.5
        )

    def measure(self, name: str, operation: Callable[[], None]) -> None:
        cpu_before = self._cpu_seconds()
        term = self.leader.metric("raftq_raft_term")
        with (
            load_generator.running(
                self.leader.api_url, request_scripts.enqueue("load"), rate=RATE, connections=8
            ) as load,
            system_stats.sampled(lambda: max(system_stats.anonymous_bytes([pid]) for pid in self._pids())) as heaps,
        ):
            began = time.monotonic()
            operation()
            ended = time.monotonic()
            latency = load.stop().require_success().between(began, ended).latency
        self.elections += round(self.leader.metric("raftq_raft_term") - term)
        cpu = sum(seconds - cpu_before.get(pid, 0.0) for pid, seconds in self._cpu_seconds().items())
        self.rows.append((name, ended - began, cpu, latency.p99_ms, mib(max(heaps))))
        print_progress(str(self.rows[-1]))

    def _pids(self) -> list[int]:
        return [node.pid for number in range(1, 5) if (node := self._nodes.node(f"n{number}"))]

    def _cpu_seconds(self) -> dict[int, float]:
        return {pid: system_stats.cpu_seconds(pid) for pid in self._pids()}


@contextmanager
def _limited_memory(pid: int) -> Iterator[None]:
    """Limit the process to MEMORY_BYTES with a cgroup of version 1 or 2. The process must end within the block."""
    if (ROOT / "cgroup.controllers").exists():
        (ROOT / "cgroup.subtree_control").write_text("+memory")
        parent = ROOT
        limit = "memory.max"
    else:
        own = next(line for line in Path("/proc/self/cgroup").read_text().splitlines() if ":memory:" in line)
        parent = ROOT / "memory" / own.partition(":memory:/")[2]
        limit = "memory.limit_in_bytes"
    group = parent / f"raftq-bench-{pid}"
    group.mkdir()
    try:
        (group / limit).write_text(str(MEMORY_BYTES))
        (group / "cgroup.procs").write_text(str(pid))
        yield
    finally:
        with suppress(OSError):
            group.rmdir()
