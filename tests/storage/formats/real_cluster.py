"""Record the folders and frames of a real cluster: `python -m tests.storage.formats.real_cluster PYTHON FOLDER FRAMES`.

PYTHON belongs to an installation of the version to record. FRAMES gets what its nodes send to each other, and FOLDER:

- `members/`: three killed voters. n1 was killed before the last ten of 40 messages were enqueued.
- `damaged/`: the folder of a node that has exited because of damage.
- `halted/`: three killed voters and the standby dr1. n3 was re-seeded, the data was verified, and an entry was voided.
  Then n3 was killed, and the other voters halted at another entry. The queue `jobs` has 40 messages.
- `setup.tar`: a set-up folder, with the modes of its files. Its keys and secrets protect nothing.

A released folder is never created again.
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import lmdb

from raftq.common.node_process import spawn_node, wait_until_ready
from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from tests.storage.formats import real_archive
from tests.storage.formats.real_archive import do, enqueue, settle
from tests.storage.formats.real_node import Request, Story, ask

VOTERS = ("n1", "n2", "n3")
#: The API port of each node. Its peer port is 10 higher.
PORTS = {"n1": 19101, "n2": 19102, "n3": 19103, "dr1": 19104}
N1, N2, N3, DR1 = PORTS.values()


def peer_address(node: str) -> str:
    return f"127.0.0.1:{PORTS[node] + 10}"


class Cluster:
    """n1 leads, so n2 forwards its requests."""

    def __init__(self, python: str, folder: Path) -> None:
        self._python, self.folder = python, folder
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *nodes: str, flags: tuple[str, ...] = ()) -> None:
        for node in nodes:
            self.plant("", node)
            command = [self._python, str(Path(__file__).with_name("recording_node.py")), str(self.frames(node))]
            settings = [f"--node-id={node}", "--cluster-id=c1", f"--data={self.folder / node}", *real_archive.FLAGS]
            settings += [f"--api-listen=127.0.0.1:{PORTS[node]}", f"--peer-listen={peer_address(node)}", *flags]
            settings += ["--members=" + ",".join(f"{voter}={peer_address(voter)}" for voter in VOTERS)]
            settings += ["--election-ms-min=2000", "--election-ms-max=3000"]
            (log := self.folder / f"{node}.log").unlink(missing_ok=True)
            self.running[node] = spawn_node(settings, log, raftq=command)
        for node in nodes:
            wait_until_ready(self.running[node], self.folder / f"{node}.log", 120)

    def frames(self, node: str) -> Path:
        return self.folder / "frames" / node

    def plant(self, defect: str, *nodes: str) -> None:
        for node in nodes:
            self.frames(node).mkdir(parents=True, exist_ok=True)
            (self.frames(node) / "defect").write_text(defect)

    def kill(self, *nodes: str) -> None:
        for node in nodes:
            self.running[node].kill()
        for node in nodes:
            self.running.pop(node).communicate()

    def close(self) -> None:
        self.kill(*self.running)

    def keep(self, node: str, target: Path) -> None:
        """Copy a node's folder, without the zeros at the end of its log and the files from before a re-seed."""
        shutil.copytree(self.folder / node, target, ignore=shutil.ignore_patterns("*lock*", "before-reseed"))
        segment = max(target.glob("log.*/*.wal"))
        segment.write_bytes(segment.read_bytes().rstrip(b"\0"))


def wait_for(what: str, condition: Callable[[Any], Any], port: int = N1, path: str = "/v1/cluster") -> None:
    def holds() -> bool:
        status, response = ask(port, Request("GET", path))
        return status == 200 and bool(condition(response))

    wait_until(holds, 120, what)


def insist(method: str, path: str, body: Any = None) -> None:
    """Repeat a request to n2 while the cluster is not ready for it."""

    def is_accepted() -> bool:
        status, response = ask(N2, Request(method, path, body))
        assert status < 300 or status in (409, 503), (path, response)
        return status < 300

    wait_until(is_accepted, 120, f"{method} {path}")


def fail_a_nack(queue: str) -> None:
    enqueue(N1, queue, {"body": "kept"})
    with suppress(AssertionError):  # the outcome of a failed entry is unknown
        settle(N1, queue, "nack", delay_seconds=0)


def verify() -> None:
    index = do(N2, "POST", "/v1/cluster/verify")["index"]
    for port in (N1, N2):
        wait_for("the result", lambda seen: (seen["verification"] or {}).get("index", 0) >= index, port)


def record_members(cluster: Cluster, target: Path) -> None:
    cluster.start(*VOTERS)
    insist("POST", "/v1/cluster/leader", {"node": "n2"})
    for number in range(40):
        if number == 30:
            cluster.kill("n1")
        enqueue(N2, "jobs", {"body": number})
    cluster.close()
    for node in VOTERS:
        cluster.keep(node, target / node)


