"""Runs the producers and workers of `programs.py` against a system, and measures what a job costs."""

import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import IO, Final, NamedTuple

from raftq.bench import bodies, cluster, system_stats
from raftq.bench.brokers import Result, RunningSystem
from raftq.bench.connection import BenchmarkError, Connection
from raftq.bench.everyday import programs
from raftq.bench.system_stats import median

_OWN_WORKER: Final = "-c", "import jobs; jobs.program.work()"
_CELERY_OPTIONS: Final = "--concurrency", "2", "--loglevel", "ERROR", "--without-gossip", "--without-mingle"
#: System -> its class in `programs.py`, and the arguments of Python that start its worker.
_SYSTEMS: Final = {
    "raftq": (programs.Raftq, ("-m", "raftq.cli", "worker", "jobs:app")),
    "celery": (programs.Celery, ("-m", "celery", "-A", "jobs:app", "worker", *_CELERY_OPTIONS)),
    "dramatiq": (programs.Dramatiq, ("-m", "dramatiq", "jobs", "--processes", "1")),
    "taskiq": (programs.Taskiq, ("-m", "taskiq", "worker", "jobs:app", "--workers", "1", "--log-level", "ERROR")),
    "rabbitmq": (programs.RabbitMQ, _OWN_WORKER),
    "nats": (programs.Nats, _OWN_WORKER),
}
_RETRY_SECONDS: Final = 12 * 3600
#: The pause after the last job of a measurement has ended, in which its ack arrives.
_ACK_SECONDS: Final = 0.1
#: Each worker gets about this many jobs before a measurement, since its first job starts threads and processes.
_WARM_UP_JOBS: Final = 10


class Shape(NamedTuple):
    #: The number of workers, and also of producers. Each is a process.
    processes: int
    #: The mean time for which a job sleeps.
    job_seconds: float
    body_bytes: int


#: A small web application.
WEB: Final = Shape(processes=4, job_seconds=0.02, body_bytes=2048)
WEB_DESCRIPTION: Final = (
    f"{WEB.processes} Python processes enqueue jobs of 2 KiB at random times for {WEB.processes} workers. A job takes "
    f"{WEB.job_seconds * 1000:g} ms on average. In raftq, producers and workers have different addresses, and one "
    "retry waits."
)


class _Producer(NamedTuple):
    schedules: IO[bytes]
    durations: IO[bytes]


class Application:
    def __init__(self, folder: Path, shape: Shape, producers: Sequence[_Producer], worker_pids: Sequence[int]) -> None:
        self._folder = folder
        self._shape = shape
        self._producers = producers
        self._worker_pids = worker_pids

    def run(self, rate: float, seconds: float, seed: int) -> Result:
        """Enqueue jobs, and wait until they are done. The same seed gives the same arrivals."""
        starts_file = self._folder / programs.STARTS_FILE
        starts_file.write_text("")
        worker_pids = [pid for worker in self._worker_pids for pid in system_stats.process_tree(worker)]
        cpu_before = system_stats.exact_cpu_seconds(worker_pids)

        for number, producer in enumerate(self._producers):
            share = rate / len(self._producers)
            schedule = programs.schedule(f"{seed} {number}", share, seconds, self._shape.job_seconds)
            producer.schedules.write(json.dumps(schedule).encode() + b"\n")
            producer.schedules.flush()
        calls = [duration for producer in self._producers for duration in self._read_durations(producer)]

        cluster.wait_until(lambda: starts_file.read_text().count("\n") >= len(calls), "all jobs have started")
        time.sleep(2 * self._shape.job_seconds + _ACK_SECONDS)
        return {
            "jobs": len(calls),
            "enqueue_ms": median(calls) * 1000,
            "start_ms": median(map(float, starts_file.read_text().split())) * 1000,
            "workers_cpu_ms": (system_stats.exact_cpu_seconds(worker_pids) - cpu_before) / len(calls) * 1000,
        }

    def run_on(self, nodes: RunningSystem, rate: float, seconds: float, seed: int) -> Result:
        """Like `run`, but also return the CPU time of the nodes for each job."""
        before = list(map(system_stats.exact_cpu_seconds, nodes.node_pids))
        result = self.run(rate, seconds, seed)
        after = map(system_stats.exact_cpu_seconds, nodes.node_pids)
        used = [(now - then) / result["jobs"] * 1000 for now, then in zip(after, before, strict=True)]
        return result | {"nodes_cpu_ms": sum(used), "leader_cpu_ms": max(used)}

    def _read_durations(self, producer: _Producer) -> list[float]:
        line = producer.durations.readline()
        if not line:
            raise BenchmarkError(f"a producer has failed:\n{(self._folder / cluster.LOG_FILE).read_text()[-2000:]}")
        durations: list[float] = json.loads(line)
        return durations


@contextmanager
def running(
    parent: Path, system: str, hosts: list[str], shape: Shape, python: Sequence[str] = (sys.executable,)
) -> Iterator[Application]:
    """Start and warm up the application. `hosts` has HOST:PORT of each server, and `python` is a command."""
    program, worker_arguments = _SYSTEMS[system]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="everyday-", dir=parent.absolute())))
        shutil.copy(programs.__file__, folder)
        (folder / programs.BODY_FILE).write_text(json.dumps(bodies.order(shape.body_bytes)))
        module = f"import programs\nprogram = programs.{program.__name__}({hosts!r})\napp = program.app\n"
        (folder / "jobs.py").write_text(module)

        if system == "raftq":
            leave_a_retry(f"http://{leader_first(hosts)[0]}", programs.QUEUE)
        else:  # these clients do not retry if they create the queue at the same time
            subprocess.run([*python, "-c", "import jobs; jobs.program.connect()"], cwd=folder, check=True)

        worker = [*python, *worker_arguments]
        workers = [stack.enter_context(cluster.running_process(worker, folder)) for _ in range(shape.processes)]
        producers = [stack.enter_context(_running_producer(python, folder)) for _ in range(shape.processes)]
        application = Application(folder, shape, producers, [process.pid for process in workers])
        for seed in (-1, -2):  # the first jobs wait for the workers to start
            application.run(_WARM_UP_JOBS * shape.processes, 1, seed)
        yield application


@contextmanager
def _running_producer(python: Sequence[str], folder: Path) -> Iterator[_Producer]:
    command = [*python, "-c", "import jobs; jobs.program.produce()"]
    pipe = subprocess.PIPE
    with (
        (folder / cluster.LOG_FILE).open("ab") as log,
        subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, cwd=folder) as process,
    ):
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            yield _Producer(process.stdin, process.stdout)
        finally:
            process.kill()


def leader_first(hosts: list[str]) -> list[str]:
    """Return the HOST:PORT of raftq's nodes, beginning with the leader."""

    with Connection(f"http://{hosts[0]}") as connection:
        view = connection.json("GET", "/v1/cluster")
    [leader_url] = (node["api_url"] for node in view["nodes"] if node["id"] == view["leader"])
    return sorted(hosts, key=lambda host: f"http://{host}" != leader_url)


def leave_a_retry(leader_url: str, queue: str) -> None:
    """Fail one message, which then waits in the queue for hours, as some do in most applications."""
    path = f"/v1/queues/{queue}"
    with Connection(leader_url) as connection:
        connection.json("POST", f"{path}/messages", {"body": "fails"})
        [message] = connection.json("POST", f"{path}/lease", {})["messages"]
        connection.json("POST", f"{path}/nack", {"receipts": [message["receipt"]], "delay_seconds": _RETRY_SECONDS})
