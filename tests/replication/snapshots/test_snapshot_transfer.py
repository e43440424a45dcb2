"""Snapshot transfer from `SnapshotSender` to `SnapshotReceiver`, under faults of network, disks and nodes.

The test controls network and clock. Work for threads runs at once, unless a test uses `threads`.
"""

import asyncio
import errno
import os
import random
import threading
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from raftq.replication.network import snapshot_transfer
from raftq.replication.network.snapshot_transfer import WINDOW
from raftq.replication.raft.journal import NO_OP
from raftq.replication.snapshots import snapshot_receiver, snapshot_sender
from raftq.replication.snapshots.snapshot_receiver import GIVE_UP_SECONDS, PART_SECONDS, SnapshotReceiver
from raftq.replication.snapshots.snapshot_sender import RETENTION_SECONDS, SnapshotSender
from raftq.storage import hole_punching, snapshot
from raftq.storage.checksums import add_checksum
from raftq.storage.database import u64
from raftq.storage.digest import digest
from raftq.storage.environment import BOUNDARY, Environment
from raftq.storage.errors import EnvironmentDamaged, StorageFull
from raftq.storage.snapshot import SnapshotError, SnapshotHead
from tests.storage.data_folders import append, save

pytestmark = pytest.mark.sweep

CLUSTER = "cluster"
CHUNK = 2_000
#: Half of it must be free for a snapshot, and a quarter always.
RESERVE = 100 << 20
#: The applied index of the leader, and its term.
PLACE = (500, 3)


class AtOnce(ThreadPoolExecutor):
    def submit(self, work: Callable[..., Any], /, *arguments: Any, **named: Any) -> Future[Any]:
        done: Future[Any] = Future()
        try:
            done.set_result(work(*arguments, **named))
        except BaseException as exc:
            done.set_exception(exc)
        return done


def fill(environment: Environment, *, items: int = 400, applied: tuple[int, int] = PLACE) -> None:
    index, term = applied
    append(environment, *((at, term, b"\x01") for at in range(environment.log.last + 1, index + 6)))
    tables: list[tuple[bytes, bytes | None]] = [(b"key%05d" % i, random.Random(i).randbytes(90)) for i in range(items)]
    save(environment, tables, applied=index, applied_term=u64(term), clocks=bytes(16))


