"""Benchmark of hundreds of workers: while they are idle, when the leader dies, and after an overload."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import bodies, cluster, system_stats
from raftq.bench.connection import BenchmarkError
from raftq.bench.cpu_limits import throttle
from raftq.bench.fleet import workers as fleet
from raftq.bench.report import BenchmarkResult, Table, print_progress
from raftq.bench.thresholds import at_most
from raftq.client.sync import Client

QUEUES: Final = [f"fleet-{number}" for number in range(10)]
#: The default lease of a worker's jobs.
LEASE_SECONDS: Final = 30
#: CPU limits during and after an overload, as multiples of the normal use. Unlimited CPU would hide a retry storm.
_STARVED = 0.1
_RELIEVED = 1.5
_RECOVERY_SECONDS_MAX: Final = 5 * LEASE_SECONDS


class Recovery(NamedTuple):
    starved: str
    interrupted: int
    seconds: float


def run(
    folder: Path,
    *,
    workers: Annotated[int, "each polls 10 queues"] = 200,
    seconds: Annotated[int, "of idleness, and after the failover"] = 10,
    overload: Annotated[int, "seconds of each overload"] = 40,
) -> BenchmarkResult:
    """Measure a fleet of workers: idle, in a failover, and after overloads."""
    polls = workers * len(QUEUES)
    with cluster.running(folder) as nodes, Client([node.api_url for node in nodes.nodes()]) as client:
        pids = [node.pid for node in nodes.nodes()]
        heap_bytes = system_stats.anonymous_bytes(pids)
        with fleet.running(nodes, workers, QUEUES) as status:
            kib_each = (system_stats.anonymous_bytes(pids) - heap_bytes) / 1024 / polls
            entries, cores = _idle(nodes, seconds)
            print_progress(f"idle: {entries} log entries, {cores:.2f} cores")
            pause_ms, refusals = _failover(nodes, client, seconds)
            print_progress(f"failover: {pause_ms:.0f} ms, {refusals} refusals")
            for queue in QUEUES:
                endless = {"messages": [{"body": fleet.ENDLESS_JOB}] * workers}
                nodes.request("POST", f"/v1/queues/{queue}/messages", endless)
            cluster.wait_until(lambda: status.running == polls, "all endless jobs run")
            starved = {"the workers": [status.pid], "the nodes": [node.pid for node in nodes.nodes()]}
            recoveries = [_overload(name, each, overload, status) for name, each in starved.items()]
    parts = (
        f"{workers:,} workers poll {len(QUEUES)} queues each. In {seconds} s without jobs, their {polls:,} long polls "
        f"write {entries:,} log entries. The leader uses {cores:.2f} cores, and each poll takes {kib_each:.0f} KiB. "
        f"When the leader is killed, the slowest enqueue takes {pause_ms:,.0f} ms, and {refusals:,} requests are "
        "refused.",
        Table(("starved of CPU", "interrupted jobs", "seconds until all jobs run again"), recoveries),
        f"For the table, the workers run {polls:,} endless jobs with leases of {LEASE_SECONDS} s. For {overload} s, "
        f"the starved processes get {_STARVED} times the CPU time that they normally use, so that leases expire. Then "
        f"their limit is raised to {_RELIEVED} times their normal use, and the table shows how long the recovery takes "
        "from that moment. All workers share one process, without the helper process that extends the leases of a "
        "blocked worker.",
    )
    thresholds = [
        at_most("log entries of idle workers", entries, 0, "entries"),
        at_most("slowest enqueue in a failover", pause_ms, 200, "ms"),
        at_most("refusals in a failover", refusals, 0, "requests"),
        *(at_most(f"recovery of {each.starved}", each.seconds, 2 * LEASE_SECONDS, "s") for each in recoveries),
    ]
    return BenchmarkResult(parts, thresholds)


def _idle(nodes: cluster.Cluster, seconds: int) -> tuple[int, float]:
    """Return the number of new log entries, and the leader's CPU use in cores."""
    leader = nodes.leader()
    before = leader.metric("raftq_raft_last_index")
    cores = system_stats.cores(leader.pid, seconds)
    return int(leader.metric("raftq_raft_last_index") - before), cores


def _failover(nodes: cluster.Cluster, client: Client, seconds: int) -> tuple[float, int]:
    """Kill the leader, and send 10 jobs a second. Return the slowest enqueue in ms, and the number of refusals."""
    leader = nodes.leader()
    followers = nodes.followers()
    body = bodies.order(2048)

    def refusals() -> int:
        return int(sum(node.metric("raftq_limits_met_total", default=0) for node in followers))

    client.queue(QUEUES[0]).enqueue(body)
    before = refusals()
    slowest = 0.0
    os.kill(leader.pid, signal.SIGKILL)
    for number in range(10 * seconds):
        start = time.monotonic()
        client.queue(QUEUES[number % len(QUEUES)]).enqueue(body)
        slowest = max(slowest, time.monotonic() - start)
        time.sleep(0.1)
    refused = refusals() - before
    nodes.start(leader)
    cluster.wait_until(nodes.is_converged, "the old leader has caught up")
    return slowest * 1e3, refused


def _overload(name: str, pids: Sequence[int], seconds: int, status: fleet.FleetStatus) -> Recovery:
    """Starve the processes. Then wait until all jobs have run undisturbed for as long, or for a whole lease."""
    jobs = status.running
    before = status.interrupted
    steady_seconds = min(seconds, LEASE_SECONDS)
    used = {pid: system_stats.cpu_seconds(pid) for pid in pids}
    time.sleep(seconds / 2)
    cores = max(system_stats.cpu_seconds(pid) - used[pid] for pid in pids) / (seconds / 2) or 0.01
    ended = disturbed = time.monotonic() + seconds
    with closing(throttle(pids, _STARVED * cores)) as periods:
        while time.monotonic() < ended:
            next(periods)
    interrupted = status.interrupted
    with closing(throttle(pids, _RELIEVED * cores)) as periods:
        while time.monotonic() < disturbed + steady_seconds:
            next(periods)
            if (status.running, status.interrupted) != (jobs, interrupted):
                disturbed = time.monotonic()
                interrupted = status.interrupted
            if disturbed > ended + _RECOVERY_SECONDS_MAX:
                raise BenchmarkError(f"the fleet has not recovered {_RECOVERY_SECONDS_MAX} s after starving {name}")
    print_progress(f"starved {name}: {interrupted - before} interruptions, steady after {disturbed - ended:.1f} s")
    return Recovery(name, interrupted - before, disturbed - ended)
