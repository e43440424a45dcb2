"""Benchmark of how much a verification of the data slows down enqueues, and of how long it takes."""

import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, load_generator, request_scripts
from raftq.bench.connection import BenchmarkError
from raftq.bench.load_result import Latency
from raftq.bench.report import BenchmarkResult, Table, mib, print_progress
from raftq.bench.thresholds import at_most

#: Rate of the load, in single-message enqueues per second.
RATE = 1000
CONNECTIONS = 32
FILL_REQUEST_BYTES = 1_000_000
WARM_UP_SECONDS = 2.0
POLL_SECONDS = 0.25
VERIFY_SECONDS_MAX = 3600.0


@dataclass(frozen=True)
class VerificationResult:
    stored_bytes: int
    seconds: float
    #: By how much the data folders of all nodes grew during the verification.
    growth_bytes: int
    before: Latency
    during: Latency
    after: Latency


def run(
    folder: Path,
    *,
    megabytes: Annotated[int, "of message bodies on each node"] = 1000,
    characters: Annotated[int, "in each of these bodies"] = 1000,
    seconds: Annotated[int, "of load before and afterwards"] = 15,
) -> BenchmarkResult:
    """Measure the latency of enqueues while all nodes verify their data."""
    with cluster.running(folder) as nodes:
        # The first automatic verification must not fall into a period of the measurement.
        verify(nodes)
        count = min(max(FILL_REQUEST_BYTES // characters, 1), 1000)
        request = ("POST", "/v1/queues/backlog/messages", request_scripts.messages(count, characters))
        print_progress(f"enqueueing {megabytes:,} MB")
        nodes.request_all([request] * (megabytes * 1_000_000 // (count * characters)))
        return build_result(_measure(nodes, seconds))


def verify(nodes: cluster.Cluster) -> None:
    leader = nodes.leader()
    end = time.monotonic() + VERIFY_SECONDS_MAX
    index = nodes.request("POST", "/v1/cluster/verify")["index"]
    while (last := nodes.view(leader)["verification"]) is None or last["index"] < index:
        if time.monotonic() > end:
            raise BenchmarkError(f"the verification has not ended in {VERIFY_SECONDS_MAX:.0f} s")
        time.sleep(POLL_SECONDS)
    if last["result"] != "passed":
        raise BenchmarkError(f"the verification has not passed: {last['nodes']}")


def _measure(nodes: cluster.Cluster, seconds: int) -> VerificationResult:
    leader = nodes.leader()
    script = request_scripts.enqueue("load")
    with load_generator.running(leader.api_url, script, rate=RATE, connections=CONNECTIONS) as running:
        time.sleep(WARM_UP_SECONDS)
        begun = time.monotonic()
        time.sleep(seconds)
        allocated = nodes.allocated_bytes()
        started = time.monotonic()
        verify(nodes)
        verified = time.monotonic()
        growth = nodes.allocated_bytes() - allocated
        time.sleep(seconds)
        ended = time.monotonic()
        result = running.stop().require_success()
    return VerificationResult(
        stored_bytes=round(leader.metric("raftq_disk_used_bytes")),
        seconds=verified - started,
        growth_bytes=growth,
        before=result.between(begun, started).latency,
        during=result.between(started, verified).latency,
        after=result.between(verified, ended).latency,
    )


def build_result(result: VerificationResult) -> BenchmarkResult:
    head = ("data MiB", "seconds to verify", "enqueue p99 ms before", "during", "after", "extra disk, MiB")
    p99s = result.before.p99_ms, result.during.p99_ms, result.after.p99_ms
    row = (mib(result.stored_bytes), result.seconds, *p99s, mib(result.growth_bytes))
    text = (
        f"The leader receives {RATE:,} single enqueues per second while all three nodes verify their data. The extra "
        "disk space is the growth of all three data folders together."
    )
    ratio = result.during.p99_ms / ((result.before.p99_ms + result.after.p99_ms) / 2)
    threshold = at_most("enqueue p99 during a verification", ratio, 2, "times the mean of before and afterwards")
    return BenchmarkResult([Table(head, [row]), text], [threshold], {"figures": result})
