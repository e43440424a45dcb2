"""A part of `make bench NAME=workers`: how long an enqueue blocks its caller, and how soon the function starts."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, Final

from raftq.bench import cluster, workers
from raftq.bench.broker_comparison import order
from raftq.bench.brokers import Result
from raftq.bench.everyday import application
from raftq.bench.report import BenchmarkResult, Row, Table, describe_rounds, print_progress, with_range

_SYSTEMS: Final = "raftq", "Celery", "Dramatiq", "Taskiq"
_RATE: Final = 10
_SHAPE: Final = application.Shape(processes=1, job_seconds=0, body_bytes=200)


def run(
    folder: Path, *, seconds: Annotated[float, "per measurement"] = 3.0, rounds: Annotated[int, "over all systems"] = 5
) -> BenchmarkResult:
    """Compare the latency of single jobs with that of Celery, Dramatiq and Taskiq."""
    results = {name: list[Result]() for name in _SYSTEMS}
    with cluster.running(folder) as nodes, workers.running_redis(nodes.folder) as port, ExitStack() as stack:
        raftq_hosts = [node.api_url.removeprefix("http://") for node in nodes.nodes()]
        applications = {}
        for name in _SYSTEMS:
            hosts = raftq_hosts if name == "raftq" else [f"127.0.0.1:{port}"]
            applications[name] = stack.enter_context(application.running(folder, name.lower(), hosts, _SHAPE))

        for number in range(rounds):
            print_progress(f"round {number + 1}")
            for name in order(list(_SYSTEMS), number):
                results[name].append(applications[name].run(_RATE, seconds, number))
    return build_result(results)


def build_result(results: Mapping[str, Sequence[Result]]) -> BenchmarkResult:
    def row(name: str) -> Row:
        return name, *(with_range(result[key] for result in results[name]) for key in ("enqueue_ms", "start_ms"))

    table = Table(("median ms after the call", "the enqueue returns", "the function starts"), list(map(row, results)))
    method = (
        f"One process enqueues {_RATE} small jobs a second at random times, and one worker waits for them. raftq's "
        "enqueue returns when two of three nodes have synced the job. The others use one Redis server that writes "
        f"nothing to disk. {describe_rounds(len(results['raftq']))}"
    )
    return BenchmarkResult((table, method), [], {"results": results})
