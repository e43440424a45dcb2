"""Benchmark of failover: how long programs pause when the leader fails. `failover_pauses.py` measures the table.

A failover after a kill is too short for that table's resolution, so it is also measured here, in many rounds. One
client sends one request at a time through a surviving node. It follows redirects and retries quickly. The killed node
is restarted, and the next round begins when all nodes have caught up.
"""

import math
import os
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

from raftq.bench import cluster, request_scripts
from raftq.bench.connection import BenchmarkError, Connection
from raftq.bench.failover_pauses import FAULTS, OBSERVED_SECONDS_MAX, PROGRAMS, STEP_SECONDS, measure
from raftq.bench.report import BenchmarkResult, Table, print_progress
from raftq.bench.thresholds import at_most, format_number
from raftq.common.percentiles import percentile

QUEUE = "failover"
RETRY_SECONDS = 0.005
#: Timeout of one request.
REQUEST_SECONDS_MAX = 1.0


@dataclass
class Client:
    """A client that retries each enqueue until it is acknowledged, and counts the acknowledgements."""

    acknowledged: int = 0

    def enqueue(self, api_url: str) -> None:
        end = time.monotonic() + cluster.START_SECONDS_MAX
        while not try_enqueue(api_url):
            if time.monotonic() > end:
                raise BenchmarkError("no enqueue was acknowledged")
            time.sleep(RETRY_SECONDS)
        self.acknowledged += 1


def try_enqueue(url: str) -> bool:
    """Send one enqueue to `url`, following a redirect to the leader. Return whether it was acknowledged."""
    try:
        for _ in range(2):
            with Connection(url, seconds=REQUEST_SECONDS_MAX) as connection:
                connection.send("POST", f"/v1/queues/{QUEUE}/messages", request_scripts.messages())
                response = connection.receive()
            if response.status != 307:
                return response.status == 201
            url = response.header("location") or url
    except OSError:
        pass
    return False


def run(
    folder: Path,
    *,
    faults: Annotated[str, "rows of the table, separated by commas"] = ",".join(FAULTS),
    runs: Annotated[int, "runs for each row"] = 1,
    rounds: Annotated[int, "leaders killed for the figure in milliseconds, or 0"] = 20,
) -> BenchmarkResult:
    """Measure how long a client, a worker, a stream and the outbox relay pause when the leader fails."""
    pauses: dict[str, list[dict[str, float]]] = {name: [] for name in faults.split(",")}
    if runs < 1 or pauses.keys() - FAULTS.keys():
        raise BenchmarkError(f"choose 1 run or more, and faults from {','.join(FAULTS)}")
    for name in list(pauses) * runs:
        pauses[name].append(found := measure(folder, FAULTS[name]))
        print_progress(f"{name}: " + ", ".join(f"{program} {seconds:.2f}" for program, seconds in found.items()))
    table = build_table(pauses)
    if not rounds or "kill" not in pauses:
        return table
    kills = measure_kills(folder, rounds)
    return BenchmarkResult(
        [*table.parts, *kills.parts], [*table.thresholds, *kills.thresholds], {**table.extra, **kills.extra}
    )


def build_table(pauses: dict[str, list[dict[str, float]]]) -> BenchmarkResult:
    """pauses: name of a fault -> for each run, program -> its longest pause in seconds."""
    rows = []
    thresholds = []
    for name, runs in pauses.items():
        longest = [max(found[program] for found in runs) for program in PROGRAMS]
        cells = [f"{each:.1f}" if each < math.inf else f"no recovery in {OBSERVED_SECONDS_MAX:g}" for each in longest]
        rows.append([FAULTS[name].description, *cells])
        worst = min(max(longest), OBSERVED_SECONDS_MAX)
        thresholds.append(at_most(f"longest pause, {name}", worst, FAULTS[name].seconds_max, "s"))
    count = max(map(len, pauses.values()))
    scope = "one run" if count == 1 else f"{count} runs"
    text = (
        f"Each value is the longest time without a success in {scope}. Each program enqueues or handles one "
        f"message about every {STEP_SECONDS * 1e3:.0f} ms, with the default settings. A stream that ends is opened "
        'again. "cluster" is measured with plain HTTP requests to a follower. Proxies cut the network by holding back '
        "all data, and disks are slowed by delaying the syncs of the log. The idle worker gets no message before the "
        "fault. Behind nginx and HAProxy, which have the configurations of the manual, programs know only one URL."
    )
    return BenchmarkResult([Table(["longest pause in seconds", *PROGRAMS], rows), text], thresholds, {"pauses": pauses})


def measure_kills(folder: Path, rounds: int) -> BenchmarkResult:
    """Measure the time without an acknowledged enqueue after the leader is killed."""
    client = Client()
    durations = []
    with cluster.running(folder) as nodes:
        for round_number in range(1, rounds + 1):
            durations.append(measure_failover(nodes, client))
            print_progress(f"round {round_number} of {rounds}: {durations[-1]:.0f} ms")
        ready = nodes.stats(QUEUE)["ready"]
    if ready < client.acknowledged:
        raise BenchmarkError(f"{client.acknowledged} enqueues were acknowledged, {ready} are there")
    return build_result(durations)


def measure_failover(nodes: cluster.Cluster, client: Client) -> float:
    """Kill the leader, and return the milliseconds until an enqueue is acknowledged.

    Before returning, restart the killed node and wait until it has caught up.
    """
    leader = nodes.leader()
    term = nodes.term()
    other = nodes.followers()[0]
    client.enqueue(other.api_url)
    killed = time.perf_counter()
    os.kill(leader.pid, signal.SIGKILL)
    client.enqueue(other.api_url)
    duration_ms = (time.perf_counter() - killed) * 1e3
    if nodes.view(other)["term"] == term:
        raise BenchmarkError(f"{leader.id} still led: nothing was measured")
    nodes.start(leader)
    cluster.wait_until(nodes.is_converged, f"{leader.id} has caught up")
    return duration_ms


def build_result(milliseconds: list[float]) -> BenchmarkResult:
    ordered = sorted(milliseconds)
    median, p90, worst = (percentile(ordered, share) for share in (0.5, 0.9, 1))
    thresholds = [
        at_most(f"median of {len(ordered)}", median, 300, "ms"),
        at_most(f"worst of {len(ordered)}", worst, 1500, "ms"),
    ]
    text = (
        "The pause after a kill is too short for the table's resolution. "
        f"Measured more finely, enqueues succeed again within {format_number(median)} ms (median of "
        f"{len(ordered)} rounds). The p90 is {format_number(p90)} ms, and the maximum is {format_number(worst)} "
        f"ms. One client sends enqueues to another node, and retries every {RETRY_SECONDS * 1e3:.0f} ms."
    )
    return BenchmarkResult([text], thresholds, {"milliseconds": milliseconds})
