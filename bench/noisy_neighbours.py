"""Benchmark of isolation between clients: the latency of a quiet client, alone and next to noisy neighbours.

A noisy neighbour is a client that sends as much as it can. All clients use the leader. The quiet client has its own IP
address and sends one request at a time (`latency_probe.py`).
"""

import ssl
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Annotated, NamedTuple
from urllib.parse import urlsplit

from raftq.bench import cluster, load_generator, load_result, request_scripts
from raftq.bench.connection import BenchmarkError, encode_request
from raftq.bench.latency_probe import QuietClient, QuietClientResult
from raftq.bench.report import BenchmarkResult, Table, print_progress
from raftq.bench.request_scripts import Conversation, Done, Script
from raftq.bench.thresholds import at_most, format_number

#: Threshold for the quiet client's p99 latency next to a noisy neighbour, divided by its p99 alone.
P99_RATIO_MAX = 5
#: Source IP address of the noisy neighbours.
SOURCE = "127.0.0.8"
#: FLOOD: number of connections that send single enqueues. DEPTH: number of enqueues in flight on one WebSocket.
FLOOD = 1_000
DEPTH = 1_000
#: Number of concurrent bulk enqueues, each just below the request size limit of 8 MiB.
HUGE = 4
HUGE_MESSAGES = 1_000
HUGE_CHARACTERS = 8_300
LISTS = 8
LISTED_QUEUES = 500
BATCH = 1_000
HANDSHAKES = 64
#: The noisy neighbour starts this long before the measurement, and continues this long after it.
LEAD_SECONDS = 1.5


class LatencyRow(NamedTuple):
    """One row of the result table: the quiet client's latencies next to one noisy neighbour."""

    neighbour: str
    requests: int
    p50_ms: float
    p99_ms: float
    refusals: int
    elections: int
    #: Human-readable summary of what the noisy neighbour achieved.
    got: str


#: A noisy neighbour: loads the leader for the given number of seconds, and returns a summary of its results.
Neighbour = Callable[[float], str]


def run(
    folder: Path,
    *,
    polls: Annotated[int, "of one queue"] = 10_000,
    messages: Annotated[int, "that are purged"] = 1_000_000,
    seconds: Annotated[int, "per measurement"] = 6,
) -> BenchmarkResult:
    """Measure the latency of a quiet client next to noisy neighbours."""
    with cluster.running(folder) as nodes:
        plain = NoisyNeighbourBenchmark(nodes, seconds).measure_plain(polls, messages)
    with cluster.running(folder, secure=True) as nodes:
        secure = NoisyNeighbourBenchmark(nodes, seconds).measure_secure()
    return build_result(plain, secure)


