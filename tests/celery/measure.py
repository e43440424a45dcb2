"""Measures Celery on three nodes: `python -m tests.celery.measure rate|idle|faults`. `rate` needs Redis."""

import os
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from itertools import cycle
from pathlib import Path

from celery import Celery

from raftq import Client
from raftq.bench import cluster, system_stats, workers
from raftq.bench.cluster import running_process, wait_until
from raftq.celery.broker import close_brokers
from raftq.common import defects
from raftq.common.free_ports import free_port


def rate(nodes, stack, url, rounds=3, tasks=6000):
    """The two rows of `make bench NAME=workers` with 8 processes."""
    port = free_port()
    redis = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    stack.enter_context(running_process(redis, nodes.folder))
    for _ in range(rounds):
        theirs, ours = workers._celery(nodes.folder, port, tasks, 8), workers._celery_on_raftq(nodes, tasks, 8)
        print(f"ratio {ours.per_second / theirs.per_second:.2f}: raftq {ours}, Redis {theirs}", flush=True)


def idle(nodes, stack, url, count=100, seconds=20):
    """One process imitates the workers. Each has a client of its own, two consumers, and a heartbeat every 2 s."""
    dispatchers = []
    for number in range(count):
        app = Celery(broker=url, broker_transport_options={"timeout_seconds": 10 + number / 1000})
        connection = stack.enter_context(app.connection())
        connection.Consumer([app.amqp.default_queue, app.control.mailbox.get_queue(f"w{number}")]).consume()
        dispatchers.append(app.events.Dispatcher(connection, hostname=f"w{number}"))
    for duration in 62, seconds:  # measure only the second period, in which the events also expire
        pid, start = nodes.leader().pid, time.monotonic()
        before = system_stats.cpu_seconds(pid)
        for beat, dispatcher in enumerate(dispatchers * (duration // 2), 1):
            dispatcher.send("worker-heartbeat", freq=2.0, active=0, processed=0, loadavg=os.getloadavg())
            time.sleep(max(0, start + beat * 2 / count - time.monotonic()))
    print(f"the leader uses {(system_stats.cpu_seconds(pid) - before) / (time.monotonic() - start):.1%} of a core")
    print("events:", nodes.stats("celeryev")["ready"], "causes:", nodes.request("GET", "/v1/causes")["causes"])


def faults(nodes, stack, url, tasks=10_000, seconds=80):
    """Kill and freeze leaders and workers while tasks are sent. The URL names only the first leader."""

    def start_worker(broker):
        command = [sys.executable, "-m", "celery", "-A", "shop", "worker", "-c", "2", "-n", f"w{time.monotonic()}"]
        return stack.enter_context(
            running_process(command, nodes.folder, {"CELERY_BROKER_URL": broker, "LEASE_SECONDS": "5"})
        )

    def send(number):
        time.sleep(max(0, start + number // 50 * 50 * seconds / tasks - time.monotonic()))
        app.send_task("job", [number])

    shutil.copy(Path(__file__).with_name("shop.py"), nodes.folder)
    app, running, injected = Celery(broker=url), [start_worker(url), start_worker(url)], Counter()
    urls = [node.api_url for node in nodes.nodes()]
    wait_until(lambda: len(app.control.ping()) == 2, "the workers run")
    start, pool = time.monotonic(), stack.enter_context(ThreadPoolExecutor(10))
    sends = [pool.submit(send, number) for number in range(tasks)]
    for fault in cycle(["freeze leader", "kill worker", "kill leader", "freeze worker"]):
        time.sleep(2)
        if sends[-1].done():
            break
        leader = wait_until(nodes.leader, "a node leads")
        injected[fault] += 1
        if fault == "kill leader":
            os.kill(leader.pid, signal.SIGKILL)
            nodes.start(leader)
        elif fault == "kill worker":
            os.killpg(running.pop(0).pid, signal.SIGKILL)
            running.append(start_worker(";".join(urls).replace("http:", "raftq:")))
        else:
            target = leader.pid if fault == "freeze leader" else -running[0].pid
            os.kill(target, signal.SIGSTOP)
            time.sleep(7)
            os.kill(target, signal.SIGCONT)
    errors = [error for each in sends if (error := each.exception())]
    with Client(urls) as client:
        wait_until(lambda: not client.peek("celery", state="any", limit=1).messages, "all tasks are acked")
    runs = Counter((nodes.folder / "runs").read_text().split())
    lost = sum(str(number) not in runs and not each.exception() for number, each in enumerate(sends))
    repeated = sum(count > 1 for count in runs.values())
    print(f"{dict(injected)}: {len(runs)} ran, {lost} lost, {repeated} ran again, {len(errors)} sends raised")
    assert not lost
    assert all(worker.poll() is None for worker in running)


if __name__ == "__main__":
    measure = {"rate": rate, "idle": idle, "faults": faults}[sys.argv[1]]
    with defects.forbid(), cluster.running(Path(tempfile.gettempdir())) as started, ExitStack() as resources:
        resources.callback(close_brokers)
        measure(started, resources, started.leader().api_url.replace("http:", "raftq:"), *map(int, sys.argv[2:]))
