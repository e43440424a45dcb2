"""Forced recovery of a single folder. tests/cluster/test_recover.py tests whole clusters."""

import io
import os
from pathlib import Path

import pytest

from raftq.chaos.simulation.reference.data_folder_check import read_log
from raftq.cli.main import run
from raftq.node import bootstrap_record
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from raftq.node.offline import recovery
from raftq.node.old_site import records
from raftq.node.settings import config_sources
from raftq.queues import commands
from raftq.replication import entries
from raftq.replication.commands import Incarnate, SetVersion
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, NO_OP
from raftq.replication.raft.membership import Configuration, Member, Memberships
from raftq.replication.raft.metadata_keys import EXCLUDED, MEMBERSHIP, RECOVERY_POINT, ROSTER
from raftq.storage import log_format
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record
from tests.node.offline.helpers import folder_of, regular
from tests.storage.formats import views
from tests.storage.helpers import MADE

THREE = membership.bootstrap({"n1": "h:1", "n2": "h:2", "n3": "h:3"})


def stored(path: Path) -> tuple[dict[str, bytes], list[tuple[bytes, int, int]]]:
    environment = Environment(path)
    found = environment.log.named, read_log(environment)
    environment.close()
    return found


def test_a_folder_is_described(tmp_path: Path) -> None:
    learner = THREE.with_member("n4", Member("h:4", voter=False))
    folder = folder_of(
        tmp_path / "n1",
        (2, regular(7, 8)),
        (2, CONFIGURATION + learner.encode()),
        (3, regular(9, 10)),
        (3, NO_OP),
        committed=2,
        **{MEMBERSHIP: Memberships((0, THREE)).encode()},
    )
    found = recovery.inspect_folder(folder)
    assert (found.identity.node_id, found.identity.cluster_id, found.identity.boot) == ("n1", "c1", 1)
    assert (found.term, found.last_log_position, found.committed_index) == (3, (3, 5), 2)
    assert (found.configuration, found.clocks, found.exclusion) == (learner, Clocks(9, 10), "")


@pytest.mark.sweep
@pytest.mark.parametrize("made", MADE, ids=[made.name for made in MADE])
def test_a_look_at_released_data_changes_nothing(tmp_path: Path, made: Path) -> None:
    folder = tmp_path / "n1"
    views.copy(made, folder)
    before = files(folder)
    found = recovery.inspect_folder(folder)
    assert files(folder) == before
    environment = Environment(folder)
    log = environment.log
    assert (found.identity.node_id, found.last_index, found.committed_index) == ("n1", log.last, log.committed)
    assert found.last_term == log.entries(log.last, 0, 1)[0][2]
    environment.close()