class Pair:
    """A leader `n1` and a follower `n2` that needs a snapshot."""

    def __init__(self, folder: Path, seed: int = 0) -> None:
        self.chance = random.Random(seed)
        #: Probabilities that a message is lost, repeated, damaged, or delayed.
        self.losses = self.copies = self.flips = self.delays = 0.0
        self.late = 0.5
        self.now = 1_000.0
        self.term = 4
        self.leader, self.follower = Environment(folder / "n1"), Environment(folder / "n2")
        fill(self.leader)
        self.lacking = ["n2"]
        self.log_first = 0
        self.place = (0, 0)
        self.commit_index = 1
        self.failures: list[BaseException] = []
        self.notices = 0
        #: (when, sender, to, message)
        self.flying: list[tuple[float, str, str, dict[str, Any]]] = []
        self.sent: list[tuple[str, dict[str, Any], bool]] = []
        self.given: list[bool] = []
        self.queued = 0
        self.sender = self.new_sender()
        self.receiver = self.new_receiver()

    def new_sender(self) -> SnapshotSender:
        return SnapshotSender(
            self.leader,
            CLUSTER,
            self.post("n1"),
            term=lambda: self.term,
            on_failure=self.failures.append,
            queued_bytes=lambda _node: self.queued,
            reserve_bytes=RESERVE,
            chunk_bytes=CHUNK,
        )

    def new_receiver(self) -> SnapshotReceiver:
        return SnapshotReceiver(
            self.follower,
            CLUSTER,
            self.post("n2"),
            term=lambda: self.term,
            is_obsolete=lambda index, term: index <= self.commit_index or (index, term) == self.place,
            on_ready=self.noticed,
            leader=lambda: "n1",
            on_failure=self.failures.append,
            reserve_bytes=RESERVE,
            chunk_bytes=CHUNK,
        )

    def noticed(self) -> None:
        self.notices += 1

    def post(self, sender: str) -> snapshot_transfer.Send:
        def send(nodes: list[str], message: dict[str, Any], *, lane: str = "main") -> None:
            for node in nodes:
                self.sent.append((node, message, lane))
                for _ in range(1 + (self.chance.random() < self.copies)):
                    late = self.chance.random() * self.late if self.chance.random() < self.delays else 0.0
                    self.flying.append((self.now + 0.001 + late, sender, node, dict(message)))

        return send

    async def step(self, seconds: float = 0.01) -> None:
        self.now += seconds
        self.sender.tick(self.now, self.lacking, self.log_first)
        self.receiver.tick(self.now)
        arrived = [item for item in self.flying if item[0] <= self.now]
        self.flying = [item for item in self.flying if item[0] > self.now]
        for _, sender, node, message in sorted(arrived, key=lambda item: item[0]):
            if self.chance.random() >= self.losses:
                self.deliver(sender, node, message)
        for _ in range(8):
            await asyncio.sleep(0)

    def deliver(self, sender: str, node: str, message: dict[str, Any]) -> None:
        if "data" in message and self.chance.random() < self.flips:
            data = bytearray(message["data"])
            data[self.chance.randrange(len(data))] ^= 1
            message["data"] = bytes(data)
        if message["type"] == "snapshot_refused":
            self.sender.on_refused(sender, message)
        elif message["type"] == "snapshot_size":
            self.receiver.on_size(sender, message)
        elif node == "n1":
            self.sender.on_request(sender, message)
        elif message["type"] == "snapshot_offer":
            self.given.append(self.receiver.on_offer(sender, message))
        else:
            self.receiver.on_chunk(sender, message)

    async def until(self, condition: Callable[[], object], seconds: float = 60.0) -> None:
        end = self.now + seconds
        while not condition():
            assert self.now < end, f"not within {seconds} simulated seconds"
            await self.step()

    async def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            await self.step(1.0)

    def kinds(self, kind: str, of: str = "type") -> list[dict[str, Any]]:
        return [message for _, message, _ in self.sent if message[of] == kind]

    def asked(self) -> list[int]:
        return [message["offset"] for message in self.kinds("snapshot_ask")]

    def here(self) -> int:
        progress = self.receiver.progress()
        return 0 if progress is None else progress[0]

    async def install(self) -> SnapshotHead:
        ready = self.receiver.ready()
        assert ready is not None
        head, incoming = ready
        self.follower.install(incoming, {"identity": b"own"} | head.values(), (head.index, head.term))
        self.commit_index = head.index
        self.receiver.done()
        await self.step()
        return head

    async def close(self) -> None:
        await self.sender.interrupt()
        await self.receiver.interrupt()
        self.leader.close()
        self.follower.close()


@pytest.fixture
async def pair(tmp_path: Path) -> AsyncIterator[Pair]:
    asyncio.get_running_loop().set_default_executor(AtOnce())
    pair = Pair(tmp_path)
    yield pair
    await pair.close()
    assert pair.failures == []


@pytest.fixture
async def threads(pair: Pair) -> AsyncIterator[None]:
    """Let threads run as usual."""
    executor = ThreadPoolExecutor(4)
    asyncio.get_running_loop().set_default_executor(executor)
    yield
    asyncio.get_running_loop().set_default_executor(AtOnce())
    executor.shutdown()


def held_up(pair: Pair) -> tuple[threading.Event, threading.Event]:
    """Make the leader stop after the first chunk that it writes. The first event says that it did; the second lets
    it continue."""
    begun, go_on = threading.Event(), threading.Event()

    def between() -> None:
        begun.set()
        assert go_on.wait(20)

    pair.sender._threads.check = between  # type: ignore[method-assign]
    return begun, go_on


def names(environment: Environment) -> set[str]:
    """Return the files and folders in the data folder, without those of the log."""
    found = {str(entry.relative_to(environment.folder)) for entry in environment.folder.rglob("*")}
    return {name for name in found if not name.startswith("log.")}


PLAIN = {"data.mdb", "lock.mdb"}


def test_a_snapshot_replaces_the_log_with_a_no_op() -> None:
    assert BOUNDARY == NO_OP


