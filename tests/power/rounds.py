"""`make chaos NAME=power`: cut the power of three nodes under load, repeatedly.

The nodes are real processes, and their data is on a file system that forgets what was not synced. Each round cuts the
power at a random change, kills the nodes and starts them again. Every acknowledged message must be there once, all
nodes must be equal, and no archive may have a gap. At the end, nodes that sync too little must lose messages, which
shows that the test works. Stock pysyncobj is a second control.
"""

import argparse
import os
import random
import signal
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftq.chaos.simulation.reference.data_folder_check import verify
from raftq.common import defects
from raftq.common.node_process import last_line
from raftq.node.exit_codes import Fatal
from raftq.node.local import http_probe
from raftq.storage.environment import Environment
from tests.cluster.client import ask
from tests.cluster.load import Load, Lost
from tests.power import stock_queue
from tests.power.mount import Mount, why_not
from tests.support.clusters import cluster_on_free_ports

#: Syncs of the nodes in the runs that must lose messages.
TOO_LITTLE = ("nothing", "tables")

_UNSYNCED = str(Path(__file__).parent / "unsynced")
#: Chance that the power fails again while the nodes start.
_AGAIN = 0.25
#: Chance that it fails around a checkpoint.
_AT_CHECKPOINT = 0.5


class Damaged(AssertionError):
    """A node could not continue with the remaining data."""


def syncing(what: str) -> dict[str, str]:
    """Return environment variables for nodes that sync only this."""
    return {"PYTHONPATH": _UNSYNCED, "SYNCS": what}


class Rounds:
    def __init__(self, folder: Path, mount: Mount, *, seed: int, patience_seconds: float = 60.0) -> None:
        self.mount, self._rng = mount, random.Random(seed)
        self.cluster = cluster_on_free_ports(folder / "cluster")
        with self.cluster.file.change() as state:
            for node in state.nodes:
                node.data = str(mount.point / node.id)
        urls = [node.api_url for node in self.cluster.nodes]
        self.load = Load(urls, seed=seed, patience_seconds=patience_seconds)

    def begin(self) -> None:
        self.mount.mount()
        self.cluster.start_all()
        self._wait_ready()

    def round(self) -> str:
        """Run one round and describe it. Raises Lost or Damaged."""
        before = len(self.load.enqueued)
        self.load.start()
        try:
            self.load.wait_for(self._rng.randint(20, 200))
            if self._rng.random() < _AT_CHECKPOINT:
                threading.Thread(target=self._cause_checkpoints, daemon=True).start()
            unsynced = [self._cut(within=100)]
            acknowledged = len(self.load.enqueued) - before
            while self._rng.random() < _AGAIN:
                unsynced.append(self._cut(within=20))
            self._wait_ready()
        except TimeoutError:
            self._wait_ready()  # nodes that cannot start change nothing, so the next cut never comes
            raise
        finally:
            self.load.end()
        self._check()
        return f"{acknowledged} messages acknowledged, not synced at the cut: {', then '.join(unsynced)}; all there"

    def _cause_checkpoints(self) -> None:
        """A digest needs a checkpoint on every node. Under this light load, the next one would come after seconds."""
        with suppress(OSError):
            http_probe.request("GET", f"{self.cluster.url('n1')}/v1/cluster/digest", seconds=5)

    def archive_gaps(self) -> int:
        pages = [http_probe.request("GET", f"{node.api_url}/metrics", seconds=60).text for node in self.cluster.nodes]
        return sum(int(float(page.partition("\nraftq_archive_gaps ")[2].split()[0])) for page in pages)

    def _cut(self, *, within: int) -> str:
        """Cut the power of all nodes at one of the next changes, and restart them. Return how much was not synced."""
        survives = self._rng.choice((0.0, self._rng.random()))
        self.mount.cut(after=self._rng.randint(1, within), survives=survives, seed=self._rng.randrange(1 << 32))
        for node in self.cluster.running:
            self.cluster.signal(node, signal.SIGKILL)
        unsynced = self.mount.settle()  # only now what waits for the file system can end
        for node in self.cluster.running:
            self.cluster.kill(node)
        self.mount.mount()
        self.cluster.start_all()
        return unsynced

    def _wait_ready(self) -> None:
        try:
            self.cluster.wait_ready()
        except Fatal as error:
            raise Damaged(str(error)) from error
        for node in self.cluster.nodes:
            if node.kept_down:
                raise Damaged(f"{node.id} ended: {last_line(Path(node.log))}")

    def _check(self) -> None:
        for ended in self.cluster.reap_exited():
            raise Damaged(f"{ended.node} ended: {ended.last_line}")
        self.load.check()
        assert self.load.failed == []
        digests = ask("GET", f"{self.cluster.url('n1')}/v1/cluster/digest").json()["nodes"]
        assert len(digests) == 3, digests
        assert len(set(digests.values())) == 1, digests

    def end(self) -> None:
        """Stop the nodes, and check what is on their disks."""
        assert self.cluster.stop() == []
        for node in self.cluster.nodes:
            environment = Environment(Path(node.data))
            try:
                verify(environment)
            finally:
                environment.close()

    def close(self) -> None:
        self.load.end()
        self.cluster.close(seconds=5)
        self.mount.close()


@contextmanager
def rounds(folder: Path, *, seed: int, patience_seconds: float = 60.0) -> Iterator[Rounds]:
    """Mount the file system and start the nodes. Remove both afterwards."""
    with Mount(folder / "disk") as mount:
        made = Rounds(folder, mount, seed=seed, patience_seconds=patience_seconds)
        try:
            made.begin()
            yield made
        finally:
            made.close()


def until_found(folder: Path, count: int, *, seed: int) -> str:
    """Return the round that lost messages, and how. Raises AssertionError when none of `count` rounds did."""
    with rounds(folder, seed=seed, patience_seconds=10.0) as made:
        for number in range(1, count + 1):
            try:
                made.round()
            except (Lost, Damaged) as found:
                return f"found in round {number}, of {len(made.load.enqueued)} acknowledged messages: {found}"
    raise AssertionError(f"{count} rounds, and nothing was lost")


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(1_000_000))
    given = parser.parse_args()
    if (why := why_not()) is not None:
        print(f"the power cannot be cut here: {why}", file=sys.stderr)
        return 1
    print(f"seed {given.seed}")
    with tempfile.TemporaryDirectory(prefix="raftq-power-") as name:
        folder = Path(name)
        with rounds(folder / "synced", seed=given.seed) as made:
            for number in range(1, given.rounds + 1):
                print(f"round {number}: {made.round()}", flush=True)
                if gaps := made.archive_gaps():
                    raise Damaged(f"the archives have {gaps} gaps")
            made.end()
            print(f"{given.rounds} rounds, {len(made.load.enqueued)} messages acknowledged, none lost")
        after_kill, after_cut = stock_queue.survivors(folder / "stock")
        print(f"stock pysyncobj, {stock_queue.PUTS} puts: {after_kill} left after a kill, {after_cut} after a cut")
        for what in TOO_LITTLE:
            os.environ.update(syncing(what))
            print(f"syncing {what}: {until_found(folder / what, given.rounds, seed=given.seed)}", flush=True)
    return 0


if __name__ == "__main__":
    with defects.forbid():
        sys.exit(main())
