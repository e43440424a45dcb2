"""`raftq cluster ...` and `raftq backup` against a node, as scripts use them."""

import os
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import click
import msgspec
import pytest

from raftq.api.trackers.member_reports import MemberReport
from raftq.cli.cluster import cluster_members
from raftq.cli.common import copy_progress
from raftq.client.models import Cluster, ClusterNode
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.local.local_cluster import new_state
from raftq.replication.replica import ChangeRefused, PeerStatus, Status
from tests.api.diagnosis.helpers import peer
from tests.api.standby_helpers import standby
from tests.cli.conftest import Raftq
from tests.client.fake_nodes import Node, running


def voter(node: str, applied: int | None = 5) -> PeerStatus:
    return PeerStatus(node, "http://y", "h:2", "follower", True, True, applied, applied, "0")


async def test_the_nodes_are_shown_without_a_subcommand(raftq: Raftq) -> None:
    ended = await raftq("cluster")
    assert (ended.code, ended.out.startswith("cluster c1: n1 leads in term 3\n")) == (0, True)
    assert (await raftq("cluster", "--json")).json["leader"] == "n1"


async def test_the_machine_version_is_shown_with_the_members_that_hold_it_back(raftq: Raftq) -> None:
    replica = raftq.node.replica
    held_back = msgspec.structs.replace(replica.status(), machine_version=25, upgrade_waits_for=["n2", "n3"])
    replica.status = lambda: held_back

    lines = (await raftq("cluster")).out.splitlines()
    [line] = [line for line in lines if line.startswith("machine version 25: ")]
    assert line.endswith("upgrade and start n2, n3")


async def test_scripts_wait_until_a_node_can_be_restarted(raftq: Raftq) -> None:
    raftq.node.replica.members = [peer("n2"), peer("n3", 5.0)]
    ended = await raftq("cluster", "can-restart", "n2")
    assert (ended.code, ended.error) == (
        Exit.NEEDED,
        "raftq: do not restart n2 now: n3 does not answer, and 2 of 3 must work\n",
    )
    assert "\ndo not restart n1, n2 now: n3 does not answer, and 2 of 3 must work\n" in (await raftq("cluster")).out
    raftq.node.replica.members = [peer("n2"), peer("n3")]
    assert await raftq("cluster", "can-restart", "n2") == (0, "n2 can be restarted\n", "")
    assert (await raftq("cluster", "can-restart", "n9")).code == Exit.REFUSED


async def test_the_nodes_are_shown_as_the_leader_sees_them(raftq: Raftq, node: Node) -> None:
    """A follower knows only its own log index."""
    async with running() as leader:
        leader.replica.node_id = leader.replica.leader = "n2"
        leader.replica.members = [voter("n1", applied=7)]
        leader.replica.index = 9
        node.follow(leader.url)
        node.replica.members = [voter("n2", applied=None)]
        told = node.replica.status

        def status() -> Status:
            """Return the status of the follower, with the URL of the leader."""
            found = told()
            found.peers[1].api_url = leader.url
            return found

        node.replica.status = status  # type: ignore[method-assign]
        shown = (await raftq("cluster")).out.splitlines()
        assert [line.split()[3] for line in shown[2:4]] == ["9", "7"], shown
        leader.follow(None)
        node.follow(None)
        ended = await raftq("cluster")
        assert (ended.code, ended.out.startswith("cluster c1: no leader in term 3\n")) == (Exit.UNAVAILABLE, True)
        assert ended.error.startswith("raftq: the cluster has no leader")


async def test_a_node_is_added_and_removed(raftq: Raftq, node: Node) -> None:
    ended = await raftq("cluster", "add", "n4", "--peer-address", "h:1", "--no-wait")
    assert (ended.code, ended.out) == (0, "n4 is now a learner (entry 2)\n"), ended
    ended = await raftq("cluster", "remove", "n4")
    assert (ended.code, ended.out) == (0, "removed n4; its process ends by itself with exit code 21\n")
    ended = await raftq("cluster", "add", "n4", "--peer-address", "h:1", "--no-wait", "--json")
    assert (ended.json["index"], ended.json["node"]["role"]) == (4, "learner")
    assert (await raftq("cluster", "remove", "n4", "--json")).json == {"index": 5}
    assert (await raftq("cluster", "transfer", "n1", "--json")).json == {"leader": "n1"}
    assert (await raftq("cluster", "transfer")).out == "n2 leads\n"
    assert [asked[:2] for asked in node.replica.asked] == [("add", "n4"), ("remove", "n4")] * 2