class NoisyNeighbourBenchmark:
    def __init__(self, nodes: cluster.Cluster, seconds: int) -> None:
        self._nodes = nodes
        self._seconds = seconds
        for queue in ("quiet", "crowd"):  # a long poll does not create its queue
            nodes.request("PUT", f"/v1/queues/{queue}", {})
        self._run_quiet_client(1.0)  # warm-up; the result is discarded

    def measure_plain(self, polls: int, messages: int) -> list[LatencyRow]:
        """Measure on a cluster without TLS or tokens. The first row is the baseline without a neighbour."""
        huge = encode_request(
            "POST", "/v1/queues/huge/messages", request_scripts.messages(HUGE_MESSAGES, HUGE_CHARACTERS)
        )
        rows = [
            self._measure_with("alone", _no_neighbour),
            self._measure_with(
                f"single enqueues on {FLOOD:,} connections", self._load(request_scripts.enqueue("flood"), FLOOD)
            ),
            self._measure_with(
                f"a stream with {DEPTH:,} enqueues in flight", self._load(request_scripts.stream("stream", DEPTH), 1)
            ),
            self._measure_with(
                f"{HUGE} bulk enqueues of 8 MiB at once", self._load(request_scripts.repeat(huge), HUGE)
            ),
        ]
        self._nodes.request_all([("PUT", f"/v1/queues/listed-{number}", {}) for number in range(LISTED_QUEUES)])
        lists = request_scripts.repeat(encode_request("GET", f"/v1/queues?limit={LISTED_QUEUES}&stats=true"))
        rows.append(self._measure_with(f"{LISTS} lists of {LISTED_QUEUES:,} queues at once", self._load(lists, LISTS)))
        print_progress(f"filling a queue with {messages:,} messages")
        self._nodes.request_all(
            [("POST", "/v1/queues/full/messages", request_scripts.messages(BATCH))] * (messages // BATCH)
        )
        rows.append(self._measure_with(f"a purge of {messages:,} messages", self._purge))
        with load_generator.running(
            self._leader(), request_scripts.poll(["crowd"] * polls), connections=polls, sources=load_generator.SOURCES
        ):
            rows.append(self._measure_with(f"{polls:,} long polls of one queue", _no_neighbour))
        return rows

    def measure_secure(self) -> list[LatencyRow]:
        """Measure on a cluster with TLS and tokens. The first row is the baseline without a neighbour."""
        handshakes = self._load(partial(_handshakes, urlsplit(self._leader()).hostname or ""), HANDSHAKES)
        return [
            self._measure_with("alone, with TLS and a token", _no_neighbour),
            self._measure_with(f"{HANDSHAKES} TLS handshakes at once that never end", handshakes),
        ]

    def _measure_with(self, name: str, neighbour: Neighbour) -> LatencyRow:
        print_progress(f"a quiet client: {name}")
        term = self._nodes.term()
        with ThreadPoolExecutor(1) as pool:
            loading = pool.submit(neighbour, self._seconds + 2 * LEAD_SECONDS)
            time.sleep(LEAD_SECONDS)
            observed = self._run_quiet_client(self._seconds)
            try:
                got = loading.result()
            except (BenchmarkError, OSError) as error:  # a neighbour may fail, for example when the leader changes
                got = f"failed: {str(error).splitlines()[-1][:100]}"
        if observed.failed_cycles:
            print_progress(f"  {observed.failed_cycles} cycles of the quiet client failed")
        latency = load_result.latency(observed.milliseconds)
        elections = self._nodes.term() - term
        return LatencyRow(name, latency.count, latency.p50_ms, latency.p99_ms, observed.refusals, elections, got)

    def _leader(self) -> str:
        return cluster.wait_until(self._nodes.leader, "a node leads").api_url

    def _run_quiet_client(self, seconds: float) -> QuietClientResult:
        return QuietClient(self._leader, "quiet", self._nodes.access).run(seconds)

    def _load(self, script: Script, connections: int) -> Neighbour:
        def neighbour(seconds: float) -> str:
            length = seconds - load_generator.WARMUP_SECONDS
            result = load_generator.run_load(
                self._leader(), script, connections=connections, seconds=length, sources=[SOURCE]
            )
            parts = [f"{result.rate:,.0f}/s"]
            if result.refused:
                parts.append(f"{result.refused_rate:,.0f}/s refused")
            return ", ".join([*parts, *(f"{count:,} times {error}" for error, count in result.errors.items())])

        return neighbour

    def _purge(self, seconds: float) -> str:
        """Purge in the middle of the measurement."""
        time.sleep(seconds / 2)
        start = time.monotonic()
        self._nodes.request("POST", "/v1/queues/full/purge", {})
        return f"response after {format_number((time.monotonic() - start) * 1e3)} ms"


def _no_neighbour(_seconds: float) -> str:
    return "-"


def _handshakes(host: str, _connection_index: int) -> Conversation:
    """Start TLS handshakes, each on a new connection, and never complete them.

    Each costs the server a signature and the client nothing.
    """
    incoming = ssl.MemoryBIO()
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.create_default_context().wrap_bio(incoming, outgoing, server_hostname=host).do_handshake()
    hello = outgoing.read()
    while True:
        yield hello
        yield Done()
        yield None


def build_result(plain: Sequence[LatencyRow], secure: Sequence[LatencyRow]) -> BenchmarkResult:
    head = ("neighbour", "requests", "p50 ms", "p99 ms", "refusals", "elections", "neighbour's throughput")
    text = (
        "Each row shows the requests of a quiet client, in one run next to a noisy neighbour. The quiet client starts "
        "a long poll on its own queue, enqueues one message and acks it. All three requests are timed; the long poll "
        "is timed from the enqueue. All clients connect to the leader. A neighbour sends its next request as soon as "
        "it receives a response or a refusal."
    )
    rows = [*plain, *secure]
    thresholds = [
        at_most(f"p99 beside {beside.neighbour}", beside.p99_ms / alone.p99_ms, P99_RATIO_MAX, "times that alone")
        for alone, *others in (plain, secure)
        for beside in others
    ]
    thresholds.append(at_most("refusals of the quiet client", sum(row.refusals for row in rows), 0, "in all"))
    thresholds.append(at_most("elections", sum(row.elections for row in rows), 0, "in all"))
    return BenchmarkResult([Table(head, rows), text], thresholds)
