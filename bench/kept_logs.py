"""`make bench NAME=logs`: what `keep_log` costs a worker whose jobs only log five lines."""

from pathlib import Path
from statistics import median
from typing import Annotated, Final

from raftq.bench import cluster
from raftq.bench.cluster import Cluster
from raftq.bench.connection import BenchmarkError
from raftq.bench.report import BenchmarkResult, Table, describe_rounds, print_progress, with_range
from raftq.bench.thresholds import at_most
from raftq.bench.workers import measure_worker, unfinished

#: The kind of job -> how its function begins, and its options.
KINDS: Final = {
    "async": ("async def", "concurrency=50"),
    "thread": ("def", "concurrency=5"),
    "process": ("def", "concurrency=2, process=True"),
}
_PROGRAM: Final = """
import logging
from raftq import Worker

worker = Worker("{url}", keep_log={keep_log})
log = logging.getLogger("shop")

@worker.handler("{queue}", {options})
{start} job(number: int) -> None:
    for step in range(5):
        log.info("order %d has reached step %d", number, step)
"""


def run(
    folder: Path, *, jobs: Annotated[int, "per measurement"] = 6000, rounds: Annotated[int, "over all kinds"] = 5
) -> BenchmarkResult:
    """Compare the CPU time of a worker with and without `keep_log`."""
    ratios = {kind: list[float]() for kind in KINDS}
    with cluster.running(folder, environment={"RAFTQ_ARCHIVE_SECONDS": "1d"}) as nodes:
        for round_index in range(rounds):
            print_progress(f"round {round_index + 1}")
            for kind in KINDS:
                without = _cpu_ms(nodes, kind, f"{kind}-{round_index}-off", jobs, keep_log=False)
                kept = _cpu_ms(nodes, kind, f"{kind}-{round_index}-on", jobs, keep_log=True)
                ratios[kind].append(kept / without)

    head = ("job", "worker's CPU time with `keep_log` / without")
    rows: list[tuple[str | float | None, ...]] = [(kind, with_range(found)) for kind, found in ratios.items()]
    text = f"A worker runs {jobs:,} jobs that log five lines and do nothing else. {describe_rounds(rounds)}"
    thresholds = [at_most(f"CPU time of {kind} jobs", median(found), 1.3, "times") for kind, found in ratios.items()]
    return BenchmarkResult([Table(head, rows), text], thresholds)


def _cpu_ms(nodes: Cluster, kind: str, queue: str, jobs: int, *, keep_log: bool) -> float:
    start, options = KINDS[kind]
    leader = nodes.leader()
    program = _PROGRAM.format(url=leader.api_url, keep_log=keep_log, queue=queue, options=options, start=start)
    (nodes.folder / f"{queue.replace('-', '_')}.py").write_text(program)
    for first in range(0, jobs, 1000):
        messages = [{"body": number} for number in range(first, min(first + 1000, jobs))]
        enqueued = nodes.request("POST", f"/v1/queues/{queue}/messages", {"messages": messages})

    command = [cluster.find_command("raftq"), "worker", f"{queue.replace('-', '_')}:worker"]
    result = measure_worker(command, nodes.folder, lambda: unfinished(nodes, leader, queue), jobs)

    story = nodes.request("GET", f"/v1/messages/{enqueued['messages'][0]['id']}/story?logs=true")
    if any("step 4" in attempt["log"] for attempt in story["logs"]) != keep_log:
        raise BenchmarkError(f"the log of a job in {queue} is not what keep_log={keep_log} asks for")
    return result.cpu_ms
