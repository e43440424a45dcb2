"""A follower misses more than the log holds, and a copy of the backlog does not fit beside its data.

Each node has a small disk of its own, as in `small_disks`.
"""

import subprocess
import sys
from pathlib import Path

from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.small_disks import SECONDS, has_equal_tables
from tests.support.bodies import incompressible
from tests.support.clusters import cluster_on_free_ports

#: Beside tables of 110 MiB, this leaves room for their snapshot of 53 MiB, but not for a second copy of the tables.
DISK = "size=256m"
#: The digest before a re-seed is throttled for up to a minute, and a busy machine uses most of that.
RESEED_SECONDS = 5 * SECONDS
FLAGS = ("--disk-reserve-bytes=16MiB", "--election-ms-min=3000", "--election-ms-max=4000")
#: A request has 5 MB.
BATCH = {"messages": [{"body": incompressible(1_000_000)}] * 5}
#: Jobs of 2 KiB, which take twice their size in the tables. Each delay gets a block, like a single enqueue.
JOBS = {"messages": [{"body": incompressible(2048), "delay_seconds": 86_400 + at} for at in range(500)]}


def main(folder: Path) -> None:
    cluster = cluster_on_free_ports(folder, flags=FLAGS)
    for node in cluster.nodes:
        Path(node.data).mkdir()
        subprocess.run(["mount", "-t", "tmpfs", "-o", DISK, "none", node.data], check=True)
    try:
        cluster.start_all()
        leader = cluster.wait_ready()
        away, other = (node for node in cluster.nodes if node.id != leader)
        url = cluster.url(leader)

        def enqueue(queue: str, batch: object = BATCH) -> None:
            wait_until(lambda: ask("POST", f"{url}/v1/queues/{queue}/messages", batch).status == 201, SECONDS, "room")

        def state() -> list[str]:
            return [cause["text"] for cause in ask("GET", f"{url}/v1/causes").json()["causes"]]

        enqueue("backlog")
        for _ in range(48):
            enqueue("backlog", JOBS)
        wait_until(lambda: has_equal_tables(cluster, leader), SECONDS, "equal tables on all nodes")
        cluster.kill(away.id)
        for _ in range(32):
            enqueue("passing")
            assert ask("POST", f"{url}/v1/queues/passing/purge", {}).status == 200
        # A new leader that has only the outdated follower commits nothing, but says what that one waits for.
        cluster.kill(other.id)
        wait_until(lambda: ask("GET", f"{url}/v1/cluster").json()["leader"] is None, SECONDS, "the leader steps down")
        cluster.start(away.id)
        reason = f"there is no response from {other.id}"
        wait_until(lambda: any(reason in text for text in state()), 2 * SECONDS, "the reason of the wait")
        cluster.start(other.id)
        done = "had outdated data that leaves no room for a new copy. It has copied the data again, and votes."
        wait_until(lambda: any(done in text for text in state()), RESEED_SECONDS, "the end of the re-seed")
        wait_until(lambda: has_equal_tables(cluster, leader), SECONDS, "equal tables on all nodes")
        assert not (Path(away.data) / "before-reseed").exists()
        assert "snapshot not loaded" not in (folder / f"{away.id}.log").read_text(), "a copy was downloaded in vain"
        assert cluster.reap_exited() == []
    finally:
        cluster.close()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
