"""Snapshots: the loaded data equals the written data, damage is never loaded, and an installation is complete or has no
effect.
"""

import errno
import os
import struct
import subprocess
import sys
import textwrap
import threading
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from raftq.chaos.simulation.reference.data_folder_check import read_log, verify
from raftq.queues import message_format
from raftq.queues.commands import Ack, Command, Enqueue, EnqueuePart, Lease, Slots
from raftq.queues.machine import Machine
from raftq.replication.state_machine import Meta
from raftq.storage import snapshot
from raftq.storage.checksums import add_checksum
from raftq.storage.database import Database, u64
from raftq.storage.digest import digest, unpack_chunk
from raftq.storage.environment import BOUNDARY, Environment
from raftq.storage.errors import EnvironmentBusy, EnvironmentDamaged, EnvironmentUnusable, StorageFailed, StorageFull
from raftq.storage.snapshot import SnapshotDamaged, SnapshotForeign, SnapshotHead
from raftq.storage.write_overlay import Overlay
from tests.storage.data_folders import append, content, save
from tests.storage.helpers import CLUSTER, OWN, Items, make

pytestmark = pytest.mark.slow


ITEMS: Items = [(b"key%03d" % i, b"value %d " % i * 3) for i in range(20)]
#: Several chunks, one of them a single item larger than a chunk.
LARGE: Items = [(b"key%05d" % i, b"%d" % i * 40) for i in range(6_000)] + [(b"large", bytes(700_000)), (b"z", b"")]


def tables(database: Database) -> Items:
    return list(content(database).items())


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Environment]:
    environment = make(tmp_path / "data", ITEMS)
    yield environment
    environment.close()


@pytest.fixture
def path(environment: Environment, tmp_path: Path) -> Path:
    """A snapshot of ITEMS."""
    path = tmp_path / "some.snapshot"
    snapshot.write(environment, path, CLUSTER)
    return path


# The file.


@settings(deadline=None, max_examples=50)
@given(
    items=st.dictionaries(st.binary(min_size=1, max_size=511), st.binary(max_size=3_000), max_size=60),
    applied=st.integers(2, 30),
)
def test_a_loaded_snapshot_equals_the_written_tables(
    tmp_path_factory: pytest.TempPathFactory, items: dict[bytes, bytes], applied: int
) -> None:
    folder = tmp_path_factory.mktemp("round")
    environment = make(folder / "data", sorted(items.items()), applied=applied)
    head = snapshot.write(environment, folder / "file", CLUSTER)
    assert snapshot.check(folder / "file") == head
    assert snapshot.load(folder / "file", folder / "loaded") == head
    assert (head.index, head.term, head.items) == (applied, min(applied, 3), len(items))
    assert (head.cluster_id, head.clocks, head.membership) == (CLUSTER, bytes(range(16)), b"all")
    loaded = Database(folder / "loaded")
    assert tables(loaded) == tables(environment) == sorted(items.items())
    assert head.digest == digest(loaded)[1] == digest(environment)[1]
    assert [loaded.value(name) for name in ("applied", "log", "clocks", "membership")] == [None] * 4
    loaded.close()
    environment.close()


def test_a_large_snapshot_is_loaded_in_several_transactions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "_SYNC_BYTES", 300_000)
    environment = make(tmp_path / "data", LARGE)
    chunks: list[None] = []
    head = snapshot.write(environment, tmp_path / "file", CLUSTER, on_chunk=lambda: chunks.append(None))
    assert len(chunks) == 5
    assert snapshot.load(tmp_path / "file", tmp_path / "loaded") == head
    loaded = Database(tmp_path / "loaded")
    assert loaded._lmdb.info()["last_txnid"] >= 3 + 1, "what a transaction changes is kept in memory"
    assert tables(loaded) == LARGE
    assert digest(loaded)[1] == digest(environment)[1]
    assert loaded.tables_bytes() <= environment.tables_bytes()
    loaded.close()
    environment.close()


