"""The nodes of a released version were killed, and continue with today's code.

`tests/storage/formats/<version>.tar.xz` has their folders, which `tests/storage/formats/real_cluster.py` describes.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import pytest

from raftq.node import identity
from raftq.node.offline import recovery
from raftq.node.reseed import member_file
from raftq.replication.network import addresses
from raftq.replication.raft import membership, metadata_keys
from raftq.storage import damage_record, reseed_marker
from raftq.storage.environment import Environment
from tests.replication.replicas import Replicas, drain, free_addresses
from tests.storage.formats import views
from tests.storage.formats.real_cluster import peer_address
from tests.storage.helpers import FORMATS
from tests.support.waiting import until

pytestmark = pytest.mark.sweep


def for_each_release(name: str) -> pytest.MarkDecorator:
    folders = sorted(FORMATS.glob(f"*/{name}"))
    assert folders
    return pytest.mark.parametrize(name, folders, ids=[folder.parent.name for folder in folders])


class Upgraded(Replicas):
    """Today's replicas on copies of released folders. They listen at other addresses than the folders say."""

    def __init__(self, released: Path, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(folder, members_pause=0.02)
        self._released, self._moved = released, dict[str, str]()
        connect = addresses.connect

        async def connect_moved(protocol: asyncio.Protocol, address: str) -> None:
            if address not in self._moved and address not in self.voters.values():
                raise ConnectionRefusedError  # that node has not started
            await connect(protocol, self._moved.get(address, address))

        monkeypatch.setattr(addresses, "connect", connect_moved)

    async def resume(self, *names: str) -> None:
        starts = {}
        for name in names:
            views.copy_killed(self._released / name, self.folder / name)
            with closing(Environment(self.folder / name)) as environment:
                stored = environment.value(metadata_keys.MEMBERSHIP)  # None before a node's first checkpoint
                address = membership.decode_base(stored)[1].addresses()[name] if stored else peer_address(name)
                self._moved[address] = self.voters.setdefault(name, free_addresses(1)[0])
                starts[name] = identity.record_start(environment, "c1", name)
        for name, begun in starts.items():
            await self.start(name, cluster_id="c1", node_uuid=begun.node_uuid, boot=begun.boot, boot_id=begun.boot_id)

    async def check_all_messages_and_digests(self) -> None:
        leader = await self.leader()
        assert [int(body) for body in await drain(leader)] == list(range(40))
        digests: dict[str, str | None] = {}
        while not all(map(digests.get, self.running)):  # a slow node may not answer in time
            _, digests = await leader.digest()
        assert len(set(digests.values())) == 1
        assert not self.fatal


@asynccontextmanager
async def upgraded(released: Path, folder: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Upgraded]:
    cluster = Upgraded(released, folder, monkeypatch)
    try:
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


@for_each_release("members")
async def test_a_cluster_continues_on_the_folders_of_released_nodes(
    members: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with upgraded(members, tmp_path, monkeypatch) as cluster:
        await cluster.resume("n1", "n2", "n3")
        await cluster.elect("n2")
        await cluster.check_all_messages_and_digests()


@for_each_release("halted")
async def test_a_halted_cluster_keeps_its_promises_and_continues_after_the_upgrade(
    halted: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Today's code does not have the planted defect, so only the stored promises keep a node from applying an entry."""
    async with upgraded(halted, tmp_path, monkeypatch) as cluster:
        await cluster.resume("n2")
        status = cluster.running["n2"].status
        await until(lambda: bool(status().halts))
        [halt] = status().halts
        assert (halt.owner, halt.error, halt.promised) == ("queue default/broken-always-halted", "KeyError", True)
        assert status().applied_index == halt.index - 1
        assert status().verification.last.nodes == dict.fromkeys(("n1", "n2", "n3", "dr1"), "equal")
        assert [peer.id for peer in status().peers if peer.standby] == ["dr1"]

        await cluster.resume("n1", "n3", "dr1")
        await cluster.elect("n1")
        await until(lambda: all(node.status().applied_index > halt.index for node in cluster.running.values()))
        await cluster.check_all_messages_and_digests()
        for node in cluster.running.values():
            assert "queue default/broken-always-voided" in [one.owner for one in node.stale().quarantines()]


@for_each_release("halted")
def test_a_released_standby_has_its_recovery_point(halted: Path, tmp_path: Path) -> None:
    views.copy_killed(halted / "dr1", tmp_path / "dr1")
    summary = recovery.inspect_folder(tmp_path / "dr1")
    assert (summary.is_standby, summary.unusable_reason) == (True, "")
    with closing(Environment(tmp_path / "dr1")) as environment:
        applied = metadata_keys.decode_clocks(environment.value("clocks"))
    assert applied.wall_ms < summary.recovery_point_ms < summary.clocks.wall_ms + 60_000


@for_each_release("halted")
def test_a_released_reseed_counts_as_finished(halted: Path) -> None:
    marker = reseed_marker.read(halted / "n3")
    assert (marker.step, marker.detail) == ("done", "a record has a wrong checksum")
    assert marker.started_ms > 0


@for_each_release("damaged")
def test_a_released_damaged_folder_stays_damaged_and_knows_whom_to_ask(damaged: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(damaged, tmp_path / "n3"))
    (folder / views.DATA).write_bytes(b"unreadable")
    with pytest.raises(damage_record.KnownDamage, match="a record has a wrong checksum") as raised:
        damage_record.check(folder)
    assert raised.value.damage.cause == "checksum"
    member = member_file.salvage(folder, "c1")
    assert (member.identity.node_id, sorted(member.addresses)) == ("n3", ["dr1", "n1", "n2", "n3"])
