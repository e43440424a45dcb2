"""The rows `results` of `make bench NAME=versus`: how long a caller waits for a job, and what that costs the nodes."""

import json
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from raftq.bench import brokers, cluster, system_stats
from raftq.bench.brokers import Result, RunningSystem
from raftq.bench.connection import BenchmarkError
from raftq.bench.everyday import application

_PROGRAM: Final = Path(__file__).with_name("awaited_program.py")
_RATES: Final = (100, 1000)

ROWS: Final = {
    "round_trip_ms": "A caller waits for its job, ms",
    "chain_ms": "A caller waits for a chain of three steps, ms",
    "drain_ms": "A backlog with results, ms per job",
    **{f"cpu_ms_{rate}": f"{rate:,} results a second, nodes' CPU ms per job" for rate in _RATES},
    **{f"written_kb_{rate}": f"{rate:,} results a second, KB written by a node per job" for rate in _RATES},
}
METHOD: Final = "One async producer enqueues empty async jobs with results, for one worker with its defaults."


@contextmanager
def running(parent: Path, checkout: Path, nodes: RunningSystem) -> Iterator[Callable[[float, int], Result]]:
    """Start the worker and the producer. Yields a function that takes the seconds and the number of a round."""
    urls = [f"http://{host}" for host in application.leader_first(nodes.hosts)]
    command = [*brokers.python(checkout), _PROGRAM.name]

    def run(*load: object) -> float:
        assert producer.stdin is not None
        assert producer.stdout is not None
        print(json.dumps(load), file=producer.stdin, flush=True)
        if not (line := producer.stdout.readline()):
            raise BenchmarkError(f"the producer has failed in the load {load[0]}")
        return float(line)

    def totals() -> tuple[float, int]:
        return sum(map(system_stats.exact_cpu_seconds, nodes.node_pids)), system_stats.written_bytes(nodes.pids)

    def measure(seconds: float, number: int) -> Result:
        result = {"round_trip_ms": run("round_trip"), "chain_ms": run("chain")}
        for rate in _RATES:
            cpu_before, written_before = totals()
            jobs = run("paced", rate, seconds, number)
            cpu_after, written_after = totals()
            result[f"cpu_ms_{rate}"] = (cpu_after - cpu_before) / jobs * 1000
            result[f"written_kb_{rate}"] = max(written_after - written_before, 1) / jobs / len(nodes.hosts) / 1000
        return result | {"drain_ms": run("drain")}

    with tempfile.TemporaryDirectory(prefix="awaited-", dir=parent.absolute()) as folder:
        shutil.copy(_PROGRAM, folder)
        pipe = subprocess.PIPE
        with (
            cluster.running_process([*command, "worker", *urls], Path(folder)),
            subprocess.Popen([*command, "producer", *urls], stdin=pipe, stdout=pipe, text=True, cwd=folder) as producer,
        ):
            run("round_trip")  # waits for the worker, and opens the connections
            yield measure