def test_the_loaded_part_of_a_file_makes_room_for_the_rest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "_SYNC_BYTES", 300_000)
    environment, file = make(tmp_path / "data", LARGE), tmp_path / "file"
    snapshot.write(environment, file, CLUSTER)
    sizes: list[int] = []
    head = snapshot.load(
        file, tmp_path / "loaded", on_chunk=lambda: sizes.append(file.stat().st_blocks * 512), consume=True
    )
    assert sizes == sorted(sizes, reverse=True)
    assert sizes[-1] < sizes[0] / 2
    assert head.digest == digest(environment)[1]
    environment.close()


def test_a_loaded_snapshot_continues_like_the_original(tmp_path: Path) -> None:
    """The same entries, applied before or after a snapshot, give the same tables."""

    def run(database: Database, first: int, commands: list[Command]) -> None:
        overlay = Overlay(database)
        machine = Machine(overlay)
        for index, command in enumerate(commands, first):
            meta = Meta(index, 0, 1, 1_000 + index, 1_700_000_000_000 + index)
            machine.run(meta, command)
            machine.end_entry(meta)
        save(database, overlay.begin_flush().items(), applied=first + len(commands) - 1, applied_term=u64(1))
        overlay.close()

    blob = message_format.pack([message_format.pack_message(b"body %d" % i) for i in range(100)])
    before: list[Command] = [Enqueue("a/b", [EnqueuePart(i % 10, None, blob)]) for i in range(20)] + [
        Lease("a/b", 150, 5_000)
    ]
    after: list[Command] = [Ack("a/b", 1, [Slots(22, list(range(40)))]), Enqueue("a/c", [EnqueuePart(0, 500, blob)])]
    environment = Database(tmp_path / "data")
    run(environment, 2, before)
    head = snapshot.write(environment, tmp_path / "file", CLUSTER)
    assert head.index == 22
    snapshot.load(tmp_path / "file", tmp_path / "loaded")
    loaded = Database(tmp_path / "loaded")
    unchanged = digest(environment)[1]
    for one in (environment, loaded):
        run(one, 23, after)
    assert digest(loaded) == digest(environment)
    assert digest(loaded)[1] != unchanged
    loaded.close()
    environment.close()


def test_a_snapshot_has_one_state_while_the_node_continues(tmp_path: Path) -> None:
    environment = make(tmp_path / "data", LARGE)
    expected = digest(environment)
    applied = expected[0]

    def commit() -> None:
        nonlocal applied
        applied += 1
        changed = [(b"key%05d" % (10 * applied), None), (b"key%05d" % (10 * applied + 1), b"changed")]
        save(environment, changed, applied=applied, applied_term=u64(4), clocks=b"later")

    head = snapshot.write(environment, tmp_path / "file", CLUSTER, on_chunk=commit)
    assert applied > expected[0] + 4
    assert (head.index, head.digest) == expected
    assert (head.term, head.clocks) == (3, bytes(range(16)))
    snapshot.load(tmp_path / "file", tmp_path / "loaded")
    loaded = Database(tmp_path / "loaded")
    assert tables(loaded) == LARGE
    loaded.close()
    environment.close()


def test_equal_states_make_equal_files(tmp_path: Path) -> None:
    """The way in which the environment got its data does not matter. The id differs if any data differs."""
    first, second = make(tmp_path / "first", ITEMS), make(tmp_path / "second", LARGE)
    save(second, [(key, None) for key, _ in LARGE])
    save(second, ITEMS)
    heads = [snapshot.write(one, one.folder / "file", CLUSTER) for one in (first, second)]
    assert heads[0] == heads[1]
    assert (first.folder / "file").read_bytes() == (second.folder / "file").read_bytes()
    save(second, [(b"key000", b"other")])
    ids = {head.id for head in heads} | {snapshot.write(second, second.folder / "file", CLUSTER).id}
    ids |= {msgspec.structs.replace(heads[0], term=4).id, msgspec.structs.replace(heads[0], clocks=b"").id}
    assert len(ids) == 4
    first.close()
    second.close()