async def test_a_follower_gets_the_tables_of_its_leader(pair: Pair) -> None:
    await pair.until(pair.receiver.ready)
    assert pair.notices == 1
    head = await pair.install()
    assert (head.index, head.term, head.cluster_id) == (*PLACE, CLUSTER)
    assert digest(pair.follower) == digest(pair.leader)
    assert names(pair.follower) == PLAIN
    (offer,) = pair.kinds("snapshot_offer")
    assert (offer["term"], offer["index"], offer["snapshot_term"]) == (4, *PLACE)
    assert pair.asked() == [*range(0, offer["bytes"], CHUNK), offer["bytes"]]
    assert len(pair.asked()) > 20
    assert {lane for _, message, lane in pair.sent if message["type"] == "snapshot_chunk"} == {"bulk"}
    assert {lane for _, message, lane in pair.sent if message["type"] != "snapshot_chunk"} == {"main"}


async def test_only_the_window_is_on_its_way(pair: Pair) -> None:
    pair.losses = 1.0
    await pair.until(lambda: pair.sender.pinned_index and pair.kinds("snapshot_offer"))
    pair.receiver.on_offer("n1", pair.kinds("snapshot_offer")[0])
    await pair.until(lambda: len(pair.asked()) > 5 * WINDOW)
    assert set(pair.asked()) == {at * CHUNK for at in range(WINDOW)}


async def test_each_chunk_is_asked_for_once_while_chunks_arrive(pair: Pair) -> None:
    pair.delays, pair.late = 1.0, 0.08
    await pair.until(pair.receiver.ready)
    asked = [offset for offset in pair.asked() if offset < pair.here()]
    assert sorted(asked) == list(range(0, pair.here(), CHUNK))


@pytest.mark.parametrize("seed", range(12))
async def test_a_snapshot_arrives_through_a_bad_network(pair: Pair, seed: int) -> None:
    chance = random.Random(seed)
    pair.chance = chance
    pair.losses, pair.copies, pair.flips, pair.delays = (chance.random() * 0.4 for _ in range(4))
    pair.term = 4
    for pieces in (3, 6, 12):
        await pair.until(lambda here=pieces * CHUNK: pair.here() > here, 300)  # type: ignore[misc]
        if chance.random() < 0.5:
            pair.flying.clear()
            pair.receiver.disconnected("n1")
            pair.sender.disconnected("n2")
    await pair.until(pair.receiver.ready, 300)
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


# Interrupted transfers


