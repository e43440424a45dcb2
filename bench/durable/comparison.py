"""Measures the three systems in alternating rounds, and builds the table and its method."""

import multiprocessing
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from importlib.metadata import PackageNotFoundError, version
from itertools import product
from pathlib import Path
from typing import Annotated, Final, NamedTuple

from raftq.bench import cluster, system_stats
from raftq.bench.broker_comparison import order
from raftq.bench.connection import BenchmarkError
from raftq.bench.durable import loads, postgres
from raftq.bench.durable.loads import Load, Results
from raftq.bench.durable.programs import PROGRAMS, PgQueuer, Procrastinate, Raftq, Setup
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range
from raftq.bench.thresholds import format_number

PEERS: Final = "PGQueuer", "Procrastinate"
SIZES: Final = {1: "one node", 3: "three nodes"}
SETTINGS: Final = {False: "defaults", True: "tuned"}
#: With fewer jobs, Procrastinate would not get one full bulk.
JOBS_MIN: Final = loads.BULK_JOBS * Procrastinate.jobs_divisor


class Variant(NamedTuple):
    system: str
    nodes: int
    is_tuned: bool

    def __str__(self) -> str:
        return f"{self.system}, {SIZES[self.nodes]}, {SETTINGS[self.is_tuned]}"


def run(
    folder: Path,
    *,
    jobs: Annotated[int, "in each backlog"] = 8000,
    rounds: Annotated[int, "over all systems"] = 3,
) -> BenchmarkResult:
    """Compare raftq with PGQueuer and Procrastinate, which store their jobs in PostgreSQL."""
    if jobs < JOBS_MIN or rounds < 1:
        raise BenchmarkError(f"the run is too small: pass at least --jobs {JOBS_MIN} and --rounds 1")
    try:
        versions = {name: version(name) for name in PEERS}
    except PackageNotFoundError as error:
        raise BenchmarkError(f"{error.name} is not installed: run make bench NAME=durable") from error

    results = defaultdict[Variant, list[Results]](list)
    for nodes in SIZES:
        with postgres.running(folder, nodes) as url:
            [(server_version,)] = postgres.query(url, "SHOW server_version")
            versions["PostgreSQL"] = server_version.split()[0]

            for number, is_tuned in product(range(rounds), SETTINGS):
                for system in order(list(PROGRAMS), number):
                    variant = Variant(system, nodes, is_tuned)
                    print_progress(f"round {number + 1}: {variant}")
                    results[variant].append(measure(folder, url, variant, jobs, seed=number))
    return build_result(results, jobs, versions)


def measure(folder: Path, server_url: str, variant: Variant, jobs: int, seed: int) -> Results:
    """Measure a variant with a new database, a new producer process and, for raftq, a new cluster."""
    with ExitStack() as stack:
        own_folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-", dir=folder.absolute()))
        database_url = stack.enter_context(postgres.new_database(server_url))

        raftq_urls = []
        if variant.system == "raftq":
            nodes = stack.enter_context(cluster.running(folder, variant.nodes))
            raftq_urls = [node.api_url for node in nodes.nodes()]

        setup = Setup(variant.system, variant.is_tuned, own_folder, database_url, raftq_urls)
        producer = stack.enter_context(ProcessPoolExecutor(1, multiprocessing.get_context("spawn")))
        return producer.submit(loads.measure, setup, jobs, seed).result()


def build_result(
    results: Mapping[Variant, Sequence[Results]], jobs: int, versions: Mapping[str, str]
) -> BenchmarkResult:
    """Build the table. `results` has the results of each round, by variant."""

    def cells(load: Load, nodes: int, is_tuned: bool) -> Row:
        own = results[Variant("raftq", nodes, is_tuned)]
        median = format_number(system_stats.median(measured[load] for measured in own))
        unit = "ms" if load in loads.LATENCIES else "jobs/s"
        ratios = [_speed_ratio(load, own, results[Variant(peer, nodes, is_tuned)]) for peer in PEERS]
        return f"{median} {unit}", *ratios

    head = ["speed (above 1, raftq is faster)"]
    for size in SIZES.values():
        head += [f"raftq, {size}", *(f"/ {peer}" for peer in PEERS)]

    rows = [
        (f"{load.value}, {settings}", *(cell for nodes in SIZES for cell in cells(load, nodes, is_tuned)))
        for load, (is_tuned, settings) in product(Load, SETTINGS.items())
    ]

    figures = {
        str(variant): [{load.value: value for load, value in measured.items()} for measured in rounds]
        for variant, rounds in results.items()
    }
    method = _describe_method(jobs, len(next(iter(results.values()))), versions)
    return BenchmarkResult([Table(head, rows), *method], [], {"results": figures})


def _speed_ratio(load: Load, own: Sequence[Results], peer: Sequence[Results]) -> str | None:
    """Format how many times as fast raftq was in the same round. Return None if the peer does not support the load."""
    if load not in peer[0]:
        return None
    ratios = [ours[load] / theirs[load] for ours, theirs in zip(own, peer, strict=True)]
    return with_range([1 / ratio for ratio in ratios] if load in loads.LATENCIES else ratios)


def _describe_method(jobs: int, rounds: int, versions: Mapping[str, str]) -> list[str]:
    systems = (
        f"PGQueuer {versions['PGQueuer']} and Procrastinate {versions['Procrastinate']} store their jobs in logged "
        f"tables of PostgreSQL {versions['PostgreSQL']}, which has its default settings and syncs each commit. One "
        "node is compared with one server, and three nodes with a primary and two standbys, of which one must sync "
        "each commit. All use one disk, and TCP without TLS. A ratio compares raftq's speed with the other system's "
        f"in the same round, both with defaults or both tuned. {describe_rounds(rounds)}"
    )
    jobs_and_loads = (
        "One process enqueues jobs that do nothing, and one process runs them. Every job ran exactly once. A drain "
        f"has {jobs:,} jobs, or {jobs // Procrastinate.jobs_divisor:,} for the slower Procrastinate. It follows "
        "`VACUUM ANALYZE`, and lasts from the first start of a job until all completions are stored. The times are "
        f"medians on an idle worker, with about {loads.START_RATE} enqueues or {loads.TRANSACTION_RATE} transactions "
        "a second at random times. raftq's transactions use the outbox, in the same PostgreSQL. A waiting caller gets "
        "a result from raftq, and only a status from PGQueuer. Procrastinate has no such call."
    )
    tuning = (
        "The tuned settings of PGQueuer are from its guides *Performance Tuning* and *Completion Tracking*: "
        f"`batch_size={PgQueuer.BATCH_SIZE['async']}` for drains, `batch_size={PgQueuer.BATCH_SIZE['latency']}` and "
        f"no `debounce` for single jobs, its autovacuum settings, and for the coroutines the faster of one connection "
        f"and a pool of {PgQueuer.POOL_SIZE}. Those of Procrastinate are from *Execute multiple jobs at the same time* "
        f"and *Mind the size of your PostgreSQL pool* in its manual: `concurrency={Procrastinate.CONCURRENCY}`, and as "
        "many connections. The manuals leave batch sizes and concurrency open, so these come from trials. Tuned "
        "raftq has "
        f"`concurrency={Raftq.CONCURRENCY['async']}` for the async drain, `concurrency={Raftq.CONCURRENCY['blocking']}`"
        " otherwise, and `Worker(AsyncClient())` in the producer. PGQueuer runs up to 100 jobs at a time, or "
        "twice its batch size if that is more. It uses asyncpg for async calls. Producers and tuned workers use "
        "uvloop, as PGQueuer's worker does by default."
    )
    return [systems, jobs_and_loads, tuning]
