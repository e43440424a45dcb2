"""Benchmark of the outbox: PostgreSQL's commit rate with and without it, and the time from commit to delivery."""

from __future__ import annotations

import random
import signal
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Any
from uuid import uuid4

from raftq import outbox
from raftq.bench import cluster, temporary_postgres
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, print_progress, with_range
from raftq.bench.system_stats import median, medians
from raftq.bench.thresholds import at_least, at_most
from raftq.client.sync import Client
from raftq.common.percentiles import percentile
from raftq.outbox.schema import TABLE, insert_statement

CONNECTIONS = 16
#: Artificial delays added to each commit, to simulate a standby in another zone.
DELAYS_MS = (0, 10)
RATIO_MIN = 0.8
LATENCY_MS_MAX = 100
#: Name of the schema whose outbox rows no relay sends.
UNSERVED = "unserved"


def _no_message(_db: Any) -> None:
    pass


def _plain_insert(db: Any) -> None:
    db.execute(insert_statement("postgresql", "%s", "%s", "%s"), (str(uuid4()), "mails", '{"body": 1}'))


def _enqueue(db: Any) -> None:
    outbox.enqueue(db, "mails", 1)


#: Variant -> its schema, and the function that adds its statement to a transaction. The first variant is the baseline.
VARIANTS: dict[str, tuple[str, Callable[[Any], None]]] = {
    "a plain INSERT of the row": (UNSERVED, _plain_insert),
    "`outbox.enqueue`": (UNSERVED, _enqueue),
    "`outbox.enqueue`, while a relay sends": ("public", _enqueue),
    "no message": (UNSERVED, _no_message),
}


def run(
    folder: Path,
    *,
    rounds: Annotated[int, "of alternating measurements"] = 15,
    seconds: Annotated[float, "per measurement"] = 1.0,
    messages: Annotated[int, "whose latency is measured"] = 100,
) -> BenchmarkResult:
    """Measure the commit rate of PostgreSQL with and without the outbox, and the latency of the relay."""
    import psycopg

    if why := temporary_postgres.why_unavailable():
        raise SystemExit(why)
    with ExitStack() as stack:
        nodes = stack.enter_context(cluster.running(folder))
        url = stack.enter_context(temporary_postgres.running("fsync=on", "commit_siblings=0")).url
        db, *writers = (stack.enter_context(psycopg.connect(url, autocommit=True)) for _ in range(1 + CONNECTIONS))
        for schema in (UNSERVED, "public"):
            db.execute(f"CREATE SCHEMA IF NOT EXISTS {schema}; SET search_path = {schema}".encode())
            db.execute(";".join(["CREATE TABLE orders (cents integer)", *outbox.statements()]).encode())
        cluster_url = ",".join(node.api_url for node in nodes.nodes())
        environment = {"RAFTQ_URL": cluster_url, "RAFTQ_OUTBOX": url}
        command = [cluster.find_command("raftq"), "outbox", "relay"]
        stack.enter_context(cluster.running_process(command, nodes.folder, environment, stop=signal.SIGTERM))
        print_progress("from commit to delivery")
        latencies_ms = _latencies_ms(db, stack.enter_context(Client(cluster_url)), messages)
        rates = {}
        for delay_ms in DELAYS_MS:
            print_progress(f"commits that wait {delay_ms} ms more")
            rates[delay_ms] = [
                _measure_round(db, writers, delay_ms, seconds, round_index) for round_index in range(rounds)
            ]
    return build_result(rates, latencies_ms)


def _latencies_ms(db: Any, client: Client, count: int) -> list[float]:
    """Commit single messages at random times between the polls of an idle relay.

    Return the sorted times from commit to delivery.
    """
    client.queue("single").define()
    pauses = random.Random(1)
    latencies_ms = []
    for _ in range(1 + count):
        time.sleep(pauses.uniform(0.1, 0.2))
        outbox.enqueue(db, "single", 1)
        committed = time.monotonic()
        [message] = client.lease("single", wait_seconds=60)
        latencies_ms.append((time.monotonic() - committed) * 1000)
        client.ack("single", [message.receipt])
    return sorted(latencies_ms[1:])  # the first message also waited for the relay to start


def _measure_round(db: Any, writers: Sequence[Any], delay_ms: int, seconds: float, round_index: int) -> list[float]:
    """Return the commits per second of each variant. Each round starts with a different variant."""
    names = list(VARIANTS)
    rates = {}
    first = round_index % len(names)
    for name in names[first:] + names[:first]:
        schema, store = VARIANTS[name]
        for writer in writers:
            writer.execute(f"SET search_path = {schema}; SET commit_delay = {delay_ms * 1000}")
        rates[name] = _rate(writers, store, seconds)
        cluster.wait_until(lambda: not db.execute(f"TABLE {TABLE} LIMIT 1").fetchall(), "the relay has sent all rows")
    return [rates[name] for name in names]


def _rate(writers: Sequence[Any], store: Callable[[Any], None], seconds: float) -> float:
    start = time.monotonic()

    def commit(db: Any) -> int:
        count = 0
        while not count or time.monotonic() < start + seconds:
            with db.transaction():
                db.execute("INSERT INTO orders VALUES (1)")
                store(db)
            count += 1
        return count

    with ThreadPoolExecutor(len(writers)) as pool:
        return sum(pool.map(commit, writers)) / (time.monotonic() - start)


def build_result(rates: dict[int, list[list[float]]], latencies_ms: Sequence[float]) -> BenchmarkResult:
    """Build the result table. `rates` maps each commit delay to the commits per second of each variant
    in each round.
    """
    rows = []
    thresholds = [at_most("median from commit to delivery", median(latencies_ms), LATENCY_MS_MAX, "ms")]
    for delay_ms, rounds in rates.items():
        by_variant = zip(*([rate / each[0] for rate in each] for each in rounds), strict=True)
        for (name, (_, store)), rate, ratios in zip(VARIANTS.items(), medians(rounds), by_variant, strict=True):
            rows.append((name, delay_ms, rate, with_range(ratios)))
            if store is _enqueue:
                thresholds.append(
                    at_least(f"{name}, {delay_ms} ms more", median(ratios), RATIO_MIN, "of a plain INSERT")
                )
    text = (
        f"{CONNECTIONS} threads of one Python process commit transactions to PostgreSQL. The added commit delay "
        f"simulates a synchronous replica of the database, or a slow disk. {describe_rounds(len(rates[0]))} With an "
        f"idle relay, a message is delivered {median(latencies_ms):.0f} ms after its commit (median), or "
        f"{percentile(latencies_ms, 0.95):.0f} ms at the 95th percentile."
    )
    head = (
        "the transaction also contains",
        "added commit delay, ms",
        "commits per second",
        "relative to a plain INSERT",
    )
    return BenchmarkResult([Table(head, rows), text], thresholds)
