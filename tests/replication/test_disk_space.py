"""Which commands that add messages fit the disks of the nodes."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from raftq.queues import message_format
from raftq.queues.commands import Enqueue, EnqueuePart
from raftq.replication.disk_space import DiskSpace
from raftq.replication.network import wire
from raftq.replication.replica import Overloaded
from tests.replication.replicas import drain, replicas
from tests.storage.data_folders import SmallSegments
from tests.support.waiting import until

MIB = 1 << 20
RESERVE = 64 * MIB


def enqueue(count: int) -> Enqueue:
    return Enqueue(
        "default/jobs", [EnqueuePart(0, None, message_format.pack([message_format.pack_message(bytes(count))]))]
    )


class Scene:
    """The disks as node n1 knows them. Sizes are in MiB."""

    def __init__(self, free: int, pages: int = 0, log: int = 0) -> None:
        self.disk: Any = SimpleNamespace(folder="/data", disk_bytes=lambda: 10_000 * MIB, kept_bytes=lambda: 0)
        self.disks = DiskSpace("n1", self.disk, RESERVE, lambda: 0.0)
        self.set(free, pages, log)

    def set(self, free: int, pages: int = 0, log: int = 0) -> None:
        self.disk.free_bytes = lambda: free * MIB
        self.disk.reusable_bytes = pages * MIB
        self.disks.poll(log * MIB)

    def refusal(self, size: int = 100, waiting: int = 0) -> str | None:
        error = self.disks.refusal(size, waiting * MIB)
        if isinstance(error, Overloaded):
            raise error
        return None if error is None else str(error)


def test_free_pages_are_room_for_messages() -> None:
    scene = Scene(free=60)
    assert scene.refusal() == (
        "n1 (/data) has 60 MiB left for messages (60 MiB of free disk), less than its reserve of 64 MiB"
    )
    assert scene.disks.low_nodes() == ["n1"]
    scene.set(free=60, pages=3)
    assert "63 MiB left for messages (60 MiB of free disk)" in str(scene.refusal())
    scene.set(free=60, pages=4)
    assert scene.refusal() is None
    assert scene.disks.low_nodes() == []


def test_log_and_snapshots_need_free_disk() -> None:
    scene = Scene(free=48, pages=1000)
    assert scene.refusal() is None
    scene.set(free=47, pages=1000)
    assert scene.refusal() == "n1 (/data) has 47 MiB of free disk, but needs 48 MiB for its log and snapshots"


def test_messages_that_are_not_in_the_tables_yet_count() -> None:
    assert Scene(free=100, log=10).refusal() is None
    assert Scene(free=100, log=19).refusal() is not None
    assert Scene(free=100).refusal(waiting=15) is None
    with pytest.raises(Overloaded):
        Scene(free=100).refusal(waiting=30)
    assert Scene(free=10_000).refusal(size=30 * MIB, waiting=100) is None


def told(scene: Scene) -> dict[str, Any]:
    """Return what the node tells its leader, as it arrives there."""
    answer = {"type": "append_answer", "term": 1, "round": 1, "ok": True, "match": 1, "prev_index": 1, "hint": 0}
    message = answer | {"applied": 1, "wall": 1} | scene.disks.report()
    return wire.message(memoryview(wire.frame(message))[wire.PREFIX_BYTES :]) or {}


def test_the_leader_knows_the_disks_of_the_others() -> None:
    leader, follower = Scene(free=10_000), Scene(free=100)
    leader.disks.on_report("n2", told(follower))
    assert leader.refusal() is None
    assert leader.refusal(size=30 * MIB) == (
        "n2 has 100 MiB left for messages (100 MiB of free disk): too little for its reserve of 64 MiB and this request"
    )
    follower.set(free=60, pages=2)
    leader.disks.on_report("n2", told(follower))
    assert leader.disks.low_nodes() == ["n2"]
    leader.disks.forget("n2")
    assert leader.refusal() is None
    leader.disks.on_report("n2", told(follower))
    follower.set(free=10_000)
    leader.disks.on_report("n2", told(follower))
    assert leader.refusal() is None


def test_a_disk_with_much_room_is_not_described() -> None:
    assert Scene(free=10_000).disks.report() == {"low": False}


def test_the_leader_knows_which_disks_are_near_their_reserve() -> None:
    """Follow the rule of the alert RaftqDiskAlmostFull."""
    leader, follower = Scene(free=10_000), Scene(free=257)
    leader.disks.on_report("n2", told(follower))
    assert leader.disks.near_reserve == {}
    follower.set(free=255)
    leader.disks.on_report("n2", told(follower))
    assert leader.disks.near_reserve == {"n2": 255 * MIB}
    follower.disk.disk_bytes = lambda: 400 * MIB  # more than half of the room above the reserve is free
    follower.set(free=255)
    leader.disks.on_report("n2", told(follower))
    assert leader.disks.near_reserve == {}


def test_a_released_node_understands_what_a_full_disk_tells() -> None:
    message = Scene(free=1).disks.report()
    assert message["low"] is True
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(message))["disk"] == [MIB, 0, RESERVE]


def test_the_log_is_kept_short_while_a_disk_is_almost_full() -> None:
    assert Scene(free=10_000).disks.log_bytes_max() > 1 << 40
    assert Scene(free=100).disks.log_bytes_max() == 32 * MIB


@pytest.mark.sweep
async def test_an_idle_node_gives_back_free_pages_when_its_disk_gets_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No enqueue can cause the next checkpoint, because all are refused. So also after a restart."""
    async with replicas(tmp_path, size=1) as cluster:
        leader = await cluster.leader()
        for _ in range(20):
            await leader.propose(enqueue(MIB))
        await leader._checkpoint_now()
        assert len(await drain(leader)) == 20
        await leader._checkpoint_now()
        await cluster.kill("n1")
        monkeypatch.setattr(SmallSegments, "free_bytes", lambda _environment: MIB)
        replica = await cluster.start("n1", disk_reserve_bytes=RESERVE)
        assert replica.environment.used_bytes() > 20 * MIB
        await until(lambda: replica.environment.used_bytes() < 10 * MIB)


@pytest.mark.parametrize(
    ("free", "kept", "pace"),
    [(300, 0, "full"), (100, 0, "slow"), (100, 1, "paused"), (5_000, 1_000, "full"), (5_000, 2_500, "paused")],
)
def test_rewrites_pause_while_a_long_read_on_any_node_would_exhaust_its_disk(free: int, kept: int, pace: str) -> None:
    follower, leader = Scene(free), Scene(9_000).disks
    follower.disk.kept_bytes = lambda: kept * MIB
    follower.set(free)
    for end in (lambda: leader.forget("n2"), lambda: leader.on_report("n2", {"low": False})):
        leader.on_report("n2", follower.disks.report())
        assert follower.disks.rewrite_pace() == leader.rewrite_pace() == pace
        end()
        assert leader.rewrite_pace() == "full"