async def test_replace_waits_until_the_new_node_votes_and_the_old_one_is_removed(
    raftq: Raftq, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster_members, "_warn_of_second_cluster", lambda: None)  # it would count as requests
    node.replica.members.append(voter("n2"))
    seen = []
    told = node.replica.status

    def status() -> object:
        """Make progress at every second request. The others may be requests for the list of nodes."""
        found = told()
        if any(peer.id == "n4" for peer in found.peers):
            seen.append(len(seen))
            *_, learner = node.replica.members
            if len(seen) == 4:
                learner.reachable, learner.match_index = True, 1
            if len(seen) == 6:
                learner.role, learner.voter = "follower", True
            if len(seen) == 8:
                del node.replica.members[0]
        return told()

    monkeypatch.setattr(node.replica, "status", status)
    ended = await raftq("cluster", "replace", "n2", "n4", "--peer-address", "h:1")
    assert (ended.code, ended.out.splitlines()) == (
        0,
        [
            "n4 is now a learner (entry 2)",
            "waiting for n4 at h:1: start it with raftq node --join",
            "n4 has 1 of 2 entries",
            "n4 votes; waiting for the removal of n2",
            "n4 votes, and n2 is removed",
        ],
    )
    assert node.replica.asked == [("add", "n4", "h:1", "n2")]


