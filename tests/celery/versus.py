"""Compares the rates of Celery's default tasks, which have no `acks_late`, with those of another installation.

`python -m tests.celery.versus ../old/.venv` alternates between the two. Each side has its own three nodes.
"""

import argparse
import shutil
import statistics
import sys
import tempfile
from functools import partial
from pathlib import Path

from raftq import Client
from raftq.bench import cluster, workers
from tests.celery.helpers import packed_call

PROGRAM = """
import time
from celery import Celery

app = Celery(broker="{broker}")

@app.task(name="job")
def job(number, seconds):
    if seconds:
        time.sleep(seconds)
"""


def rate(nodes_venv, worker_venv, seconds, options):
    count = options.tasks if not seconds else min(options.tasks, int(4 * options.concurrency / seconds))
    with cluster.running(Path(tempfile.gettempdir()), raftq=[str(nodes_venv / "bin" / "raftq")]) as nodes:
        leader = nodes.leader()
        with Client(leader.api_url) as client:
            for first in range(0, count, 500):
                numbers = range(first, min(first + 500, count))
                client.enqueue("celery", [packed_call("job", number, seconds=seconds) for number in numbers])

        (nodes.folder / "jobs.py").write_text(PROGRAM.format(broker=leader.api_url.replace("http:", "raftq:")))
        command = [shutil.which("python", path=worker_venv / "bin"), "-m", "celery", "-A", "jobs", "worker"]
        command += ["--pool", options.pool, "-c", str(options.concurrency), "-l", "ERROR"]
        command += ["--without-gossip", "--without-mingle"]
        left = partial(workers.unfinished, nodes, leader, "celery")
        return workers.measure_worker(command, nodes.folder, left, count)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", type=lambda text: Path(text).absolute(), help="the other virtual environment")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--tasks", type=int, default=12_000)
    parser.add_argument("--pool", default="prefork")
    parser.add_argument("--concurrency", type=int, default=8)
    parser.add_argument("--other-nodes", action="store_true", help="run this worker on the other side's nodes")
    options = parser.parse_args()

    own = Path(sys.prefix)
    sides = {"other": (options.other, options.other), "own": (options.other if options.other_nodes else own, own)}
    for seconds in 0, 0.005:
        ratios = []
        for number in range(options.rounds):
            rates = {side: rate(*sides[side], seconds, options) for side in sorted(sides, reverse=number % 2 == 1)}
            ratios.append(rates["own"].per_second / rates["other"].per_second)
            texts = [f"{side} {each.per_second:.0f}/s, {each.cpu_ms:.2f} ms of CPU" for side, each in rates.items()]
            print(f"tasks of {seconds} s: {'; '.join(sorted(texts))}", flush=True)
        print(f"tasks of {seconds} s: ratio {statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})")


if __name__ == "__main__":
    main()