def files(folder: Path) -> dict[str, bytes]:
    return {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_a_look_keeps_the_torn_end_of_a_log_and_names_it(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = folder_of(tmp_path / "n1", (2, NO_OP))
    environment = Environment(folder)
    environment.log.append(Record(3, [(2, b"x" * 2000)]))
    [*_, newest] = log_format.segments(environment.log.folder)
    environment.log.write(Record(4, [(2, b"y" * 2000)]))
    end = newest.read_bytes().index(b"y" * 2000) + 1000
    os.truncate(newest, end)
    os.truncate(newest, 1 << 20)
    with pytest.raises(Fatal, match="is open in another process"):
        recovery.inspect_folder(folder)
    environment.close()
    before = files(folder)
    assert run(["recover", "--look", str(folder)]) == 0
    assert files(folder) == before
    assert f"{newest} ends with an incomplete record at byte " in capsys.readouterr().out


def test_a_damaged_folder_is_named_and_the_others_are_shown(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folders = [folder_of(tmp_path / name, (2, NO_OP), (2, b"x" * 100)) for name in ("n1", "n2", "n3")]
    [*_, newest] = log_format.segments(folders[0] / "log.1")
    newest.write_bytes(newest.read_bytes().replace(b"xx", b"xy"))
    (folders[1] / "data.mdb").write_bytes(b"x" * 10_000)
    assert run(["recover", "--look", *map(str, folders)]) == 0
    said = capsys.readouterr().out
    assert f"{newest} is damaged at byte " in said
    assert f"{folders[1]}: the data is damaged" in said
    assert said.endswith(f"n1 has the longest log: raftq recover --data {folders[2]}\n")
    for folder in folders[:2]:
        before = files(folder)
        with pytest.raises(Fatal, match="damaged") as caught:
            run(["recover", "--data", str(folder), "--yes"])
        assert (caught.value.code, files(folder)) == (Exit.DAMAGED, before)


def test_the_folder_with_the_later_term_is_ahead_of_the_longer_one(tmp_path: Path) -> None:
    longer = recovery.inspect_folder(folder_of(tmp_path / "n1", (1, NO_OP), (1, NO_OP), (1, NO_OP)))
    later = recovery.inspect_folder(folder_of(tmp_path / "n2", (2, NO_OP)))
    assert later.last_log_position > longer.last_log_position


def test_recovery_makes_a_cluster_of_one_with_the_folders_data(tmp_path: Path) -> None:
    folder = folder_of(
        tmp_path / "n1",
        (2, regular(7, 8)),
        (2, CONFIGURATION + THREE.without("n1").encode()),
        **{ROSTER: b"known", EXCLUDED: b"it was removed", MEMBERSHIP: Memberships((0, THREE)).encode()},
    )
    before = recovery.inspect_folder(folder).identity
    recovery.recover(folder, "c2", "h:9", wall_ms=1000)
    named, log = stored(folder)
    assert [(index, term) for _, index, term in log[3:]] == [(4, 4), (5, 4)]
    assert log[:3] == [(NO_OP, 1, 0), (regular(7, 8), 2, 2), (CONFIGURATION + THREE.without("n1").encode(), 3, 2)]
    after = recovery.inspect_folder(folder)
    assert (after.identity.cluster_id, after.identity.node_id, after.identity.boot) == ("c2", "n1", 0)
    assert after.identity.node_uuid != before.node_uuid
    assert after.configuration == Configuration({"n1": Member("h:9", uuid=after.identity.node_uuid)})
    clocks, encoded = entries.decode(log[4][0], 1)
    assert clocks == Clocks(7, 1000)
    assert list(map(commands.decode, encoded)) == [SetVersion(11), Incarnate(), commands.SkipIds()]
    assert (named["term"], named["vote"], named[ROSTER]) == (u64(4), b"", b"")
    assert after.exclusion == ""


def test_cluster_time_never_goes_back(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, regular(7, 8000)))
    recovery.recover(folder, "c2", "h:1", wall_ms=1000)
    assert recovery.inspect_folder(folder).clocks == Clocks(7, 8000)


def test_the_peer_address_is_taken_from_the_members_or_required(tmp_path: Path) -> None:
    known = folder_of(tmp_path / "n1", (2, CONFIGURATION + THREE.encode()))
    recovery.recover(known, "c2", None, wall_ms=0)
    found = recovery.inspect_folder(known).configuration
    assert found is not None
    assert found.members["n1"].peer_address == "h:1"
    unknown = folder_of(tmp_path / "n2", (2, NO_OP))
    assert "give --peer-address" in refusal(unknown, "c2")


def refusal(folder: Path, cluster_id: str, code: Exit = Exit.USAGE) -> str:
    """Return why the recovery is refused, and check that it changed nothing."""
    before = stored(folder) if (folder / "data.mdb").exists() else None
    with pytest.raises(Fatal) as caught:
        recovery.recover(folder, cluster_id, None, wall_ms=0)
    assert caught.value.code is code
    assert before is None or stored(folder) == before
    return str(caught.value)


def test_a_folder_without_entries_gets_no_advice_that_would_create_an_empty_cluster(tmp_path: Path) -> None:
    assert "recover from another node" in refusal(folder_of(tmp_path / "n1"), "c2")


def test_the_cluster_needs_a_new_id(tmp_path: Path) -> None:
    assert "another id than c1" in refusal(folder_of(tmp_path / "n1", (2, CONFIGURATION + THREE.encode())), "c1")


def test_a_folder_without_a_node_is_refused_and_unchanged(tmp_path: Path) -> None:
    assert "it has no data.mdb" in refusal(tmp_path / "none", "c2")
    assert not (tmp_path / "none").exists()
    Environment(tmp_path / "empty").close()
    assert "is empty" in refusal(tmp_path / "empty", "c2")


def test_a_running_node_is_not_recovered(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, NO_OP))
    environment = Environment(folder)
    with pytest.raises(Fatal) as caught:
        recovery.recover(folder, "c2", "h:1", wall_ms=0)
    environment.close()
    assert caught.value.code is Exit.FOLDER_IN_USE


def test_a_script_must_confirm_a_recovery_with_yes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = folder_of(tmp_path / "n1")
    before = stored(folder)
    monkeypatch.setattr("sys.stdin", io.StringIO())
    with pytest.raises(Fatal, match="add --yes") as caught:
        run(["recover", "--data", str(folder)])
    assert (caught.value.code, stored(folder)) == (Exit.USAGE, before)


def test_a_recovered_secure_cluster_stays_secure(tmp_path: Path) -> None:
    """Otherwise every user of the machine could read its messages."""
    folder = folder_of(tmp_path / "n1")
    node = LocalNode("n1", "https://127.0.0.1:1", "127.0.0.1:2", None, str(folder), "l")
    ClusterFile(tmp_path).create(LocalClusterState("c1", [node], secure=True))
    assert run(["recover", "--data", str(folder), "--cluster-id", "c2", "--yes"]) == 0
    state = ClusterFile(tmp_path).read()
    assert state == LocalClusterState("c2", [node], secure=True)


def test_a_folder_that_has_never_had_a_leader_is_not_recommended(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(["recover", "--look", str(folder_of(tmp_path / "a")), str(folder_of(tmp_path / "b"))]) == 0
    said = capsys.readouterr().out
    assert (said.count("no: empty"), "longest log" in said) == (2, False)


def test_a_repeated_recovery_says_that_it_is_done(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, CONFIGURATION + THREE.encode()))
    recovery.recover(folder, "c2", None, wall_ms=0)
    assert "already recovered or restored as c2" in refusal(folder, "c2")


def test_a_second_recovery_prints_the_time_of_the_data(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    folder = folder_of(tmp_path / "n1", (2, CONFIGURATION + THREE.encode()), (2, regular(7, 86_400_000)), committed=3)
    for _ in range(2):
        assert run(["recover", "--data", str(folder), "--yes"]) == 0
        assert "The folder has the state of 1970-01-02" in capsys.readouterr().out


def standby_folder(path: Path, recovery_point_ms: int = 86_400_250) -> Path:
    """Return the folder of a standby whose last entry is newer than its recovery point."""
    members = Configuration({"n1": Member("h:1", voter=False, standby=True), "n2": Member("h:2")})
    folder = folder_of(path, (2, CONFIGURATION + members.encode()), (2, regular(7, 90_000_000)))
    environment = Environment(folder)
    environment.append({RECOVERY_POINT: u64(recovery_point_ms)})
    environment.close()
    return folder


def test_the_recovery_of_a_standby_prints_its_recovery_point_and_the_next_steps(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    folder, point = standby_folder(tmp_path / "n1"), "acknowledged before 1970-01-02 00:00:00.250 UTC"
    assert run(["recover", "--look", str(folder)]) == 0
    assert point in capsys.readouterr().out
    assert run(["recover", "--data", str(folder), "--cluster-id", "c2", "--yes"]) == 0
    output = capsys.readouterr().out
    assert point in output
    assert 'set cluster_id = "c2"' in output
    configuration = recovery.inspect_folder(folder).configuration
    assert configuration is not None
    assert (configuration.voters, configuration.standbys) == (("n1",), ())


@pytest.mark.sweep
@pytest.mark.parametrize("members", ['[members]\nn2 = "h:2"', 'members = {n2 = "h:2"}', 'members = "n2=h:2"'])
@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_a_recovery_updates_the_settings_file(tmp_path: Path, members: str, encoding: str, newline: str) -> None:
    folder, file = standby_folder(tmp_path / "n1"), tmp_path / "raftq.toml"
    text = f'node_id = "n1"  # mine\ncluster_id = "c1"\njoin = true\npeer_address = "h:1"\ndata = "{folder}"\n{members}'
    file.write_text(text, encoding=encoding, newline=newline)
    file.chmod(0o640)
    (record := tmp_path / "bootstrap-record").touch()
    assert run(["recover", "--config", str(file), "--cluster-id", "c2", "--yes"]) == 0
    assert bootstrap_record.read(record) == {"c2": recovery.inspect_folder(folder).identity.node_uuid}
    settings = config_sources.load({}, {}, file)
    assert (settings.cluster_id, settings.join, settings.members, settings.data) == ("c2", False, {"n1": "h:1"}, folder)
    assert ("# mine" in file.read_text(), file.stat().st_mode & 0o777) == (True, 0o640)


def test_settings_with_a_quoted_key_are_edited(tmp_path: Path) -> None:
    folder, file = standby_folder(tmp_path / "n1"), tmp_path / "raftq.toml"
    text = f'node_id = "n1"\n"cluster_id" = "c1"\npeer_address = "h:1"\ndata = "{folder}"\n'
    file.write_text(text)
    assert run(["recover", "--config", str(file), "--cluster-id", "c2", "--yes"]) == 0
    assert file.read_text() == text.replace('"c1"', '"c2"') + '\n[members]\nn1 = "h:1"\n'


def joining_settings(folder: Path) -> Path:
    file = folder.with_name("raftq.toml")
    file.write_text(
        f'node_id = "n1"\ncluster_id = "c1"\njoin = true\npeer_address = "h:1"\ndata = "{folder}"\nmembers = "n2=h:2"'
    )
    return file


def test_a_standby_that_has_received_nothing_is_not_recovered(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1")
    before = stored(folder)
    with pytest.raises(Fatal, match="the new cluster would be empty"):
        run(["recover", "--config", str(joining_settings(folder)), "--yes"])
    assert stored(folder) == before


def test_a_repeated_recovery_with_a_settings_file_keeps_the_new_cluster_id(tmp_path: Path) -> None:
    file = joining_settings(standby_folder(tmp_path / "n1"))
    assert run(["recover", "--config", str(file), "--yes"]) == 0
    before = file.read_text(), stored(tmp_path / "n1")
    with pytest.raises(Fatal, match="already recovered"):
        run(["recover", "--config", str(file), "--yes"])
    assert (file.read_text(), stored(tmp_path / "n1")) == before


def test_a_recovery_that_did_not_update_the_settings_file_can_be_repeated(tmp_path: Path) -> None:
    folder = standby_folder(tmp_path / "n1")
    file = joining_settings(folder)
    recovery.recover(folder, "c2", None, wall_ms=0)
    assert run(["recover", "--config", str(file), "--yes"]) == 0
    assert config_sources.load({}, {}, file).cluster_id == recovery.inspect_folder(folder).identity.cluster_id


@pytest.mark.parametrize(("recovery_point_ms", "is_behind"), [(86_400_250, False), (8_000_000_000_000, True)])
def test_a_recovery_warns_if_the_clock_is_behind_the_data(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], recovery_point_ms: int, is_behind: bool
) -> None:
    assert run(["recover", "--data", str(standby_folder(tmp_path / "n1", recovery_point_ms)), "--yes"]) == 0
    output = capsys.readouterr().out
    assert ("Correct the clock" in output, " ago)" in output) == (is_behind, not is_behind)


def test_the_recovery_point_of_a_voter_is_its_last_committed_entry_and_the_whole_log_stays(tmp_path: Path) -> None:
    folder = folder_of(tmp_path / "n1", (2, regular(7, 8000)), (2, regular(8, 9000)), committed=2)
    before = stored(folder)[1]
    recovery.recover(folder, "c2", "h:1", 20_000)
    [record] = records.read_recoveries(folder, "c2")
    assert (record.point_ms, record.committed_ms, record.last_entry_ms) == (8000, 8000, 9000)
    assert stored(folder)[1][:3] == before
