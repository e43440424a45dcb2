"""Kills busy Celery workers of every pool, and nodes among them. `CELERY_KILLS=100` sets the number of workers.

`CELERY_NODES=../old/.venv/bin/raftq` runs the nodes of another installation, and `CELERY_FIRST` is the seed.
"""

import os
import shutil
import signal
import sys
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from raftq import Client, Patience
from raftq.bench import cluster
from raftq.node.local.polling import wait_until
from tests.celery.helpers import packed_call

KILLS = int(os.environ.get("CELERY_KILLS", "4"))
POOLS = ("prefork", "threads", "solo", "gevent")
STOCK = 1500
WAIT_SECONDS = 300

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600 + 60 * KILLS)]


class Shop:
    """Keeps the queue stocked with tasks of 0 and 5 ms, and runs workers with Celery's default of early acks."""

    def __init__(self, stack, nodes, random):
        self.nodes, self.random, self.stack = nodes, random, stack
        self.urls = [node.api_url for node in nodes.nodes()]
        self.client = stack.enter_context(Client(self.urls, patience=Patience(timeout_seconds=WAIT_SECONDS)))
        self.sent = 0
        shutil.copy(Path(__file__).with_name("shop.py"), nodes.folder)
        self.send()

    def send(self):
        seconds = self.random.choice([0, 0.005])
        numbers = range(self.sent, self.sent + 500)
        self.client.enqueue("celery", [packed_call("job", number, seconds=seconds) for number in numbers])
        self.sent += len(numbers)

    def start_worker(self, number):
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "--pool", POOLS[number % len(POOLS)]]
        command += ["-c", "3", "-n", f"w{number}", "--without-mingle", "--without-gossip"]
        url = ";".join(self.urls).replace("http:", "raftq:")
        environment = {"CELERY_BROKER_URL": url, "EARLY_ACKS": "1", "LEASE_SECONDS": "10", "RUNS": f"runs-{number}"}
        return self.stack.enter_context(cluster.running_process(command, self.nodes.folder, environment))

    def runs(self, worker="*"):
        return [int(line) for path in self.nodes.folder.glob(f"runs-{worker}") for line in path.read_text().split()]

    def wait_until_busy(self, worker):
        def has_run_more():
            if self.client.stats("celery")["ready"] < STOCK:
                self.send()
            return len(self.runs(worker)) >= goal

        goal = len(self.runs(worker)) + self.random.randrange(50, 200)
        wait_until(has_run_more, WAIT_SECONDS, "the worker is busy")

    def kill_node(self):
        leader = wait_until(self.nodes.leader, WAIT_SECONDS, "a node leads")
        node = self.random.choice([leader, leader, *self.nodes.nodes()])
        os.kill(node.pid, signal.SIGKILL)
        time.sleep(self.random.choice([0, 0.01, 0.1, 0.7]))  # the worker dies before, during or after the election
        return node

    def dead_letters(self):
        letters = []
        while leased := self.client.lease("celery.dead", max=500, lease_seconds=3600):
            letters += [int(message.body["headers"]["id"]) for message in leased]
        return letters


def test_kills_of_busy_workers_and_of_nodes_repeat_no_task_and_lose_none(tmp_path):
    other_nodes = os.environ.get("CELERY_NODES", "").split()
    with cluster.running(tmp_path, raftq=other_nodes) as nodes, ExitStack() as stack:
        shop = Shop(stack, nodes, Random(int(os.environ.get("CELERY_FIRST", "1"))))
        shop.client.define_queue("celery.dead", {})
        workers = [shop.start_worker(0), shop.start_worker(1)]

        for number in range(KILLS):
            shop.wait_until_busy(number)
            node = shop.kill_node() if number % 3 == 1 else None
            os.killpg(workers[number].pid, signal.SIGKILL)

            workers.append(shop.start_worker(number + 2))
            if node is not None:
                nodes.start(node)
                cluster.wait_until(nodes.is_converged, "all nodes are ready")

        wait_until(lambda: not shop.client.peek("celery", state="any").messages, WAIT_SECONDS, "the queue is empty")
        runs, dead = Counter(shop.runs()), shop.dead_letters()

    repeated = [number for number, count in runs.items() if count > 1]
    missing = set(range(shop.sent)) - runs.keys() - set(dead)
    print(
        f"{KILLS} kills, {shop.sent} tasks: {len(repeated)} ran twice, {len(missing)} are missing, "
        f"{len(dead)} are dead letters, of which {len(set(dead) - runs.keys())} never ran"
    )
    assert (repeated, missing, len(dead)) == ([], set(), len(set(dead)))
    assert dead, "no kill has hit a task"
