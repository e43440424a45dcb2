"""Benchmark of how fast a node catches up under load, and of the effect on latency and on memory use.

Three nodes catch up in one cluster: a follower whose missing entries are all in the leader's log; a follower that was
down so long that it needs a snapshot; and an empty node that joins. At the end all nodes must have the same digest.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

from raftq.bench import cluster, load_generator, request_scripts
from raftq.bench.connection import BenchmarkError, request_all
from raftq.bench.load_result import Latency
from raftq.bench.report import BenchmarkResult, Table, mib, print_progress
from raftq.bench.system_stats import Memory, memory
from raftq.bench.thresholds import at_most

#: Rate of the background load, in single-message enqueues per second.
RATE = 1000
CONNECTIONS = 32
QUEUE = "catchup"
#: A follower has caught up when it lags by at most this many log entries, which is a tenth of a second of the load.
CAUGHT_UP_LAG_ENTRIES = 100
#: Messages missed by the follower that catches up from the log, as a share of those missed by the follower that needs a
#: snapshot.
WITHIN_LOG_SHARE = 0.1
BATCH = 1000
BATCH_CHARACTERS = 4_000_000
POLL_SECONDS = 0.1
#: Timeout for enqueueing messages until the leader compacts its log.
FILL_SECONDS_MAX = 300.0
CATCHUP_SECONDS_MAX = 600.0
DIGEST_SECONDS_MAX = 120.0
SNAPSHOT_DELETE_SECONDS_MAX = 120.0

INSTALLED_METRIC = "raftq_snapshots_installed_total"
SENT_METRIC = "raftq_snapshot_sent_bytes_total"


@dataclass(frozen=True)
class CatchupResult:
    name: str
    #: Number of messages enqueued while the node was down. For a new, empty node: all messages.
    messages: int
    #: Time from the command that starts the node until it has caught up.
    seconds: float
    #: Number of snapshots that the node installed, and the bytes that the leader sent for them.
    snapshots: int
    snapshot_bytes: int
    elections: int
    #: Latency of the enqueues that were due before, during and after the catch-up.
    before: Latency
    during: Latency
    after: Latency
    #: The leader's memory before the catch-up, and its highest PSS during the catch-up.
    leader_before: Memory
    leader_peak: Memory
    #: The follower's memory before it was killed. None for a new node.
    node_before: Memory | None
    node_peak: Memory


def run(
    folder: Path,
    *,
    messages: Annotated[int, "that the follower lacks"] = 1_000_000,
    seconds: Annotated[int, "of load before and afterwards"] = 10,
) -> BenchmarkResult:
    """Measure how fast a lagging follower and a new, empty node catch up under load."""
    with cluster.running(folder) as nodes:
        catchup = CatchupBenchmark(nodes, request_scripts.BODY_CHARACTERS, seconds)
        within = catchup.measure_restarted_follower(
            "restarted, catches up from the log", round(messages * WITHIN_LOG_SHARE), by_snapshot=False
        )
        below = catchup.measure_restarted_follower("restarted, needs a snapshot", messages, by_snapshot=True)
        print_progress("waiting until the snapshot is deleted, so that the next node needs another")
        cluster.wait_until(
            catchup.is_snapshot_deleted, "the snapshot is deleted", timeout_seconds=SNAPSHOT_DELETE_SECONDS_MAX
        )
        return build_result([within, below, catchup.measure_new_node("new and empty")], common_digest(nodes))


class CatchupBenchmark:
    """Runs the catch-up measurements in one cluster, whose leader does not change."""

    def __init__(self, nodes: cluster.Cluster, characters: int, seconds: int) -> None:
        self._nodes = nodes
        self._characters = characters
        self._seconds = seconds
        self._leader = nodes.leader()
        self._batch = min(BATCH, max(BATCH_CHARACTERS // characters, 1))

    def measure_restarted_follower(self, name: str, messages: int, *, by_snapshot: bool) -> CatchupResult:
        """Kill a follower, enqueue `messages`, then restart the follower and measure its catch-up.

        With `by_snapshot`, enqueue more until the leader has compacted its log beyond the follower's last entry.
        """
        nodes = self._nodes
        node = next(node for node in nodes.nodes() if node != self._leader)
        last_index = node.metric("raftq_raft_last_index")
        before = memory([node.pid])
        os.kill(node.pid, signal.SIGKILL)
        cluster.wait_until(lambda: nodes.node(node.id) is None, f"raftq up sees that {node.id} died")
        missing = self._fill(messages)
        end = time.monotonic() + FILL_SECONDS_MAX
        while by_snapshot and self._leader.metric("raftq_raft_first_index") <= last_index:
            if time.monotonic() > end:
                raise BenchmarkError(f"the log still holds what {node.id} lacks, {missing:,} messages")
            missing += self._fill(max(messages // 20, self._batch))
        print_progress(f"{name}: {node.id} lacks {missing:,} messages")
        result = self._measure_catchup(name, node.id, ["start", node.id], missing, before)
        if bool(result.snapshots) != by_snapshot:
            raise BenchmarkError(f"{name}: {node.id} caught up by {result.snapshots} snapshots")
        return result

    def is_snapshot_deleted(self) -> bool:
        """Return whether the leader has deleted its last snapshot, which it keeps for a while."""
        return not any((self._leader.data / "snapshots").glob("*"))

    def measure_new_node(self, name: str) -> CatchupResult:
        node = f"n{len(self._nodes.nodes()) + 1}"
        ready = self._nodes.stats(QUEUE)["ready"]
        result = self._measure_catchup(name, node, ["cluster", "add", node, "--no-wait"], ready, None)
        if not result.snapshots:
            raise BenchmarkError(f"{name}: {node} caught up without a snapshot")
        return result

    def _measure_catchup(
        self, name: str, node_id: str, command: list[str], missing: int, node_before: Memory | None
    ) -> CatchupResult:
        nodes = self._nodes
        leader = self._leader
        term = leader.metric("raftq_raft_term")
        sent = leader.metric(SENT_METRIC)
        with load_generator.running(
            leader.api_url, request_scripts.enqueue(QUEUE), rate=RATE, connections=CONNECTIONS
        ) as running:
            begun = time.monotonic()
            time.sleep(self._seconds)
            leader_before = memory([leader.pid])
            started = time.monotonic()
            leader_peak, node_peak = self._wait_for_catchup(node_id, [*command, "--data", str(nodes.folder)])
            caught_up = time.monotonic()
            print_progress(f"{name}: {node_id} has caught up after {caught_up - started:.1f} s")
            time.sleep(self._seconds)
            ended = time.monotonic()
            result = running.stop().require_success()
        node = nodes.node(node_id)
        if node is None:
            raise BenchmarkError(f"{name}: {node_id} has died")
        return CatchupResult(
            name=name,
            messages=missing,
            seconds=caught_up - started,
            snapshots=round(node.metric(INSTALLED_METRIC)),
            snapshot_bytes=round(leader.metric(SENT_METRIC) - sent),
            elections=round(leader.metric("raftq_raft_term") - term),
            before=result.between(begun, started).latency,
            during=result.between(started, caught_up).latency,
            after=result.between(caught_up, ended).latency,
            leader_before=leader_before,
            leader_peak=leader_peak,
            node_before=node_before,
            node_peak=node_peak,
        )

    def _wait_for_catchup(self, node_id: str, command: list[str]) -> tuple[Memory, Memory]:
        """Run `command`, and wait until the node has caught up and is a voter.

        Return the peak memory of the leader and of that node.
        """
        peaks = [Memory(0, 0, 0)] * 2
        end = time.monotonic() + CATCHUP_SECONDS_MAX
        process = subprocess.Popen([cluster.find_command("raftq"), *command], stdout=subprocess.DEVNULL)
        try:
            while not self._has_caught_up(node_id):
                if process.poll():
                    raise BenchmarkError(f"raftq {' '.join(command)} ended with {process.returncode}")
                if time.monotonic() > end:
                    raise BenchmarkError(f"{node_id} has not caught up in {CATCHUP_SECONDS_MAX:.0f} s")
                now = [memory([node.pid] if node else []) for node in (self._leader, self._nodes.node(node_id))]
                peaks = [max(both, key=lambda one: one.pss) for both in zip(peaks, now, strict=True)]
                time.sleep(POLL_SECONDS)
        except BaseException:
            process.kill()
            raise
        finally:
            process.wait()
        return peaks[0], peaks[1]

    def _has_caught_up(self, node_id: str) -> bool:
        members = {member["id"]: member for member in self._nodes.view(self._leader)["nodes"]}
        node = members.get(node_id)
        leader = members[self._leader.id]
        if node is None or not node["reachable"] or not node["voter"]:
            return False
        return bool((node["applied_index"] or 0) >= leader["applied_index"] - CAUGHT_UP_LAG_ENTRIES)

    def _fill(self, messages: int) -> int:
        """Enqueue exactly `messages` messages, in bulk requests."""
        sizes = Counter(min(self._batch, messages - done) for done in range(0, messages, self._batch))
        for size, times in sizes.items():
            batch = request_scripts.messages(size, self._characters)
            request_all(self._leader.api_url, [("POST", f"/v1/queues/{QUEUE}/messages", batch)] * times)
        return messages


def common_digest(nodes: cluster.Cluster) -> str:
    """Return the digest that all nodes have at one log index. Raises BenchmarkError if their digests differ."""

    def read_digests() -> dict[str, Any]:
        """Return node -> digest, or {} until every node has responded."""
        found: dict[str, Any] = nodes.request("GET", "/v1/cluster/digest")["nodes"]
        return {} if None in found.values() else found

    digests = cluster.wait_until(read_digests, "every node tells its digest", timeout_seconds=DIGEST_SECONDS_MAX)
    if set(digests) != {node.id for node in nodes.nodes()} or len(set(digests.values())) != 1:
        raise BenchmarkError(f"the nodes do not hold the same: {digests}")
    return str(next(iter(digests.values())))


def build_result(results: Sequence[CatchupResult], digest: str) -> BenchmarkResult:
    head = (
        "node",
        "messages behind",
        "seconds to catch up",
        "snapshot MiB",
        "enqueue p99 ms before",
        "during",
        "after",
        "leader's memory, MiB",
        "node's memory, MiB",
    )
    rows = [
        (
            result.name,
            result.messages,
            result.seconds,
            mib(result.snapshot_bytes) if result.snapshots else None,
            result.before.p99_ms,
            result.during.p99_ms,
            result.after.p99_ms,
            mib(result.leader_peak.pss),
            mib(result.node_peak.pss),
        )
        for result in results
    ]
    text = (
        f"The leader receives {RATE:,} single enqueues per second throughout. The time runs from the command that "
        f"starts the node until the node is a voter and at most {CAUGHT_UP_LAG_ENTRIES} entries behind. Memory is the "
        "peak PSS, including mapped data files. At the end, all nodes have the same digest."
    )
    elections = sum(result.elections for result in results)
    thresholds = [at_most("elections while nodes catch up", elections, 0, "without a fault of the leader")]
    return BenchmarkResult([Table(head, rows), text], thresholds, {"figures": results, "digest": digest})
