"""A running node completes its re-seed, deletes the old files, and gives up data on which only it halts."""

from pathlib import Path
from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from raftq.api.http.response_schemas import Action
from raftq.node import identity
from raftq.node.reseed import upkeep
from raftq.node.settings.config import Config
from raftq.storage import damaged_files, reseed_marker
from raftq.storage.errors import TablesDiffer
from tests.api.diagnosis.helpers import peer, status
from tests.replication.reseed.helpers import halted_at_seven

START = 1_800_000_000
GIB = 1 << 30


class Scene:
    """The upkeep of a node that began a re-seed at START, with a fake replica."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        (folder / "data.mdb").write_bytes(b"x" * 8192)
        reseed_marker.begin(folder, 1000 * START, "a flipped bit")
        self.now, self.free, self.votes, self.members = float(START), 10 * GIB, True, b"stored"
        self.status = replace(status(), node_id="n3", leader="n1", peers=[peer("n1"), peer("n2"), peer("n3")])
        self.leader_applied = self.status.commit_index
        self.actions: list[Action] = []
        self.failures: list[BaseException] = []
        replica: Any = SimpleNamespace(
            reseeds=SimpleNamespace(),
            status=lambda: self.status,
            has_rejoined=lambda: self.votes,
            is_standby=False,
            refused_snapshot_bytes=lambda: None,
            keep_vote_while=lambda obstacle: setattr(self, "obstacle", obstacle),
            reported_applied_index=lambda _node: self.leader_applied,
            wall_ms=lambda: 0,
            fail=self.failures.append,
            environment=SimpleNamespace(
                value=lambda _name: self.members,
                free_bytes=lambda: self.free,
                used_bytes=lambda: GIB,
                tables_bytes=lambda: GIB,
            ),
        )
        config = Config(node_id="n3", cluster_id="c1", data=folder, **settings)
        self.upkeep = upkeep.ReseedUpkeep(
            config, identity.new("c1", "n3"), replica, self.actions.append, lambda: self.now
        )

    async def steps(self, count: int = 2) -> list[str]:
        for _ in range(count):
            await self.upkeep.step()
        return [action.did for action in self.actions]


async def test_nothing_is_completed_or_deleted_until_the_node_votes_and_has_the_members_on_disk(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.now, scene.votes = START + 2 * upkeep.KEEP_SECONDS, False
    assert await scene.steps() == []
    scene.votes, scene.members = True, None
    assert await scene.steps() == []
    scene.members = b"stored"
    assert await scene.steps() == ["re-seeded", "old files deleted"]
    assert reseed_marker.read(tmp_path) == reseed_marker.Marker("done", 1000 * START, "a flipped bit")


async def test_the_old_files_stay_for_seven_days(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.now = START + 7 * 86_400 - 1
    assert await scene.steps() == ["re-seeded"]
    assert (scene.upkeep.kept_bytes > 0, scene.upkeep.reseeded_seconds) == (True, START)
    scene.now += 1
    await scene.steps()
    assert (damaged_files.kept(tmp_path), scene.upkeep.kept_bytes) == ([], 0)


async def test_the_old_files_go_early_before_they_make_the_cluster_refuse_enqueues(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.free = 500 << 20
    await scene.steps()
    assert (damaged_files.kept(tmp_path), scene.actions[-1].changes) == ([], {"reason": "the disk is almost full"})


async def test_a_node_that_stays_halted_alone_gives_up_its_data_unless_it_could_not_be_reseeded(tmp_path: Path) -> None:
    scene = Scene(tmp_path)
    scene.status = halted_at_seven(scene.status, "n3")
    await scene.steps(20)  # it was re-seeded in the last 24 hours
    scene.now, scene.free = START + 86_400, GIB
    await scene.steps(20)  # its disk has no room
    scene.free = 10 * GIB
    await scene.steps(14)
    assert scene.failures == []
    await scene.steps(1)
    assert [type(error) for error in scene.failures] == [TablesDiffer]


async def test_the_setting_keeps_a_halted_node_running(tmp_path: Path) -> None:
    scene = Scene(tmp_path, reseed_damaged="off")
    scene.status, scene.now = halted_at_seven(scene.status, "n3"), START + 86_400
    await scene.steps(20)
    assert scene.failures == []


async def test_a_halted_node_that_is_still_catching_up_keeps_its_data(tmp_path: Path) -> None:
    """The entries that it lacks, or the snapshot that it loads, may contain the `Void`."""
    scene = Scene(tmp_path)
    scene.status, scene.now = halted_at_seven(scene.status, "n3"), START + 86_400
    scene.leader_applied += 1000
    await scene.steps(20)
    assert scene.failures == []
    scene.status.commit_index += 1000
    scene.leader_applied += 5  # a busy leader is always ahead
    await scene.steps(15)
    assert [type(error) for error in scene.failures] == [TablesDiffer]


def test_a_corrupt_voter_knows_when_its_machine_rules_out_a_reseed(tmp_path):
    scene = Scene(tmp_path)
    assert "24 hours" in scene.obstacle()
    scene.now += 86_400
    assert scene.obstacle() == ""
    scene.free = 2 * GIB
    assert "MiB more" in scene.obstacle()
