"""Fill the disks of a cluster until it refuses enqueues, empty it, and repeat.

Each node has a small disk of its own, in memory. `command` runs this where it may mount them. In one round a node is
away, and returns while the disks are full.
"""

import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count
from pathlib import Path

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask, drain
from tests.support.bodies import incompressible
from tests.support.clusters import cluster_on_free_ports

ROUNDS = 3
#: The round in which a node is away.
AWAY = 1
DISK = "size=112m"
FLAGS = ("--disk-reserve-bytes=32MiB", "--election-ms-min=3000", "--election-ms-max=4000")
PRODUCERS = 4
#: Refusals in a row after which a producer ends. The first ones may pass: then the nodes delete old files of the log.
REFUSALS = 10
SECONDS = 60.0
#: Each body is a number and this.
FILLING = incompressible(200_000)


def command(*arguments: str) -> list[str]:
    """Return a command that runs `arguments` with mounts of its own."""
    return ["unshare", "--map-root-user", "--mount", *arguments]


def main(folder: Path) -> None:
    cluster = cluster_on_free_ports(folder, flags=FLAGS)
    for node in cluster.nodes:
        Path(node.data).mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", DISK, "none", node.data], check=True)
    numbers, most = count(), 0
    try:
        cluster.start_all()
        for each in range(ROUNDS):
            leader = cluster.wait_ready()
            away = next(node for node in cluster.running if node != leader)
            if each == AWAY:
                cluster.kill(away)
            stored = filled(cluster, numbers, least=most // 2)
            print(f"round {each}: stored {len(stored)} messages", flush=True)
            most = max(most, len(stored))
            if each == AWAY:
                cluster.start(away)
                cluster.wait_ready()
            found = [str(body).removesuffix(FILLING) for body in drain(cluster, leader)]
            assert sorted(found) == sorted(stored), f"found {len(found)} messages"
            # Until the node that was away has caught up, it may close its port to replace its outdated data.
            wait_until(partial(has_equal_tables, cluster, leader), SECONDS, "equal tables on all nodes")
        assert cluster.reap_exited() == []
    finally:
        cluster.close()


def filled(cluster: LocalCluster, numbers: Iterator[int], least: int) -> set[str]:
    """Enqueue through all nodes until they refuse it. Return the numbers of the stored messages.

    The space of removed messages can be used a moment later, so `least` messages are stored first."""
    urls = [cluster.url(node) for node in cluster.running]

    def produce(url: str) -> set[str]:
        done: set[str] = set()
        refusals = 0
        while refusals < REFUSALS:
            batch = [str(next(numbers)) for _ in range(10)]
            messages = [{"body": number + FILLING} for number in batch]
            answer = ask("POST", f"{url}/v1/queues/jobs/messages", {"messages": messages})
            if answer.status == 201:
                done.update(batch)
                refusals = 0
            else:
                assert answer.status in (429, 507), answer
                refusals += answer.status == 507
                time.sleep(0.1)
        return done

    stored: set[str] = set()

    def store() -> bool:
        with ThreadPoolExecutor(PRODUCERS) as threads:
            stored.update(*threads.map(produce, (urls * PRODUCERS)[:PRODUCERS]))
        return len(stored) > least

    wait_until(store, SECONDS, f"room for {least} messages")
    return stored


def has_equal_tables(cluster: LocalCluster, leader: str) -> bool:
    digests = ask("GET", f"{cluster.url(leader)}/v1/cluster/digest").json()["nodes"]
    return len(set(digests.values())) == 1


if __name__ == "__main__":
    main(Path(sys.argv[1]))