async def test_a_restarted_follower_continues_its_download(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    had = pair.here()
    await pair.receiver.interrupt()
    pair.follower.close()
    pair.follower = Environment(pair.follower.folder)
    pair.receiver = pair.new_receiver()
    pair.flying.clear()
    pair.sent.clear()
    await pair.until(pair.receiver.ready)
    assert min(pair.asked()) == had
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_a_download_continues_although_its_beginning_has_filled_the_disk(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    had, size = pair.here(), pair.kinds("snapshot_offer")[0]["tables_bytes"]
    await pair.receiver.interrupt()
    pair.receiver = pair.new_receiver()
    pair.flying.clear()
    pair.sent.clear()
    monkeypatch.setattr(pair.follower, "free_bytes", lambda: RESERVE // 2 + size - had)
    await pair.until(pair.receiver.ready)
    assert min(pair.asked()) == had


async def test_missing_chunks_are_asked_for_again_when_the_connection_returns(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    had = pair.here()
    pair.flying.clear()
    pair.sent.clear()
    pair.receiver.disconnected("n1")
    await pair.step()
    assert min(pair.asked()) == had
    assert len(pair.asked()) >= WINDOW
    await pair.until(pair.receiver.ready)


async def test_a_new_leader_with_the_same_snapshot_continues_the_transfer(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    offer = pair.kinds("snapshot_offer")[0]
    had = pair.here()
    pair.flying.clear()
    pair.sent.clear()
    assert pair.receiver.on_offer("n3", offer | {"term": 5})
    pair.losses = 1.0
    await pair.until(pair.asked)
    assert {node for node, message, _ in pair.sent if message["type"] == "snapshot_ask"} == {"n3"}
    assert min(pair.asked()) == had


async def test_a_newer_offer_replaces_the_current_one_and_an_older_one_does_not(pair: Pair) -> None:
    pair.losses = 1.0
    await pair.until(lambda: pair.kinds("snapshot_offer"))
    offer = pair.kinds("snapshot_offer")[0]
    one, two, three = (offer | {"id": digit * 32} for digit in "123")

    async def takes(message: dict[str, Any]) -> bool:
        assert pair.receiver.on_offer("n1", message)
        pair.sent.clear()
        await pair.step(1.5)
        (asked,) = {ask["id"] for ask in pair.kinds("snapshot_ask")}
        return bool(asked == message["id"])

    assert await takes(one)
    assert await takes(two | {"index": 510})
    assert not await takes(one), "it is of an older snapshot of the same leader"
    assert not await takes(three | {"index": 510})
    assert await takes(three | {"index": 400, "term": 5}), "a new leader may have applied less"
    assert not await takes(two | {"index": 600}), "it is of the leader before"


async def test_a_stalled_transfer_is_given_up_and_can_start_again(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    offer, had = pair.kinds("snapshot_offer")[0], pair.here()
    pair.losses = 1.0
    await pair.until(lambda: pair.receiver.progress() is None, GIVE_UP_SECONDS + 1)
    pair.sent.clear()
    assert pair.receiver.on_offer("n1", offer)
    await pair.until(pair.asked)
    assert min(pair.asked()) == had


async def test_a_snapshot_that_was_loaded_but_not_installed_is_loaded_again(pair: Pair) -> None:
    await pair.until(pair.receiver.ready)
    await pair.receiver.interrupt()
    pair.receiver = pair.new_receiver()
    await pair.until(pair.receiver.ready)
    assert pair.asked().count(0) == 1
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_files_of_another_snapshot_are_deleted(pair: Pair) -> None:
    pair.losses = 1.0
    (pair.follower.folder / f"incoming.{'a' * 32}.part").write_bytes(b"of an earlier one")
    await pair.until(lambda: pair.kinds("snapshot_offer"))
    pair.losses = 0.0
    await pair.until(lambda: pair.here() > 3 * CHUNK)
    assert [name for name in names(pair.follower) if name.endswith(".part")] == [
        f"incoming.{pair.kinds('snapshot_offer')[0]['id']}.part"
    ]


async def test_unused_files_are_deleted_after_a_while(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    pair.losses = 1.0
    await pair.receiver.interrupt()
    pair.receiver = pair.new_receiver()
    (part,) = names(pair.follower) - PLAIN
    (pair.follower.folder / "of-somebody.part").write_bytes(b"precious")
    await pair.step()
    await pair.step(PART_SECONDS - 1)
    assert part in names(pair.follower)
    await pair.step(2)
    assert names(pair.follower) == PLAIN | {"of-somebody.part"}


# Refused snapshots


async def test_a_snapshot_without_new_entries_is_refused(pair: Pair) -> None:
    pair.commit_index = PLACE[0]
    await pair.until(lambda: pair.given)
    pair.commit_index, pair.place = 1, PLACE
    await pair.until(lambda: len(pair.given) > 1)
    assert not any(pair.given)
    assert pair.asked() == []
    assert names(pair.follower) == PLAIN


async def test_a_transfer_ends_when_the_follower_has_caught_up(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    pair.commit_index = PLACE[0]
    await pair.step()
    assert pair.receiver.progress() is None
    await pair.step()
    assert names(pair.follower) == PLAIN


async def test_a_loaded_snapshot_is_not_installed_if_the_follower_has_caught_up(pair: Pair) -> None:
    await pair.until(pair.receiver.ready)
    assert (pair.follower.folder / "incoming" / "data.mdb").exists()
    pair.place = PLACE
    assert pair.receiver.ready() is None
    await pair.step()
    assert names(pair.follower) == PLAIN


async def test_an_invalid_id_never_becomes_a_file_name(pair: Pair) -> None:
    pair.lacking = []
    offer = {"type": "snapshot_offer", "term": 4, "index": 500, "snapshot_term": 3, "bytes": 100_000}
    offer["tables_bytes"] = 100_000
    pair.receiver.on_offer("n1", offer | {"id": "../../outside"})
    await pair.step()
    assert pair.receiver.progress() is None
    assert pair.sent == []


async def test_a_snapshot_of_another_cluster_is_never_ready(pair: Pair) -> None:
    pair.sender._cluster_id = "another"
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    await pair.until(lambda: pair.receiver.progress() is None)
    assert pair.receiver.ready() is None
    await pair.step()
    assert not {name for name in names(pair.follower) if name.startswith("incoming/")}


@pytest.mark.parametrize("at", [5, 100, 9 * CHUNK - 1])
async def test_a_damaged_file_is_fetched_again(pair: Pair, at: int) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    (part,) = pair.follower.folder.glob("incoming.*.part")
    damaged = bytearray(part.read_bytes())
    damaged[at] ^= 1
    part.write_bytes(damaged)
    await pair.until(pair.receiver.ready)
    assert pair.asked().count(0) == 2
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_a_file_that_is_too_long_is_fetched_again(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    await pair.receiver.interrupt()
    (part,) = pair.follower.folder.glob("incoming.*.part")
    part.write_bytes(bytes(200_000))
    await pair.until(pair.receiver.ready)
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_a_follower_with_a_full_disk_does_not_start_a_transfer(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    looks: list[float] = []
    monkeypatch.setattr(pair.follower, "free_bytes", lambda: looks.append(pair.now) or RESERVE // 2)
    await pair.until(lambda: len(pair.kinds("snapshot_refused")) == 4)
    assert pair.asked() == []
    assert 1 < len(looks) < 10
    monkeypatch.undo()
    await pair.until(pair.receiver.ready)


async def test_a_follower_without_room_for_file_and_tables_loads_them_in_the_place_of_the_file(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pair.follower, "free_bytes", lambda: RESERVE // 2 + 60_000)
    with monkeypatch.context() as without_holes:
        without_holes.setattr(hole_punching, "can_punch", lambda _folder: False)
        await pair.until(pair.sender.problems)
        assert pair.asked() == []
    await pair.until(pair.receiver.ready)
    assert pair.kinds("snapshot_offer")[0]["bytes"] > 30_000
    assert list(pair.follower.folder.glob("incoming.*.part")) == []
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


def add_jobs(pair: Pair, monkeypatch: pytest.MonkeyPatch, room_factor: float) -> None:
    """Add records as for singly enqueued jobs of 2 KiB. The follower has room for that multiple of the tables."""
    save(pair.leader, [(b"job%03d" % at, bytes(2_100)) for at in range(60)])
    room = round(room_factor * pair.leader.tables_bytes())
    monkeypatch.setattr(pair.follower, "free_bytes", lambda: RESERVE // 2 + room)


def fail_loads(monkeypatch: pytest.MonkeyPatch, error: Exception) -> Mock:
    monkeypatch.setattr(snapshot, "load", load := Mock(side_effect=error))
    return load


@pytest.mark.parametrize("cure", ["more room", "less data"])
async def test_no_snapshot_is_made_for_a_follower_until_its_tables_fit(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, cure: str
) -> None:
    add_jobs(pair, monkeypatch, 0.8)
    monkeypatch.setattr(snapshot, "write", write := Mock(wraps=snapshot.write))
    await pair.wait(200)
    size = pair.leader.tables_bytes()
    assert pair.kinds("snapshot_offer")[0]["bytes"] < 0.8 * size
    assert (pair.asked(), write.call_count, pair.sender.pinned_index) == ([], 1, None)
    assert (pair.receiver.refused_bytes(), pair.sender.problems()["n2"].missing_bytes) == (size, round(size / 5))
    if cure == "more room":
        monkeypatch.undo()
    else:
        save(pair.leader, [(b"job%03d" % at, None) for at in range(30)])
    await pair.until(pair.receiver.ready, 10)
    assert (pair.receiver.refused_bytes(), pair.receiver.problem, pair.sender.problems()) == (None, None, {})


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), StorageFull("full")])
async def test_a_load_that_runs_out_of_room_is_a_refusal_until_there_is_more(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    add_jobs(pair, monkeypatch, 1.2)
    load = fail_loads(monkeypatch, error)
    await pair.until(pair.receiver.refused_bytes)
    await pair.wait(200)
    assert (load.call_count, bool(pair.receiver.refused_bytes())) == (1, True)
    monkeypatch.undo()
    await pair.until(pair.receiver.ready, 10)


@pytest.mark.parametrize(
    "error", [OSError(errno.EIO, "broken"), snapshot.SnapshotDamaged("broken"), StorageFull("with ample room")]
)
async def test_other_failures_are_reported_and_retried_ever_more_rarely_without_a_reseed(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    load = fail_loads(monkeypatch, error)
    await pair.wait(600)
    assert 3 < load.call_count < 8
    assert (pair.receiver.refused_bytes(), pair.sender.problems()["n2"].error) == (None, str(error))
    monkeypatch.undo()
    await pair.wait(400)
    assert pair.receiver.ready()
    assert pair.sender.problems() == {}


# The leader


async def test_the_log_after_a_snapshot_is_kept_while_it_exists(pair: Pair, threads: None) -> None:
    begun, go_on = held_up(pair)
    assert pair.sender.pinned_index is None
    pair.lacking = []
    await pair.step()
    assert pair.sender.pinned_index is None
    pair.lacking = ["n2"]
    await pair.step()
    while not begun.is_set():
        await pair.step()
    assert pair.sender.pinned_index == PLACE[0]
    fill(pair.leader, applied=(520, 4))
    assert pair.sender.pinned_index == PLACE[0]
    go_on.set()
    while not pair.kinds("snapshot_offer"):
        await pair.step()
        await asyncio.sleep(0.001)
    assert pair.sender.pinned_index == PLACE[0] == pair.kinds("snapshot_offer")[0]["index"]


async def test_a_snapshot_that_no_follower_asks_for_is_deleted(pair: Pair) -> None:
    await pair.until(pair.receiver.ready)
    await pair.install()
    pair.lacking = []
    await pair.step(RETENTION_SECONDS - 1)
    assert pair.sender.pinned_index == PLACE[0]
    assert (pair.leader.folder / "snapshots" / "outgoing.snapshot").exists()
    await pair.step(2)
    assert pair.sender.pinned_index is None
    assert names(pair.leader) == PLAIN | {"snapshots"}


async def test_a_snapshot_that_the_log_does_not_continue_is_replaced(pair: Pair) -> None:
    """It happens when a leader was a follower in between and cut its log."""
    pair.losses = 1.0
    await pair.until(lambda: pair.kinds("snapshot_offer"))
    fill(pair.leader, items=450, applied=(530, 4))
    pair.log_first = PLACE[0] + 1
    await pair.until(lambda: pair.kinds("snapshot_offer")[-1]["index"] == 530, 5)


async def test_a_new_snapshot_is_made_after_the_old_one_was_deleted(pair: Pair) -> None:
    pair.losses = 1.0
    await pair.until(lambda: pair.kinds("snapshot_offer"))
    fill(pair.leader, items=450, applied=(530, 4))
    await pair.until(lambda: pair.kinds("snapshot_offer")[-1]["index"] == 530, RETENTION_SECONDS + 5)
    pair.losses = 0.0
    await pair.until(pair.receiver.ready)
    head = await pair.install()
    assert (head.index, head.term) == (530, 4)
    assert digest(pair.follower) == digest(pair.leader)


async def test_a_snapshot_is_kept_while_a_follower_loads_it(
    pair: Pair, threads: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    loading, go_on = threading.Event(), threading.Event()
    load = snapshot.load

    def slow(*arguments: Any, **named: Any) -> SnapshotHead:
        loading.set()
        assert go_on.wait(20)
        return load(*arguments, **named)

    monkeypatch.setattr(snapshot, "load", slow)
    while not loading.is_set():
        await pair.step()
        await asyncio.sleep(0.0005)
    pair.lacking = []
    for _ in range(200):
        await pair.step(RETENTION_SECONDS / 60)
    assert pair.sender.pinned_index == PLACE[0]
    go_on.set()
    while not pair.receiver.ready():
        await pair.step()
        await asyncio.sleep(0.001)
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_two_followers_share_one_snapshot(pair: Pair, tmp_path: Path) -> None:
    other = Pair(tmp_path / "other")
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    pair.lacking.append("n3")
    third = SnapshotReceiver(
        other.follower,
        CLUSTER,
        lambda nodes, message, *, lane="main": pair.sender.on_request("n3", message),
        term=lambda: 4,
        is_obsolete=lambda _index, _term: False,
        on_ready=lambda: None,
        on_failure=pair.failures.append,
        chunk_bytes=CHUNK,
    )
    deliver = pair.deliver

    def route(sender: str, node: str, message: dict[str, Any]) -> None:
        if node != "n3":
            deliver(sender, node, message)
        elif message["type"] == "snapshot_offer":
            third.on_offer(sender, message)
        else:
            third.on_chunk(sender, message)

    pair.deliver = route  # type: ignore[method-assign]
    while not (third.ready() and pair.receiver.ready()):
        third.tick(pair.now)
        await pair.step()
    ready = third.ready()
    assert ready is not None
    assert ready[0] == snapshot.check(pair.leader.folder / "snapshots" / "outgoing.snapshot")
    assert len({message["id"] for message in pair.kinds("snapshot_offer")}) == 1
    await third.interrupt()
    await other.close()


async def test_no_chunk_is_sent_on_a_full_connection(pair: Pair) -> None:
    pair.queued = WINDOW * CHUNK + 1
    await pair.until(lambda: len(pair.asked()) > 3 * WINDOW)
    assert pair.kinds("snapshot_chunk") == []
    pair.queued = 0
    await pair.until(pair.receiver.ready)


async def test_a_chunk_is_read_once_when_it_is_asked_for_twice(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    ask = pair.kinds("snapshot_ask")[0]
    assert ask["offset"] == 0
    pair.losses = 1.0
    pair.flying.clear()
    pair.sent.clear()
    for _ in range(3):
        pair.sender.on_request("n2", ask)
    await pair.step()
    assert [message["offset"] for message in pair.kinds("snapshot_chunk")] == [0]


async def test_a_leader_without_room_for_a_file_sends_the_snapshot_all_the_same(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if the tables change meanwhile."""
    tables = digest(pair.leader)
    snapshot.write(pair.leader, pair.leader.folder / "file", CLUSTER)
    monkeypatch.setattr(pair.leader, "free_bytes", lambda: RESERVE)
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    save(pair.leader, [(b"key00001", None), (b"key00399", b"another value")])
    await pair.until(pair.receiver.ready)
    assert names(pair.leader) == PLAIN | {"file"}
    assert pair.kinds("snapshot_offer")[0]["bytes"] == (pair.leader.folder / "file").stat().st_size
    await pair.install()
    assert digest(pair.follower) == tables


async def test_a_snapshot_is_given_up_when_the_disk_gets_full(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log after it must stay, so it grows."""
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    monkeypatch.setattr(pair.leader, "free_bytes", lambda: RESERVE // 4 - 1)
    await pair.step()
    assert pair.sender.pinned_index is None
    await pair.until(lambda: not pair.sender.active)
    monkeypatch.undo()
    await pair.until(pair.receiver.ready)


async def test_a_large_snapshot_outlasts_a_reboot_of_its_receiver(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot_sender, "_RETENTION_BYTES_PER_SECOND", 1)
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    pair.sender.tick(pair.now + PART_SECONDS - 1, [], 0)
    assert pair.sender.pinned_index is not None
    pair.sender.tick(pair.now + PART_SECONDS + 1, [], 0)
    assert pair.sender.pinned_index is None


async def test_a_snapshot_file_that_fills_the_disk_is_not_tried_again(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file fits when it is begun, but new messages and the pages that it keeps take room too."""
    folder = pair.leader.folder
    monkeypatch.setattr(pair.leader, "free_bytes", lambda: 0 if any(folder.glob("snapshots/*")) else 2 * RESERVE)
    await pair.until(pair.receiver.ready)
    await pair.install()
    assert digest(pair.follower) == digest(pair.leader)


async def test_a_leader_with_a_full_disk_makes_no_snapshot(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pair.leader, "free_bytes", lambda: RESERVE // 4 - 1)
    for _ in range(300):
        await pair.step()
    assert pair.sent == []
    assert names(pair.leader) == PLAIN
    monkeypatch.undo()
    await pair.until(pair.receiver.ready)


async def test_damaged_tables_end_the_leader(pair: Pair) -> None:
    with pair.leader.begin_write() as txn:
        txn.put(b"key00007", add_checksum(b"key00008", b"of another key"), db=pair.leader.tables)
    await pair.until(lambda: pair.failures)
    assert isinstance(pair.failures.pop(), EnvironmentDamaged)
    pair.lacking = []
    await pair.step()
    assert names(pair.leader) == PLAIN | {"snapshots"}


async def test_a_restarted_leader_deletes_its_old_snapshot(pair: Pair) -> None:
    await pair.until(lambda: pair.kinds("snapshot_offer"))
    (pair.leader.folder / "snapshots" / "outgoing.snapshot.part").write_bytes(b"half made")
    (pair.leader.folder / "snapshots" / "notes.txt").write_bytes(b"precious")
    pair.sender = pair.new_sender()
    assert names(pair.leader) == PLAIN | {"snapshots", "snapshots/notes.txt"}
    assert pair.sender.pinned_index is None
    await pair.until(pair.receiver.ready)


async def test_a_deposed_leader_sends_no_chunks_of_a_deleted_snapshot(pair: Pair) -> None:
    await pair.until(lambda: pair.here() >= 9 * CHUNK)
    await pair.sender.interrupt()
    assert names(pair.leader) == PLAIN | {"snapshots"}
    pair.lacking = []
    pair.sent.clear()
    for _ in range(200):
        await pair.step()
    assert len(pair.asked()) > WINDOW
    assert pair.kinds("snapshot_chunk") == []


async def test_the_leader_knows_the_progress_of_each_stage_in_bytes(pair: Pair, threads: None) -> None:
    assert pair.sender.progress("n2") == (None, None, None)
    begun, go_on = held_up(pair)
    await pair.until(begun.is_set)
    stage, done, total = pair.sender.progress("n2")
    assert (stage, done > 400 * 90, total) == ("preparing", True, None)
    go_on.set()
    await pair.until(lambda: pair.sender.progress("n2").stage == "sending" and pair.sender.progress("n2").done_bytes)
    size = pair.kinds("snapshot_offer")[0]["bytes"]
    assert pair.sender.progress("n2").done_bytes < pair.sender.progress("n2").total_bytes == size
    await pair.until(lambda: pair.sender.progress("n2") == ("loading", size, size))


# Backups and interruption


async def test_a_backup_can_be_made_during_a_transfer(pair: Pair, tmp_path: Path, threads: None) -> None:
    pair.lacking = []
    head = await pair.sender.backup(tmp_path / "backup")
    assert snapshot.check(tmp_path / "backup") == head
    assert (PLACE[0], head.digest) == digest(pair.leader)
    assert pair.sender.pinned_index is None
    with pytest.raises(FileNotFoundError):
        await pair.sender.backup(tmp_path / "nowhere" / "backup")


async def test_an_interruption_ends_every_thread(pair: Pair, tmp_path: Path, threads: None) -> None:
    pair.lacking = []
    fill(pair.leader, items=10_000, applied=(600, 4))
    begun = threading.Event()
    between = pair.sender._threads.check

    def noticed() -> None:
        begun.set()
        while not pair.sender._threads._interrupted:
            pass
        between()

    pair.sender._threads.check = noticed  # type: ignore[method-assign]
    backup = asyncio.get_running_loop().create_task(pair.sender.backup(tmp_path / "backup"))
    pair.lacking = ["n2"]
    while not (begun.is_set() and pair.sender.pinned_index):
        await pair.step()
    assert pair.leader._has_open_reader()
    await pair.sender.interrupt()
    assert not pair.leader._has_open_reader()
    with pytest.raises(SnapshotError, match="the node stops, or installs a snapshot"):
        await backup
    assert pair.sender.pinned_index is None
    assert names(pair.leader) == PLAIN | {"snapshots"}
    assert not (tmp_path / "backup").exists()
    assert not (tmp_path / "backup.part").exists()


async def test_a_cancelled_backup_is_still_waited_for(pair: Pair, tmp_path: Path, threads: None) -> None:
    """Its thread reads the environment, which must stay open."""
    pair.lacking = []
    begun, go_on = held_up(pair)
    backup = asyncio.get_running_loop().create_task(pair.sender.backup(tmp_path / "backup"))
    while not begun.is_set():
        await asyncio.sleep(0.001)
    backup.cancel()
    await asyncio.wait([backup])
    assert pair.leader._has_open_reader()
    ending = asyncio.get_running_loop().create_task(pair.sender.interrupt())
    await asyncio.sleep(0.01)
    assert not ending.done()
    go_on.set()
    await ending
    assert not pair.leader._has_open_reader()


async def test_a_download_is_synced_in_steps(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    monkeypatch.setattr(snapshot_receiver, "_SYNC_BYTES", 10_000)
    monkeypatch.setattr(snapshot_receiver, "sync_data", lambda file: sizes.append(os.fstat(file).st_size))
    await pair.until(pair.receiver.ready)
    assert [size // 10_000 for size in sizes] == [1, 2, 3, 4]


async def test_both_nodes_free_the_file_of_a_snapshot_in_steps(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    await pair.until(pair.receiver.ready)
    monkeypatch.setattr(snapshot_transfer, "_DELETE_BYTES", 20_000)
    monkeypatch.setattr(os, "ftruncate", lambda _file, size: sizes.append(size))
    await pair.install()
    await pair.sender.interrupt()
    assert sizes[-4:] == [40_000, 20_000] * 2