def test_the_term_is_that_of_the_applied_entry(tmp_path: Path) -> None:
    environment = Environment(tmp_path / "data")
    head = snapshot.write(environment, tmp_path / "file", CLUSTER)
    assert (head.index, head.term, head.items, head.clocks, head.membership) == (1, 0, 0, b"", b"")
    save(environment, applied=2)
    with pytest.raises(EnvironmentDamaged, match="the term of the applied entry 2 is missing"):
        snapshot.write(environment, tmp_path / "file", CLUSTER)
    save(environment, applied=2, applied_term=u64(4))
    assert snapshot.write(environment, tmp_path / "file", CLUSTER).term == 4
    environment.close()


# Damage, and remains of failed attempts.


def refused(path: Path, error: type[Exception], match: str) -> None:
    """Both `check` and `load` must refuse the file, and leave no folder."""
    folder = path.with_name("loaded")
    with pytest.raises(error, match=match):
        snapshot.check(path)
    with pytest.raises(error, match=match):
        snapshot.load(path, folder)
    assert not folder.exists()


def test_a_flipped_bit_anywhere_is_found(path: Path) -> None:
    whole = path.read_bytes()
    assert len(whole) < 1_500
    for at in range(len(whole)):
        damaged = bytearray(whole)
        damaged[at] ^= 1 << at % 8
        path.write_bytes(damaged)
        with pytest.raises((SnapshotDamaged, SnapshotForeign), match="damaged") as caught:
            snapshot.check(path)
        assert str(path) in str(caught.value)
        assert (type(caught.value) is SnapshotForeign) == (at < 8)


@pytest.mark.parametrize("at", [10, 40, 300, -40, -1])
def test_a_flipped_bit_is_never_loaded(path: Path, at: int) -> None:
    damaged = bytearray(path.read_bytes())
    damaged[at] ^= 4
    path.write_bytes(damaged)
    refused(path, SnapshotDamaged, r"is damaged at byte \d+: the data before it .* take another copy")


def test_a_truncated_snapshot_is_refused_at_any_length(path: Path) -> None:
    whole = path.read_bytes()
    for size in range(len(whole)):
        path.write_bytes(whole[:size])
        with pytest.raises(SnapshotDamaged, match=r"at least \d+ bytes are missing at its end: take another copy"):
            snapshot.check(path)
    refused(path, SnapshotDamaged, "at least 1 bytes are missing")


def test_a_truncated_snapshot_is_not_loaded_in_part(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "_SYNC_BYTES", 300_000)
    environment = make(tmp_path / "data", LARGE)
    snapshot.write(environment, tmp_path / "file", CLUSTER)
    os.truncate(tmp_path / "file", (tmp_path / "file").stat().st_size - 10)
    refused(tmp_path / "file", SnapshotDamaged, r"at least \d+ bytes are missing")
    environment.close()


def test_bytes_after_the_end_are_detected(path: Path) -> None:
    with path.open("ab") as file:
        file.write(b"x" * 5)
    refused(path, SnapshotDamaged, "5 bytes follow its end")


def test_a_newer_format_says_what_to_do(path: Path) -> None:
    prelude = path.read_bytes()[:8] + struct.pack(">I", 2)
    path.write_bytes(prelude + struct.pack(">Q", xxh3_64_intdigest(prelude)) + b"what it has changed")
    refused(path, SnapshotForeign, "has format 2, but this raftq supports only 1: use a newer raftq")


def test_another_file_is_not_a_snapshot(path: Path) -> None:
    path.write_bytes(b"precious" * 100)
    refused(path, SnapshotForeign, "is not a snapshot of raftq, or its first bytes are damaged")


def parts(path: Path) -> list[bytes]:
    """Return the prelude, and each part with its checksums."""
    data, found = path.read_bytes(), []
    found.append(data[:20])
    at = 20
    while at < len(data):
        _kind, _count, size, _checksum = struct.unpack_from(">BIIQ", data, at)
        found.append(data[at : at + 25 + size])
        at += 25 + size
    return found


