"""A recovered node and a node of its old site notice each other in the handshake, and the old node stops if asked."""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftq.api.trackers.member_reports import MemberReport, OtherNode
from raftq.cli.main import run
from raftq.common.free_ports import free_port_range
from raftq.node.exit_codes import Fatal
from raftq.node.offline import recovery
from raftq.node.old_site import records
from raftq.node.old_site.watch import SEEN_SECONDS, OldSiteWatch, WatchedPeers
from raftq.replication.network.security import PeerSecurity
from raftq.replication.network.wire import PROTOCOL, Hello, Refusal
from tests.cli.restore_queue_helpers import BACKUP
from tests.node.helpers import RECOVERY
from tests.node.offline.helpers import folder_of, regular

SECRET = b"s" * 32
REFUSAL = Refusal("", recovery=RECOVERY)


class Site:
    """The watch of one node. `stops` has its calls of `on_stopped`."""

    def __init__(self, folder: Path, cluster_id: str, *, has_secret: bool = True) -> None:
        folder.mkdir(exist_ok=True)
        self.now, self.stops = 0.0, list[bool]()
        self.watch = OldSiteWatch(
            folder, cluster_id, has_secret=has_secret, on_stopped=self.stops.append, monotonic=lambda: self.now
        )


def hello(cluster_id: str, node: str, address: str = "h:1", last_index: int = 9) -> Hello:
    return Hello(PROTOCOL, cluster_id, node, node, 1, "", address, "0", last_index, 1)


@asynccontextmanager
async def dialing(old: Site, new: Site, old_secret: bytes | None, new_secret: bytes | None) -> AsyncIterator[str]:
    """Let n1 of the old site dial dr1 until the handshake has failed, and yield the reason."""
    first = free_port_range(2, 2)
    addresses = {"n1": f"127.0.0.1:{first}", "dr1": f"127.0.0.1:{first + 1}"}
    ignore = dict.fromkeys(
        ("on_message", "on_connected", "on_disconnected", "on_bytes", "on_refused", "admit"), lambda *_: None
    )

    def peers(site: Site, cluster_id: str, node: str, secret: bytes | None) -> WatchedPeers:
        own = hello(cluster_id, node, addresses[node])
        return WatchedPeers(site.watch, lambda: own, addresses[node], security=PeerSecurity(secret), **ignore)

    dr1, n1 = peers(new, "new", "dr1", new_secret), peers(old, "old", "n1", old_secret)
    try:
        await dr1.start()
        n1.set_members(addresses)
        await n1.start()
        async with asyncio.timeout(60):
            while not n1.handshake_failures():
                await asyncio.sleep(0.005)
        yield n1.handshake_failures()["dr1"]
    finally:
        await n1.close()
        await dr1.close()


@pytest.mark.parametrize(
    ("secret", "flag", "stops"), [(SECRET, True, [True]), (SECRET, False, []), (None, True, [])], ids=str
)
async def test_both_sites_notice_and_the_old_one_stops_only_with_the_flag_and_a_secret(
    tmp_path: Path, secret: bytes | None, flag: bool, stops: list[bool]
) -> None:
    old, new = Site(tmp_path / "n1", "old", has_secret=secret is not None), Site(tmp_path / "dr1", "new")
    recovered = replace(RECOVERY, stops_old_site=flag)
    new.watch.adopt([recovered])
    async with dialing(old, new, secret, secret) as reason:
        assert reason == "its cluster_id is 'new', not 'old'"
    assert old.watch.other_nodes() == [OtherNode("new", "dr1", recovery=recovered)]
    assert [(node.cluster_id, node.node) for node in new.watch.other_nodes()] == [("old", "n1")]
    assert (old.stops, new.stops) == (stops, [])


async def test_a_node_with_another_secret_stops_nothing(tmp_path: Path) -> None:
    old, new = Site(tmp_path / "n1", "old"), Site(tmp_path / "dr1", "new")
    new.watch.adopt([RECOVERY])
    async with dialing(old, new, SECRET, b"r" * 32) as reason:
        assert "peer_secret_file" in reason
    assert (old.stops, old.watch.other_nodes(), new.watch.other_nodes()) == ([], [], [])


def test_a_stop_outlasts_a_restart_and_serving_again_outlasts_both(tmp_path: Path) -> None:
    Site(tmp_path, "old").watch.on_refused("dr1", REFUSAL)
    restarted = Site(tmp_path, "old")
    restarted.watch.step()
    assert restarted.stops == [True]
    (tmp_path / "data.mdb").touch()
    assert run(["recover", "--serve-again", "--data", str(tmp_path)]) == 0
    restarted.watch.step()
    again = Site(tmp_path, "old")
    for site in (restarted, again):
        site.watch.on_refused("dr1", REFUSAL)
    assert (restarted.stops, again.stops) == ([True, False], [])


