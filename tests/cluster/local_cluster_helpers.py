import threading

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.cluster.client import enqueue


class Load:
    """Enqueues numbers through one node, one after another, until its `with` block ends."""

    def __init__(self, cluster: LocalCluster, node: str) -> None:
        self._cluster, self._node = cluster, node
        self._ending = threading.Event()
        self.acknowledged: list[int] = []
        #: (status, applied) of other answers, or "none" without an answer.
        self.others: set[tuple[object, ...]] = set()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        number = 0
        while not self._ending.is_set():
            number += 1
            try:
                answer = enqueue(self._cluster, self._node, number)
            except OSError:
                self.others.add(("none",))
                continue
            if answer.status == 201:
                self.acknowledged.append(number)
            else:
                self.others.add((answer.status, answer.json()["applied"]))

    def wait_for(self, more: int) -> None:
        """Wait until this many more are acknowledged."""
        wanted = len(self.acknowledged) + more
        wait_until(lambda: len(self.acknowledged) >= wanted, 90, f"{more} more acknowledgements")

    def __enter__(self) -> Load:
        return self

    def __exit__(self, *_error: object) -> None:
        self._ending.set()
        self._thread.join()


def followers(cluster: LocalCluster, leader: str) -> list[str]:
    return [node for node in cluster.running if node != leader]