@pytest.mark.parametrize(
    ("order", "match"),
    [
        ([0, 1, 2, 4, 5], "does not match its digest"),
        ([0, 1, 2, 3, 3, 4, 5], "does not match its digest"),
        ([0, 1, 3, 2, 4, 5], "does not match its digest"),
        ([0, 1, 5], "does not match its digest"),
        ([0, 2, 3, 4, 5], "the head is missing"),
        ([0, 1, 1, 2, 3, 4, 5], "it has a part of kind 1"),
        ([0, 1, 2, 3, 4], r"at least \d+ bytes are missing"),
        ([0, 1, 2, 3, 4, 5, 5], "bytes follow its end"),
    ],
)
def test_rearranged_parts_of_a_snapshot_are_detected(tmp_path: Path, order: list[int], match: str) -> None:
    environment = make(tmp_path / "data", LARGE[:4_500])
    snapshot.write(environment, tmp_path / "file", CLUSTER)
    found = parts(tmp_path / "file")
    assert len(found) == 6
    (tmp_path / "file").write_bytes(b"".join(found[at] for at in order))
    refused(tmp_path / "file", SnapshotDamaged, match)
    environment.close()


def test_a_changed_length_is_detected_before_it_is_used(path: Path) -> None:
    """Otherwise the node would read that many bytes into memory."""
    damaged = bytearray(path.read_bytes())
    damaged[20 + 5] ^= 0x40
    path.write_bytes(damaged)
    os.truncate(path, 1 << 31)  # sparse
    refused(path, SnapshotDamaged, "is damaged at byte 45: the data before it")


class Failure(Exception):
    pass


def fail() -> None:
    raise Failure


def test_a_write_that_fails_leaves_what_was_there(path: Path, environment: Environment) -> None:
    whole = path.read_bytes()
    before = set(path.parent.iterdir())
    with pytest.raises(Failure):
        snapshot.write(environment, path, CLUSTER, on_chunk=fail)
    assert path.read_bytes() == whole
    assert set(path.parent.iterdir()) == before


def test_damaged_tables_are_not_written(environment: Environment, tmp_path: Path) -> None:
    with environment.begin_write() as txn:
        txn.put(b"key007", add_checksum(b"key008", b"of another key"), db=environment.tables)
    with pytest.raises(EnvironmentDamaged, match=f"key {b'key007'.hex()} does not match"):
        snapshot.write(environment, tmp_path / "file", CLUSTER)
    assert [entry.name for entry in tmp_path.iterdir()] == ["data"]


def test_a_load_that_fails_leaves_nothing(path: Path) -> None:
    with pytest.raises(Failure):
        snapshot.load(path, path.with_name("loaded"), on_chunk=fail)
    assert not path.with_name("loaded").exists()