async def test_a_copy_shows_its_progress_in_bytes(raftq: Raftq, node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_members, "POLL_SECONDS", 0)
    monkeypatch.setattr(copy_progress, "_REPEAT_SECONDS", 0)
    size = 2_000_000_000
    stages = [("preparing", 1_500_000, None), ("sending", size // 4, size), ("loading", None, size)]
    stages += [("loading", size // 2, size), ("loading", size, size)]
    show = cluster_members._JoinProgress._show

    def show_and_advance(progress: cluster_members._JoinProgress, line: str) -> None:
        show(progress, line)
        *_, learner = node.replica.members
        learner.reachable, learner.voter = True, not stages
        if stages:
            learner.copy_stage, learner.copy_bytes, learner.copy_total_bytes = stages.pop(0)

    monkeypatch.setattr(cluster_members._JoinProgress, "_show", show_and_advance)
    ended = await raftq("cluster", "add", "n4", "--peer-address", "h:1")
    assert ended.out.splitlines()[2:] == [
        "the leader prepares a copy for n4: 1.5 MB",
        "n4 has received 500.0 of 2,000.0 MB",
        "n4 loads 2,000.0 MB",
        "n4 has loaded 1,000.0 of 2,000.0 MB",
        "n4 has loaded 2,000.0 MB, and verifies them",
        "n4 votes",
    ]


@pytest.mark.parametrize(
    ("interrupted", "folder"),
    [("raftq.cli.cluster.cluster_members.wait_or_fail", "n1"), ("raftq.client.client.AsyncClient.add_node", "n1-2")],
)
async def test_an_interrupted_replacement_is_undone_unless_the_cluster_may_have_been_asked(
    raftq: Raftq, node: Node, monkeypatch: pytest.MonkeyPatch, interrupted: str, folder: str
) -> None:
    data = raftq.folder / "data"
    lock = FolderLock(data)
    (data / "n1").mkdir()
    file = ClusterFile(data)
    file.create(new_state(data, 3, 7701))
    node.replica.members += [voter("n2"), voter("n3")]
    monkeypatch.setattr("raftq.cli.cluster.cluster_members.wait_or_fail", lambda _condition, _what: None)
    monkeypatch.setattr(interrupted, mock.Mock(side_effect=KeyboardInterrupt))
    ended = await raftq("cluster", "replace", "n1", "n1", "--data", "data", "--url", node.url)
    lock.unlock()
    state = file.read()
    assert state is not None
    assert (ended.code, Path(state.node("n1").data).name) == (130, folder), ended


async def test_a_local_node_that_is_no_member_any_more_is_added_with_a_new_folder(
    raftq: Raftq, node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = raftq.folder / "data"
    lock = FolderLock(data)
    (data / "n3").mkdir()
    file = ClusterFile(data)
    file.create(new_state(data, 3, 7701))
    node.replica.members.append(voter("n2"))
    monkeypatch.setattr("raftq.cli.cluster.cluster_members.wait_or_fail", lambda _condition, _what: None)
    member = await raftq("cluster", "add", "n2", "--data", "data", "--url", node.url, "--no-wait")
    removed = await raftq("cluster", "add", "n3", "--data", "data", "--url", node.url, "--no-wait")
    lock.unlock()
    state = file.read()
    assert state is not None
    assert "choose another name" in member.error
    assert (removed.code, Path(state.node("n3").data).name) == (0, "n3-2"), removed


async def test_a_replaced_node_keeps_its_address_by_default(raftq: Raftq, node: Node) -> None:
    node.replica.members.append(voter("n2"))
    assert (await raftq("cluster", "replace", "n2", "n2", "--no-wait")).code == 0
    assert (await raftq("cluster", "replace", "n2", "n2", "--peer-address", "h:7", "--no-wait")).code == 0
    assert node.replica.asked == [("add", "n2", "h:2", "n2"), ("add", "n2", "h:7", "n2")]


async def test_a_backup(raftq: Raftq, node: Node) -> None:
    """An invalid backup does not replace the last one."""
    (raftq.folder / "b").write_bytes(b"the last one")
    ended = await raftq("backup", "b")
    assert (ended.code, ended.error.count("\n")) == (Exit.FILE_REFUSED, 1)
    assert "is damaged" in ended.error
    assert {path.name: path.read_bytes() for path in raftq.folder.glob("b*")} == {"b": b"the last one"}


async def test_a_backup_that_breaks_off_points_to_the_log_of_its_node(raftq: Raftq) -> None:
    raftq.node.backup_body, raftq.node.backup_fault = bytes(300_000), OSError("disk")
    ended = await raftq("backup", "b")
    assert (ended.code, "see that node's log" in ended.error) == (Exit.UNAVAILABLE, True)
    assert "which nodes run" not in ended.error


async def test_only_a_verified_backup_is_recorded(raftq: Raftq, request: pytest.FixtureRequest) -> None:
    assert (await raftq("backup", "b")).code != 0
    assert raftq.node.replica.stale().backups().completed_ms is None
    request.getfixturevalue("valid_backups")
    assert (await raftq("backup", "b")).code == 0
    assert raftq.node.replica.stale().backups().completed_ms is not None


@pytest.fixture
def valid_backups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Accept the backup of the node in this process, which is not a real one."""
    monkeypatch.setattr(
        "raftq.node.offline.restore.verify_backup", lambda _file: SimpleNamespace(cluster_id="c1", index=1)
    )


@pytest.mark.sweep
@pytest.mark.usefixtures("valid_backups")
async def test_the_leftover_of_a_killed_backup_is_not_kept(raftq: Raftq) -> None:
    (raftq.folder / "b.unread").write_bytes(b"RAFTQ")
    assert (await raftq("backup", "b")).code == 0
    assert [path.name for path in raftq.folder.iterdir()] == ["b"]


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_replaces_no_device_or_pipe(raftq: Raftq) -> None:
    """A backup that replaced /dev/null would break other programs."""
    os.mkfifo(raftq.folder / "pipe")
    ended = await raftq("backup", "pipe")
    assert (ended.code, (raftq.folder / "pipe").is_fifo()) == (Exit.FILE_REFUSED, True), ended
    assert "pipe is a device or a pipe" in ended.error


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_keeps_the_group_of_the_file_that_it_replaces(raftq: Raftq) -> None:
    groups = [65534] if os.geteuid() == 0 else [group for group in os.getgroups() if group != os.getegid()]
    if not groups:
        pytest.skip("needs a second group")
    file = raftq.folder / "shared"
    file.touch(0o640)
    os.chown(file, -1, groups[0])

    assert (await raftq("backup", "shared")).code == 0
    assert file.stat().st_size
    assert file.stat().st_gid == groups[0]


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_keeps_the_mode_of_the_file_that_it_replaces(raftq: Raftq) -> None:
    (raftq.folder / "b").touch(mode=0o600)
    assert (await raftq("backup", "b")).code == 0
    assert ((raftq.folder / "b").stat().st_size > 0, (raftq.folder / "b").stat().st_mode & 0o777) == (True, 0o600)


@pytest.mark.usefixtures("valid_backups")
async def test_the_name_of_a_backup_is_synced(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    synced = []
    monkeypatch.setattr("raftq.common.fsync.sync_folder", lambda folder: synced.append((folder / "b").exists()))
    assert (await raftq("backup", "b")).code == 0
    assert synced[-1]


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_of_a_node_that_is_cut_off_warns(raftq: Raftq, node: Node) -> None:
    assert (await raftq("backup", "b")).error == ""
    node.follow(None)
    ended = await raftq("backup", "b")
    assert (ended.code, "may lack the newest changes" in ended.error) == (0, True)


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_does_not_rely_on_a_lock_that_the_last_one_deleted(
    raftq: Raftq, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("fcntl.flock", lambda lock, _how: Path(lock.name).unlink())
    ended = await raftq("backup", "b")
    assert (ended.code, (raftq.folder / "b").exists()) == (Exit.FILE_REFUSED, False), ended


@pytest.mark.usefixtures("valid_backups")
async def test_two_backups_to_one_file_do_not_mix(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    """Cron may start the next one while the last one is still running."""
    ended = []

    def checked(_file: Path) -> SimpleNamespace:
        """Start another backup before the first one has replaced the file."""
        if not ended:
            ended.append(raftq._run(("backup", "b")))
        return SimpleNamespace(cluster_id="c1", index=1, clocks=b"")

    monkeypatch.setattr("raftq.node.offline.restore.verify_backup", checked)
    assert (await raftq("backup", "b")).code == 0
    assert ended[0].code == Exit.FILE_REFUSED
    assert "another raftq backup writes b: wait until it has ended" in ended[0].error
    assert [path.name for path in raftq.folder.iterdir()] == ["b"]


@pytest.mark.usefixtures("valid_backups")
async def test_a_backup_to_a_symbolic_link_is_saved_where_the_link_points(raftq: Raftq) -> None:
    (raftq.folder / "other-disk").mkdir()
    (raftq.folder / "b").symlink_to("other-disk/b")
    assert (await raftq("backup", "b")).code == 0
    assert (raftq.folder / "b").is_symlink()
    assert (raftq.folder / "other-disk" / "b").stat().st_size


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("arguments", "code", "line"),
    [
        ("cluster --json add n4", Exit.USAGE, "put --url and --json after add"),
        ("cluster add n4", Exit.USAGE, "add --peer-address HOST:PORT, or --data"),
        ("cluster add n4/ --peer-address h:1", Exit.CONFIG, "NODE is 'n4/': expected name"),
        ("cluster add n4 --peer-address h", Exit.REFUSED, "peer_address: give host:port"),
        ("cluster add n4 --data data", Exit.USAGE, "no cluster is running in data"),
        ("cluster remove n9", Exit.REFUSED, "There is no node n9: there are n1."),
        ("cluster replace n2 n4", Exit.USAGE, "add --peer-address HOST:PORT, or --data"),
        ("cluster replace n2 n2", Exit.USAGE, "add --peer-address HOST:PORT, or --data"),
        ("cluster transfer n9", Exit.REFUSED, "node: is one of n1"),
        ("backup no/b", Exit.FILE_REFUSED, "cannot write no/b: No such file or directory"),
        ("backup b --url http://127.0.0.1:1", Exit.UNAVAILABLE, "http://127.0.0.1:1 does not answer"),
        ("restore none --data new", Exit.FILE_REFUSED, "cannot read none: No such file or directory"),
        ("restore none --peer-listen h:1", Exit.USAGE, "--peer-listen is a setting of a single node"),
        ("restore none --at-ms 1", Exit.USAGE, "--at-ms is for a single node"),
        ("restore none --node-id n1 --restart-retention --at-ms 1800000000", Exit.USAGE, "in milliseconds"),
        ("restore none --node-id n1 --at-ms 1800000000000000", Exit.USAGE, "in milliseconds"),
        ("restore none --node-id n1 --nodes 3", Exit.USAGE, "--nodes and --port are for raftq up"),
        ("restore none --node-id n1", Exit.CONFIG, "cluster_id is not set"),
        ("restore none --node-id n1 --cluster-id c --data d --members n2=h:1 --join", Exit.CONFIG, "leave out join"),
        ("recover", Exit.USAGE, "add --data FOLDER"),
        ("recover --look", Exit.USAGE, "--look takes the data folders to compare"),
        ("recover --data none --yes", Exit.USAGE, "none is not the data folder of a node"),
        ("recover --data none --cluster-id a/b", Exit.CONFIG, "--cluster-id is 'a/b': expected name"),
    ],
)
async def test_errors_are_one_line_and_an_exit_code(raftq: Raftq, arguments: str, code: Exit, line: str) -> None:
    ended = await raftq(*arguments.split())
    assert (ended.code, ended.out, ended.error.count("\n")) == (code, "", 1), ended
    assert line in ended.error


@pytest.mark.parametrize("command", ["kill n1", "start n1", "cluster add n4", "cluster remove n1"])
async def test_the_folder_of_a_running_node_is_not_taken_for_a_cluster(raftq: Raftq, command: str) -> None:
    lock = FolderLock(raftq.folder / "n1")
    (raftq.folder / "n1" / "data.mdb").touch()
    ended = await raftq(*command.split(), "--data", "n1")
    assert (ended.code, [path.name for path in (raftq.folder / "n1").iterdir()]) == (Exit.USAGE, ["data.mdb"])
    assert "n1 is the folder of one node" in ended.error
    lock.unlock()


async def test_a_refusal_says_what_to_do(raftq: Raftq, node: Node) -> None:
    node.replica.refuse = ChangeRefused("only 1 answer: bring back n2 first")
    ended = await raftq("cluster", "remove", "n1")
    assert (ended.code, ended.error) == (Exit.REFUSED, "raftq: only 1 answer: bring back n2 first.\n")


async def test_a_cluster_is_restored_into_the_home_folder(raftq: Raftq, monkeypatch: pytest.MonkeyPatch) -> None:
    """A shell passes ~ on in --data=~/new. `raftq up --data ~/new` would start an empty cluster elsewhere."""
    folders = []
    head = SimpleNamespace(cluster_id="c1", index=1, clocks=b"")

    def local(_file: Path, folder: Path, *_args: int, **_options: object) -> tuple[SimpleNamespace, SimpleNamespace]:
        folders.append(folder)
        return SimpleNamespace(cluster_id="c2"), head

    monkeypatch.setattr("raftq.node.offline.restore.verify_backup", lambda *_args: head)
    monkeypatch.setattr("raftq.node.offline.restore.restore_local_cluster", local)
    raftq.environment["HOME"] = "/home/ada"
    assert (await raftq("restore", "b", "--data=~/new")).code == 0
    assert folders == [Path("/home/ada/new")]


async def test_an_invalid_file_is_not_restored(raftq: Raftq, tmp_path: Path) -> None:
    (tmp_path / "b").write_bytes(b"x" * 100)
    ended = await raftq("restore", "b", "--data", "new")
    assert (ended.code, (tmp_path / "new" / "cluster.json").exists()) == (Exit.FILE_REFUSED, False)


def test_a_joining_node_that_runs_is_not_called_stopped() -> None:
    member = ClusterNode(id="n4", api_url="", peer_address="h:1", handshake_failure="its cluster_id is 'a', not 'b'")
    line = cluster_members._JoinProgress("n4", None)._status_line(member, ClusterNode(id="n1", api_url=""))
    assert line == "n4 runs at h:1, but the handshake fails: its cluster_id is 'a', not 'b'"


async def test_the_wait_for_a_node_without_progress_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    seen = Cluster(cluster_id="c", leader="n1", nodes=[ClusterNode(id=name, api_url="") for name in ("n1", "n4")])
    seen.nodes[1] = ClusterNode(id="n4", api_url="", peer_address="h:1", role="learner", voter=False)

    class Client:
        async def cluster(self, *, of_leader: bool) -> Cluster:
            assert of_leader
            return seen

    now = iter(range(0, 1000, 10))
    monkeypatch.setattr("raftq.cli.cluster.cluster_members.time", SimpleNamespace(monotonic=lambda: float(next(now))))
    monkeypatch.setattr(cluster_members, "POLL_SECONDS", 0)
    with (
        click.Context(cluster_members.add),
        pytest.raises(Fatal, match=r"no progress \(waiting for n4 at h:1: start it with raftq node --join\)") as caught,
    ):
        await cluster_members._JoinProgress("n4", None).follow(Client())  # type: ignore[arg-type]
    assert caught.value.code is Exit.NOT_READY


async def test_the_lag_of_a_standby_is_shown(raftq: Raftq) -> None:
    raftq.node.replica.members = [standby(0.4), standby(None, node="dr2")]
    output = (await raftq("cluster")).out
    assert "\nstandby dr1: lag 0.4 s, has all changes up to 2023-11-14 22:13:19Z\nstandby dr2: no data yet\n" in output


async def test_add_and_why_name_a_member_that_could_start_a_second_cluster(raftq: Raftq, node: Node) -> None:
    node.api.shared.members.own = lambda: MemberReport(bootstraps_alone=True)
    assert "second cluster" not in (await raftq("why")).out
    added = await raftq("cluster", "add", "n2", "--peer-address", "h:1", "--no-wait")
    for text in (added.error, " ".join((await raftq("why")).out.split())):
        assert all(words in text for words in ("n1", "would start a second cluster", "join = true")), text