def use_every_feature(cluster: Cluster) -> None:
    cluster.start(*VOTERS)
    insist("POST", "/v1/cluster/leader", {"node": "n1"})
    insist("POST", "/v1/cluster/nodes", {"id": "dr1", "peer_address": peer_address("dr1"), "standby": True})
    cluster.start("dr1", flags=("--join",))
    for change in ("promote", "demote"):
        insist("POST", f"/v1/cluster/{change}", {"nodes": ["dr1"]})
    enqueue(N2, "jobs", *({"body": number} for number in range(40)))
    story = Story(N2, "story")
    story._outages()
    story._error_callbacks()
    story._paused_groups()
    story._failed_jobs()
    story._cancelled_batch()
    story._revoked_attempt()
    story._suspects()
    story._backups()
    story._signals()
    story._edits()
    story._moved_signals()
    story._rescheduled_jobs()
    real_archive.finish_messages(N2)
    real_archive.remove_queues(N2)
    do(N2, "POST", "/v1/queues/purged/archive/undo", {})
    do(DR1, "GET", "/v1/queues/jobs")
    do(N2, "GET", "/v1/cluster/digest")
    cluster.plant("once", "n2")
    for _ in range(2):
        fail_a_nack("broken-once")
    wait_for("a quarantine", lambda seen: seen["quarantines"], path="/v1/quarantines")
    for path in ("/v1/causes", "/v1/queues/broken-once/causes", "/v1/cluster/secrets", "/metrics"):
        do(N2, "GET", path)
    wait_until(lambda: any(cluster.frames("n1").glob("result-current-causes*")), 120, "a follower to poll the causes")
    do(N2, "POST", "/v1/queues/broken-once/move", {"to": "refuge"})
    do(N2, "DELETE", "/v1/quarantines/queue/broken-once")


def record_reseed(cluster: Cluster, target: Path) -> None:
    cluster.running.pop("n3").communicate()  # closes its input, which stops it normally
    shutil.rmtree(cluster.folder / "n3" / "archive")
    cluster.start("n3", flags=("--reseed-damaged=off",))
    assert do(N3, "GET", "/v1/queues/mails/archive/messages")["messages"]  # from the other nodes
    cluster.plant("damage", "n3")
    fail_a_nack("broken-damage")
    assert cluster.running["n3"].wait(120) == Exit.DAMAGED
    cluster.kill("n3")
    cluster.keep("n3", target)
    cluster.start("n3")
    wait_until(lambda: "done" in (cluster.folder / "n3" / "reseed.json").read_text(), 120, "the re-seed")
    verify()


def record_halt(cluster: Cluster, target: Path) -> None:
    # No checkpoint of the standby can end, so it must skip the voided entry again at its next start.
    with lmdb.open(str(cluster.folder / "dr1"), max_dbs=3) as tables, tables.begin(write=True):
        cluster.plant("always", *PORTS)
        fail_a_nack("broken-always-voided")
        for port in PORTS.values():
            wait_for("the void", lambda seen: seen["quarantines"], port, "/v1/quarantines")
        cluster.kill("n3")
        fail_a_nack("broken-always-halted")
        wait_for("the promises", lambda seen: seen["halt"] and seen["halt"]["missing"] == ["n3"])
        index = do(N1, "GET", "/v1/cluster")["halt"]["index"]
        assert ask(N2, Request("POST", "/v1/cluster/void", {"index": index}))[0] >= 400  # n3 must be named
        do(N2, "GET", "/v1/causes")
        cluster.close()
    for node in PORTS:
        cluster.keep(node, target / node)


def without_owner(file: tarfile.TarInfo) -> tarfile.TarInfo:
    file.uid = file.gid = 0
    file.uname = file.gname = ""
    return file


def record_setup(python: str, folder: Path, target: Path) -> None:
    for line in ("create orders n1=10.0.0.1 n2=10.0.0.2 n3=n3.example.org", "add orders dr1=10.0.1.1 --standby"):
        subprocess.run([python, "-m", "raftq.cli", "setup", *line.split()], cwd=folder, check=True, capture_output=True)
    variables = folder / "orders" / "client.env"  # the only file that names the folder of the recording
    variables.write_text(variables.read_text().replace(str(folder), "/srv"))
    with tarfile.open(target, "w") as tar:
        tar.add(folder / "orders", "orders", filter=without_owner)


def main(python: str, folder: str, frames: str) -> None:
    target = Path(folder)
    Path(frames).mkdir()
    with tempfile.TemporaryDirectory(prefix="raftq-formats-") as temporary:
        record_setup(python, Path(temporary), target / "setup.tar")
        with closing(Cluster(python, Path(temporary) / "members")) as cluster:
            record_members(cluster, target / "members")
        with closing(Cluster(python, Path(temporary) / "halted")) as cluster:
            use_every_feature(cluster)
            record_reseed(cluster, target / "damaged")
            record_halt(cluster, target / "halted")
        for file in sorted(cluster.folder.glob("frames/*/*"), key=lambda file: file.stat().st_size):
            if file.name != "defect":
                shutil.copy(file, frames)


if __name__ == "__main__":
    main(*sys.argv[1:])