def test_wrongly_loaded_tables_are_detected(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loaded data is read again from LMDB."""
    items = unpack_chunk
    monkeypatch.setattr("raftq.storage.digest.unpack_chunk", lambda chunk: [*list(items(chunk))[:-1], (b"key999", b"")])
    with pytest.raises(EnvironmentDamaged, match="the loaded tables have the digest"):
        snapshot.load(path, path.with_name("loaded"))
    assert not path.with_name("loaded").exists()


def test_loading_into_an_existing_folder_is_refused(path: Path, environment: Environment) -> None:
    with pytest.raises(EnvironmentUnusable, match="already exists"):
        snapshot.load(path, environment.folder)
    assert verify(environment) > len(ITEMS)


def child(code: str, *arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", textwrap.dedent(code), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("what", ["write", "load"])
def test_a_full_disk_leaves_nothing(tmp_path: Path, what: str) -> None:
    environment = make(tmp_path / "data", LARGE)
    snapshot.write(environment, tmp_path / "whole", CLUSTER)
    environment.close()
    done = child(
        """
        import resource, sys
        from pathlib import Path
        from raftq.storage import snapshot
        from raftq.storage.environment import Environment
        folder = Path(sys.argv[1])
        environment = Environment(folder / "data")
        resource.setrlimit(resource.RLIMIT_FSIZE, (500_000, 500_000))
        if sys.argv[2] == "write":
            snapshot.write(environment, folder / "file", "c")
        else:
            snapshot.load(folder / "whole", folder / "loaded")
        """,
        tmp_path,
        what,
    )
    assert ("File too large" if what == "write" else "StorageFailed") in done.stderr.splitlines()[-1]
    assert {entry.name for entry in tmp_path.iterdir()} == {"data", "whole"}


# Installing.

BEFORE = [(b"old%02d" % i, b"x" * i) for i in range(50)]


def prepare(folder: Path) -> tuple[Environment, SnapshotHead]:
    """Return an environment with BEFORE, and LARGE loaded next to it."""
    leader = make(folder / "leader", LARGE, applied=700)
    snapshot.write(leader, folder / "file", CLUSTER)
    leader.close()
    environment = make(folder / "data", BEFORE)
    return environment, snapshot.load(folder / "file", environment.incoming)


def assert_old(environment: Environment) -> None:
    assert tables(environment) == BEFORE
    assert (environment.applied(), environment.log.first, environment.log.last) == (7, 1, 9)
    assert environment.log.named["vote"] == b"n1"


def assert_new(environment: Environment, head: SnapshotHead) -> None:
    assert digest(environment) == (700, head.digest)
    assert read_log(environment) == [(BOUNDARY, 700, 3)]
    assert environment.log.named == OWN
    assert (environment.value("clocks"), environment.value("membership")) == (bytes(range(16)), b"all")
    values = ["format", "log", "seed", "applied", "applied_term", "clocks", "membership"]
    assert verify(environment) == len(LARGE) + 1 + len(values)


def test_the_environment_object_stays_usable_after_an_install(tmp_path: Path) -> None:
    environment, head = prepare(tmp_path)
    environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
    assert_new(environment, head)
    assert {entry.name for entry in environment.folder.iterdir()} == {"data.mdb", "lock.mdb", "log.2"}
    with pytest.raises(EnvironmentBusy):
        Environment(environment.folder)
    append(environment, (701, 13, b"next"))
    save(environment, [(b"z", b"new")], applied=701)
    environment.close()
    again = Environment(environment.folder)
    assert read_log(again) == [(BOUNDARY, 700, 3), (b"next", 701, 13)]
    assert tables(again) == [*LARGE[:-1], (b"z", b"new")]
    again.close()


def test_an_environment_can_be_replaced_repeatedly(tmp_path: Path) -> None:
    """LMDB's transaction numbers start again each time. Old readers must not be mistaken for new ones."""
    environment, head = prepare(tmp_path)
    for _ in range(3):
        for number in range(5):
            save(environment, [(b"mark", b"%d" % number)])
        environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
        assert_new(environment, head)
        overlay = Overlay(environment)
        save(environment, [(b"mark", b"other")])
        assert overlay.get(b"mark") is None
        overlay.close()
        snapshot.load(tmp_path / "file", environment.incoming)
    environment.close()


#: Reads the environment at argv[1] until its input ends, as an LMDB tool might.
_OUTSIDER = """
import sys, lmdb
with lmdb.open(sys.argv[1], readonly=True).begin():
    print("reads", flush=True)
    sys.stdin.read()
"""


@pytest.mark.parametrize("commits", [1, 2])
def test_another_process_may_read_the_old_one_meanwhile(tmp_path: Path, commits: int) -> None:
    """Such a process has the old lock file. LMDB would read the number of the last transaction from it."""
    environment, head = prepare(tmp_path)
    for number in range(20 + commits):
        save(environment, [(b"mark", b"%d" % number)])
    command = [sys.executable, "-c", _OUTSIDER, str(environment.folder)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as outsider:
        assert outsider.stdout is not None
        assert outsider.stdout.readline() == b"reads\n"
        environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
        assert_new(environment, head)
        save(environment, [(b"z", b"new")])
        environment.close()
        again = Environment(environment.folder)
        assert tables(again) == [*LARGE[:-1], (b"z", b"new")]
        again.close()
        outsider.communicate()
    assert outsider.returncode == 0


def test_a_reader_that_was_not_closed_is_found(tmp_path: Path) -> None:
    environment, head = prepare(tmp_path)
    reader = environment.tables_reader()
    with pytest.raises(AssertionError, match="a read transaction is still open"):
        environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
    held, release = threading.Event(), threading.Event()
    reader.close()

    def read() -> None:
        with environment.begin_read():
            held.set()
            release.wait(10)

    thread = threading.Thread(target=read)
    thread.start()
    assert held.wait(10)
    with pytest.raises(AssertionError, match="a read transaction is still open"):
        environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
    release.set()
    thread.join()
    assert_old(environment)
    environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
    assert_new(environment, head)
    environment.close()


def test_tables_of_another_index_are_refused(tmp_path: Path) -> None:
    environment, head = prepare(tmp_path)
    with pytest.raises(AssertionError, match="boundary have different indexes"):
        environment.install(environment.incoming, head.values(), (head.index + 1, head.term), named=OWN)
    assert_old(environment)
    environment.close()


def test_an_install_that_fails_says_so_and_changes_nothing(tmp_path: Path) -> None:
    environment, head = prepare(tmp_path)
    environment.close()
    full = _Full(environment.folder)
    snapshot.load(tmp_path / "file", full.incoming)
    with pytest.raises(StorageFailed, match=r"installing a snapshot failed: the disk of .* is full"):
        full.install(full.incoming, head.values(), (head.index, head.term), named=OWN)
    full.close()
    environment = Environment(environment.folder)
    assert_old(environment)
    environment.close()


class _Full(Environment):
    def _install_rename(self, incoming: Path) -> None:
        raise OSError(28, "No space left on device")


STEPS = ["log", "complete", "close", "rename", "sync", "open"]

#: Arguments: folder, step, "before" or "after". Installs a snapshot and ends at that point like a crash.
_CRASH = f"""
import os, sys
from pathlib import Path
from raftq.storage import snapshot
from raftq.storage.environment import Environment
folder, step, when = Path(sys.argv[1]), "_install_" + sys.argv[2], sys.argv[3]
environment = Environment(folder / "data")
head = snapshot.load(folder / "file", environment.incoming)
done = getattr(environment, step)
def crash(*arguments):
    if when == "after":
        done(*arguments)
    os._exit(77)
setattr(environment, step, crash)
environment.install(environment.incoming, head.values(), (head.index, head.term), named={OWN!r})
"""


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("step", STEPS)
def test_a_crash_leaves_the_old_or_the_new_one_whole(tmp_path: Path, step: str, when: str) -> None:
    environment, head = prepare(tmp_path)
    environment.close()
    Environment(environment.folder).close()
    done = subprocess.run(
        [sys.executable, "-c", _CRASH, str(tmp_path), step, when],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 77, done.stderr
    environment = Environment(environment.folder)
    if step in ("log", "complete", "close") or (step, when) == ("rename", "before"):
        assert_old(environment)
    else:
        assert_new(environment, head)
    assert {entry.name for entry in environment.folder.iterdir()} == {
        "data.mdb",
        "lock.mdb",
        environment.log.folder.name,
    }
    snapshot.load(tmp_path / "file", environment.incoming)
    environment.install(environment.incoming, head.values(), (head.index, head.term), named=OWN)
    assert_new(environment, head)
    environment.close()


def test_remains_of_an_interrupted_install_are_deleted(tmp_path: Path) -> None:
    environment, _head = prepare(tmp_path)
    environment.close()
    folder = environment.folder
    (folder / "incoming.0123456789abcdef0123456789abcdef.part").write_bytes(b"for the receiver")
    (folder / "notes").mkdir()
    (folder / "notes" / "data.mdb").write_bytes(b"of somebody")
    Environment(folder).close()
    assert not (folder / "incoming").exists()
    (folder / "incoming").mkdir()
    (folder / "incoming" / "data.mdb").write_bytes(b"half made")
    (folder / "incoming" / "mine.txt").write_bytes(b"precious")
    environment = Environment(folder)
    assert_old(environment)
    environment.close()
    assert [entry.name for entry in (folder / "incoming").iterdir()] == ["mine.txt"]
    assert (folder / "notes" / "data.mdb").exists()
    assert (folder / "incoming.0123456789abcdef0123456789abcdef.part").exists()


# Restoring.


def test_a_data_folder_is_made_from_a_snapshot(path: Path, tmp_path: Path) -> None:
    folder = tmp_path / "new" / "data"
    values = {"membership": b"of the new cluster"}
    head = snapshot.restore(path, folder, named={"identity": b"another"}, values=values)
    environment = Environment(folder)
    assert tables(environment) == ITEMS
    assert read_log(environment) == [(BOUNDARY, 7, 3)]
    assert environment.log.named == {"identity": b"another", "term": u64(3), "vote": b""}
    assert (environment.applied(), environment.value("clocks")) == (7, head.clocks)
    assert environment.value("membership") == b"of the new cluster"
    environment.close()


def test_one_more_entry_of_the_next_term_may_follow(path: Path, tmp_path: Path) -> None:
    snapshot.restore(path, tmp_path / "new", named={}, values={}, command=b"\x00 a new incarnation")
    environment = Environment(tmp_path / "new")
    assert read_log(environment) == [(BOUNDARY, 7, 3), (b"\x00 a new incarnation", 8, 4)]
    assert (environment.applied(), environment.log.named["term"]) == (7, u64(4))
    environment.close()


def test_a_folder_with_data_is_never_restored_into(path: Path, environment: Environment, tmp_path: Path) -> None:
    with pytest.raises(EnvironmentBusy):
        snapshot.restore(path, environment.folder, named={}, values={})
    make(tmp_path / "other", BEFORE).close()
    with pytest.raises(EnvironmentUnusable, match="contains the data of a node: restore into a new folder"):
        snapshot.restore(path, tmp_path / "other", named={}, values={})
    other = Environment(tmp_path / "other")
    assert_old(other)
    other.close()


def test_a_restore_that_fails_leaves_no_data(path: Path, tmp_path: Path) -> None:
    os.truncate(path, path.stat().st_size - 1)
    with pytest.raises(SnapshotDamaged):
        snapshot.restore(path, tmp_path / "new", named={}, values={})
    assert not (tmp_path / "new").exists()


def test_a_restore_onto_a_full_disk_leaves_no_data(path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    full = OSError(errno.ENOSPC, "No space left on device")
    monkeypatch.setattr(Environment, "_install_log", mock.Mock(side_effect=full))
    with pytest.raises(StorageFull):
        snapshot.restore(path, tmp_path / "new", named={}, values={})
    assert not (tmp_path / "new").exists()


def test_a_load_can_be_stopped_while_it_verifies_the_tables(tmp_path: Path) -> None:
    """That takes minutes for large data, and a node that stops waits for it."""
    environment, path, loaded = Environment(tmp_path / "node"), tmp_path / "file", [0]
    save(environment, [(b"key%05d" % number, b"value") for number in range(3000)])
    snapshot.write(environment, path, CLUSTER)
    environment.close()

    def stop_after_the_last_byte() -> None:
        if loaded[-1] == path.stat().st_size:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        snapshot.load(path, tmp_path / "loaded", on_chunk=stop_after_the_last_byte, on_progress=loaded.append)
    assert not (tmp_path / "loaded").exists()