@pytest.mark.parametrize(
    ("cluster_id", "has_secret", "serves_again", "stops"),
    [("old", True, False, [True]), ("old", True, True, []), ("old", False, False, []), ("third", True, False, [])],
)
def test_a_node_learns_the_stop_from_a_member_unless_it_may_serve_again(
    tmp_path: Path, cluster_id: str, has_secret: bool, serves_again: bool, stops: list[bool]
) -> None:
    if serves_again:
        records.allow_serving(tmp_path, 9500)
    site = Site(tmp_path, cluster_id, has_secret=has_secret)
    for report in (MemberReport(), MemberReport(stopped_by=RECOVERY), MemberReport(stopped_by=RECOVERY)):
        site.watch.on_report(report)
    assert site.stops == Site(tmp_path, cluster_id).stops == stops


@pytest.mark.parametrize("decision", ["while stopped", "in advance", "by 0.6.0"])
def test_a_later_recovery_stops_a_node_that_serves_again(tmp_path, decision):
    if decision != "in advance":
        Site(tmp_path, "old").watch.on_refused("dr1", REFUSAL)
    if decision == "by 0.6.0":
        (tmp_path / records.SERVE_AGAIN).touch()
        os.utime(tmp_path / records.SERVE_AGAIN, (10, 10))
    else:
        records.allow_serving(tmp_path, 99_000 if decision == "while stopped" else 10_000)
    site = Site(tmp_path, "old")
    site.watch.on_refused("dr1", REFUSAL)
    assert site.stops == []
    site.watch.on_refused("dr1", Refusal("", recovery=replace(RECOVERY, at_ms=20_000)))
    site.watch.step()
    assert site.stops == Site(tmp_path, "old").stops == [True]
    records.allow_serving(tmp_path, 0)
    site.watch.step()
    site.watch.on_refused("dr1", REFUSAL)
    assert site.stops == [True, False]


def test_a_record_is_not_written_through_a_link_in_the_data_folder(tmp_path: Path) -> None:
    (other := tmp_path / "other").write_text("kept")
    for name in (records.SERVE_AGAIN, records.RECOVERIES):
        (tmp_path / f"{name}.part").symlink_to(other)
    records.allow_serving(tmp_path, 9500)
    records.write_recoveries(tmp_path, [RECOVERY])
    assert other.read_text() == "kept"


def test_the_recovery_of_another_cluster_stops_nothing(tmp_path: Path) -> None:
    site = Site(tmp_path, "third")
    site.watch.on_refused("dr1", REFUSAL)
    site.watch.adopt([RECOVERY])
    assert (site.stops, site.watch.other_nodes(), site.watch.recoveries) == ([], [], [])


def test_an_empty_node_with_the_old_cluster_id_is_not_the_old_site(tmp_path: Path) -> None:
    site = Site(tmp_path, "new")
    site.watch.adopt([RECOVERY])
    assert site.watch.on_other_cluster(hello("old", "n2", last_index=1)) is None
    assert site.watch.other_nodes() == []


def test_a_node_that_has_copied_the_recovery_knows_the_old_site_until_it_is_shut_down(tmp_path: Path) -> None:
    Site(tmp_path, "new").watch.adopt([RECOVERY])
    site = Site(tmp_path, "new")
    assert site.watch.on_other_cluster(hello("old", "n1")) == RECOVERY
    assert site.watch.other_nodes() == [OtherNode("old", "n1")]
    site.now += SEEN_SECONDS
    assert site.watch.other_nodes() == []


def test_each_recovery_is_recorded_and_no_earlier_cluster_id_is_used_again(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, regular(7, 8000)), committed=2)
    records.allow_serving(folder, 9999)
    recovery.recover(folder, "c2", "h:1", 9000, stops_old_site=True)
    recovery.recover(folder, "c3", "h:1", 9500)
    first, second = records.read_recoveries(folder, "c3")
    assert (first.old_cluster_id, first.point_ms, first.at_ms, first.stops_old_site) == ("c1", 8000, 9000, True)
    assert (second.old_cluster_id, second.stops_old_site) == ("c2", False)
    assert not records.may_serve_again(folder, first)
    assert records.read_recoveries(folder, "c2") == [first], "the second one would count as interrupted"
    with pytest.raises(Fatal, match="needs another id than c1"):
        recovery.recover(folder, "c1", "h:1", 9900)


def test_stopping_the_old_site_needs_a_secret(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, regular(7, 8)))
    with pytest.raises(Fatal, match="needs a cluster secret"):
        run(["recover", "--data", str(folder), "--peer-address=h:1", "--stop-old-site", "--yes"])
    assert recovery.inspect_folder(folder).identity.cluster_id == "c1"


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root")
@pytest.mark.parametrize(
    "command",
    [
        "recover --data {data} --peer-address h:1 --yes",
        "recover --serve-again --data {data}",
        "recover --look {data}",
        "restore {backup} --data {empty} --node-id n1 --cluster-id c9",
    ],
)
def test_root_leaves_no_file_that_the_owner_of_the_folder_cannot_open(tmp_path: Path, command: str) -> None:
    data, empty = folder_of(tmp_path / "n1", (2, regular(7, 8))), tmp_path / "empty"
    empty.mkdir()
    (data / "lock.mdb").unlink()
    for path in (empty, data, *data.rglob("*")):
        os.chown(path, 65534, 65534)
    (data / "notes").touch()
    assert run(command.format(data=data, empty=empty, backup=BACKUP).split()) == 0
    assert [path.name for path in (*data.rglob("*"), *empty.rglob("*")) if path.stat().st_uid == 0] == ["notes"]
