"""A node starts on data of older versions, and refuses data of newer ones with an exit code and one line that says to
upgrade.

The tests start real processes on copies of the folders in tests/storage/formats.
"""

import subprocess
from collections.abc import Callable
from pathlib import Path

import lmdb
import msgspec
import pytest
from xxhash import xxh3_64_digest

from raftq.common.node_process import RAFTQ
from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from raftq.queues import keys, records
from raftq.queues.commands import VERSION_MAX
from raftq.replication import entries
from raftq.replication.entries import Clocks
from raftq.replication.raft.journal import REGULAR
from raftq.storage.checksums import add_checksum
from raftq.storage.database import FORMAT_VERSION, u64
from raftq.storage.environment import Environment
from tests.cluster.client import ask
from tests.node.conftest import Node, Settings
from tests.storage.formats import views
from tests.storage.helpers import MADE

pytestmark = pytest.mark.slow

Start = Callable[..., Node]


@pytest.fixture(params=MADE, ids=[made.name for made in MADE])
def made(request: pytest.FixtureRequest, settings: Settings) -> Path:
    """A released folder. The node gets a copy of its data."""
    kept: Path = request.param
    views.copy(kept, Path(settings["data"]))
    return kept


def test_a_node_works_on_data_of_an_older_format(start: Start, settings: Settings, made: Path) -> None:
    known = views.read_expected(made)["views"]
    node = start(settings.flags)
    node.wait_ready()
    queue = f"{settings.url}/v1/queues/jobs"
    names = [each["name"] for each in ask("GET", f"{settings.url}/v1/queues").json()["queues"]]
    assert sorted(f"default/{name}" for name in names) == [key for key in known["queues"] if key[:8] == "default/"]
    messages = ask("POST", f"{queue}/lease", {"max": 1000}).json()["messages"]
    assert len(messages) >= len(known["messages"]["default/jobs"]["ready"])
    receipts = [message["receipt"] for message in messages]
    acked = ask("POST", f"{queue}/ack", {"receipts": receipts[1:]}).json()["results"]
    rejected = ask("POST", f"{queue}/reject", {"receipts": receipts[:1]}).json()["results"]
    assert {result["status"] for result in acked + rejected} == {"done"}
    dead, kept = f"{settings.url}/v1/queues/dead", f"{settings.url}/v1/queues/kept"
    retention = ask("GET", kept).json()["retention_seconds"]
    wait_until(
        lambda: (ask("GET", f"{kept}/stats").json()["oldest_ready_seconds"] or 0) < retention,
        90,
        "the messages past their retention to become dead letters",
    )
    assert ask("POST", f"{dead}/redrive", {"to": "kept"}).status == 202
    wait_until(lambda: ask("GET", f"{dead}/redrive").json()["state"] == "done", 90, "the redrive to end")
    assert ask("GET", f"{dead}/stats").json()["ready"] == 0
    node.process.terminate()
    assert node.end()[0] == Exit.STOPPED


def newer_format(data: Path) -> None:
    put(data, b"meta", b"format", u64(FORMAT_VERSION + 1))


def newer_tables(data: Path) -> None:
    with open_raw(data) as raw, raw.begin() as txn:
        cluster = records.decode_cluster(txn.get(keys.CLUSTER, db=raw.open_db(b"tables", txn, create=False))[:-8])
    cluster.version = VERSION_MAX + 1
    put(data, b"tables", keys.CLUSTER, records.encode(cluster))


def newer_command(data: Path) -> None:
    append(data, entries.encode(Clocks(1 << 40, 1 << 41), [msgspec.msgpack.encode([127, "default/jobs"])], REGULAR))


def newer_entry(data: Path) -> None:
    append(data, b"\x7fwhatever a newer raftq has there")


def append(data: Path, command: bytes) -> None:
    """Append a command to the log."""
    environment = Environment(data)
    environment.append({}, [(1 << 20, command)])
    environment.close()


def open_raw(data: Path) -> lmdb.Environment:
    return lmdb.open(str(data), max_dbs=3)


def put(data: Path, table: bytes, key: bytes, value: bytes) -> None:
    with open_raw(data) as raw, raw.begin(write=True) as txn:
        txn.put(key, add_checksum(key, value), db=raw.open_db(table, txn, create=False))


@pytest.mark.parametrize("made", [MADE[0], MADE[-1]], ids=["oldest", "newest"], indirect=True)
@pytest.mark.parametrize("change", [newer_format, newer_tables, newer_command, newer_entry])
def test_a_node_refuses_data_of_a_newer_format(
    start: Start, settings: Settings, made: Path, change: Callable[[Path], None]
) -> None:
    assert made
    change(Path(settings["data"]))
    for _ in range(2):  # a restart changes nothing
        code, lines = start(settings.flags).end()
        assert code == Exit.DAMAGED, lines
        assert settings["data"] in lines[-1]
        assert "pgrade this node" in lines[-1] or "use a newer raftq" in lines[-1]
        assert not [line for line in lines if "exception" in line]


def test_a_backup_of_an_older_format_is_restored(start: Start, settings: Settings, made: Path, tmp_path: Path) -> None:
    restored = settings.but(data=str(tmp_path / "restored"), cluster_id="c2")
    assert restore(made / views.BACKUP, restored) == (0, "")
    node = start(restored.flags)
    node.wait_ready()
    assert ask("GET", f"{restored.url}/v1/queues/jobs/stats").json()["ready"]
    node.process.terminate()
    assert node.end()[0] == Exit.STOPPED


def test_a_backup_of_a_newer_format_is_refused(settings: Settings, tmp_path: Path) -> None:
    newer = tmp_path / "newer"
    found = (MADE[-1] / views.BACKUP).read_bytes()
    prelude = found[:8] + (2).to_bytes(4, "big")
    newer.write_bytes(prelude + xxh3_64_digest(prelude) + found[20:])
    code, said = restore(newer, settings.but(data=str(tmp_path / "other"), cluster_id="c3"))
    assert code == Exit.FILE_REFUSED
    assert "use a newer raftq" in said
    assert str(newer) in said
    assert not (tmp_path / "other" / "data.mdb").exists()


def restore(file: Path, settings: Settings) -> tuple[int, str]:
    command = [*RAFTQ, "restore", str(file), *settings.flags]
    ended = subprocess.run(command, capture_output=True, text=True, check=False)
    return ended.returncode, ended.stderr
