"""`raftq backup --data` on the folders of stopped nodes."""

import json
import random
import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftq.cli.backups.restore_queue import open_backup
from raftq.cli.main import run
from raftq.node import identity
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.offline.offline_replay import Replay
from raftq.node.reseed import member_file
from raftq.queues import commands, message_format
from raftq.queues.command_base import HANDLERS
from raftq.queues.commands import Enqueue, EnqueuePart, PurgeQueue
from raftq.queues.machine import Machine
from raftq.queues.state import State
from raftq.replication import entries
from raftq.replication.commands import Retry, SetVersion, Void
from raftq.replication.entries import Clocks
from raftq.replication.raft import membership, metadata_keys
from raftq.replication.raft.journal import CONFIGURATION, NO_OP, REGULAR
from raftq.storage import damage_record, snapshot
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record
from tests.queues.conftest import QUEUE, blob
from tests.storage.formats import views
from tests.storage.helpers import FORMATS, MADE

THREE = CONFIGURATION + membership.bootstrap({"n1": "h:1", "n2": "h:2", "n3": "h:3"}).encode()
#: The command that raises in tests with the fixture `defect`.
BAD = PurgeQueue("default/other")

Backup = Callable[..., tuple[list[bytes], dict[str, Any]]]


def put(body: bytes, queue: str = QUEUE) -> Enqueue:
    return Enqueue(queue, [EnqueuePart(0, None, blob(body))])


def entry(*content: Any) -> bytes:
    return entries.encode(Clocks(5, 6), [commands.encode(command) for command in content], REGULAR)


def folder_of(path: Path, *log: bytes, applied: int = 0, cluster: str = "c1", terms: tuple[int, ...] = ()) -> Path:
    """Return a node's folder with `log` from index 3 on. Nothing of it is known to be committed beyond `applied`."""
    numbered = list(zip([0, 1, *(terms or [1] * len(log))], [NO_OP, THREE, *log], strict=True))
    with closing(Environment(path)) as environment:
        identity.record_start(environment, cluster, path.name)
        environment.log.append(Record(1, numbered, {}, max(applied, 1)))
        Replay(
            environment, lambda first: iter(environment.log.entries(first, 1 << 20, applied)[: max(applied - 1, 0)]), []
        ).run()
    return path


def files(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def arguments(file: Path | str, *folders: Path) -> list[str]:
    return ["backup", str(file), *[word for folder in folders for word in ("--data", str(folder))]]


def exit_code(command: list[str]) -> int:
    """Raises Fatal if no backup was saved."""
    try:
        return run(command)
    except Fatal as error:
        if error.code is not Exit.NOT_ALL:
            raise
        return error.code


@pytest.fixture
def backup(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Backup:
    """Return a function that backs up folders, and returns the bodies of the queue and the command's result.

    The result also has the `exit_code`.
    """

    def make(*folders: Path) -> tuple[list[bytes], dict[str, Any]]:
        before = [files(folder) for folder in folders]
        code = exit_code([*arguments(tmp_path / "backup", *folders), "--json"])
        assert [files(folder) for folder in folders] == before
        with open_backup(tmp_path / "backup") as view:
            found = view.peek(QUEUE, "any", 100)[0]
        result = json.loads(capsys.readouterr().out) | {"exit_code": code}
        return [message_format.unpack_message(item.data).body for item in found], result

    return make


@pytest.fixture
def defect(monkeypatch: pytest.MonkeyPatch) -> None:
    def handler(state: State, meta: Any, _command: Any) -> None:
        HANDLERS[Enqueue](state, meta, put(b"half done"))
        raise KeyError

    monkeypatch.setitem(HANDLERS, PurgeQueue, handler)


def test_the_most_up_to_date_log_is_replayed_beyond_its_commit_index(tmp_path: Path, backup: Backup) -> None:
    first, lost = entry(put(b"1")), entry(put(b"lost"))
    longer = folder_of(tmp_path / "n1", first, lost, lost, applied=3)
    later = folder_of(tmp_path / "n2", first, entry(put(b"2")), terms=(1, 2))
    bodies, result = backup(longer, later)
    assert bodies == [b"1", b"2"]
    assert (result["index"], result["tables_from"], result["log_from"]) == (4, str(longer), str(later))
    assert (result["failed"], result["warnings"], result["exit_code"]) == (None, [], 0)


@pytest.mark.usefixtures("usual_umask")
def test_a_new_backup_is_private_and_a_replaced_one_keeps_its_mode(tmp_path: Path, backup: Backup) -> None:
    folder = folder_of(tmp_path / "n1", entry(put(b"1")))
    file = tmp_path / "backup"
    backup(folder)
    assert file.stat().st_mode & 0o777 == 0o600
    file.chmod(0o640)
    backup(folder)
    assert file.stat().st_mode & 0o777 == 0o640


def test_a_minority_of_folders_gets_a_warning_and_no_success(tmp_path: Path, backup: Backup) -> None:
    bodies, result = backup(folder_of(tmp_path / "n1", entry(put(b"1"))))
    assert (bodies, result["exit_code"]) == ([b"1"], Exit.NOT_ALL)
    [warning] = result["warnings"]
    assert warning.endswith("acknowledged changes may be missing: add the data folders of n2, n3")


@pytest.mark.usefixtures("defect")
@pytest.mark.parametrize(("version", "kept"), [(10, [b"2"]), (13, [])])
def test_commands_before_a_failure_are_kept_if_a_node_may_have_responded(
    version: int, kept: list[bytes], tmp_path: Path, backup: Backup
) -> None:
    log = entry(SetVersion(version), put(b"1")), entry(put(b"2"), BAD, put(b"3")), entry(put(b"4"), put(b"5"))
    bodies, result = backup(folder_of(tmp_path / "n1", *log), folder_of(tmp_path / "n2", *log))
    assert (bodies, result["exit_code"]) == ([b"1", *kept], 0)
    counts = {"commands": 3, "kept": len(kept), "maybe_acknowledged": 0, "later_commands": 2}
    assert result["failed"] == {"index": 4, "error": "KeyError", **counts}


def test_an_entry_that_raises_memory_error_is_left_out_only_with_the_flag(tmp_path, monkeypatch, capsys) -> None:
    def handler(*_arguments: Any) -> None:
        raise MemoryError

    monkeypatch.setitem(HANDLERS, PurgeQueue, handler)
    log = entry(SetVersion(13), put(b"1")), entry(put(b"2"), BAD), entry(put(b"3"))
    command = arguments(tmp_path / "backup", folder_of(tmp_path / "n1", *log), folder_of(tmp_path / "n2", *log))
    with pytest.raises(Fatal, match=r"add --stop-at-memory-error.* with 3 commands") as refusal:
        run(command)
    assert (refusal.value.code, (tmp_path / "backup").exists()) == (Exit.NO_MEMORY, False)
    assert exit_code([*command, "--stop-at-memory-error"]) == Exit.NOT_ALL
    assert "Left out: 2 of its 2 commands, and 1 commands of later entries" in capsys.readouterr().out
    with open_backup(tmp_path / "backup") as view:
        assert len(view.peek(QUEUE, "any", 100)[0]) == 1


def test_a_failure_at_the_end_of_an_entry_keeps_the_commands_before_its_cause(
    tmp_path: Path, backup: Backup, monkeypatch: pytest.MonkeyPatch
) -> None:
    end_entry = Machine.end_entry

    def failing(machine: Machine, meta: Any) -> None:
        end_entry(machine, meta)
        assert machine.view().queue("default/other") is None

    monkeypatch.setattr(Machine, "end_entry", failing)
    log = entry(put(b"1"), put(b"2"), put(b"3"), put(b"x", "default/other"), put(b"4"))
    bodies, result = backup(folder_of(tmp_path / "n1", log), folder_of(tmp_path / "n2", log))
    assert (bodies, result["failed"]["maybe_acknowledged"]) == ([b"1", b"2", b"3"], 2)
    assert result["exit_code"] == Exit.NOT_ALL


def test_a_folder_that_has_passed_the_failing_entry_is_preferred(
    tmp_path: Path, backup: Backup, request: pytest.FixtureRequest
) -> None:
    log = entry(put(b"1"), BAD, put(b"2")), entry(put(b"3"))
    stopped, passed = folder_of(tmp_path / "n1", *log), folder_of(tmp_path / "n2", log[0], applied=3)
    request.getfixturevalue("defect")
    bodies, result = backup(stopped, passed)
    assert (bodies, result["failed"]) == ([b"1", b"2", b"3"], None)


def test_voided_commands_are_left_out_even_if_a_folder_has_applied_them(tmp_path: Path, backup: Backup) -> None:
    log = entry(SetVersion(13), put(b"1")), entry(put(b"voided"), BAD), entry(Retry(4))
    member = folder_of(tmp_path / "n1", *log, entry(Void(4, None, "KeyError", "")), entry(put(b"2")))
    bodies, result = backup(member, folder_of(tmp_path / "n2", *log, applied=4))
    assert (bodies, result["voided"]) == ([b"1", b"2"], [[4, 5]])
    assert "they include entry 4, which the cluster has voided" in result["warnings"][0]


def test_damaged_tables_are_skipped_and_their_log_is_used(tmp_path: Path, backup: Backup) -> None:
    log = entry(put(b"first body")), entry(put(b"2"))
    damaged, intact = folder_of(tmp_path / "n1", *log, applied=3), folder_of(tmp_path / "n2", log[0])
    (damaged / "data.mdb").write_bytes((damaged / "data.mdb").read_bytes().replace(b"first body", b"First body"))
    unreadable = folder_of(tmp_path / "n3")
    (unreadable / "data.mdb").write_bytes(b"x" * 10_000)
    bodies, result = backup(damaged, intact, unreadable)
    assert bodies == [b"first body", b"2"]
    assert [str(unreadable) in result["warnings"][0], str(damaged) in result["warnings"][1]] == [True, True]
    saved = (tmp_path / "backup").read_bytes()
    with pytest.raises(Fatal, match="Add the folder of another node") as caught:
        run(arguments(tmp_path / "backup", damaged))
    assert (caught.value.code, (tmp_path / "backup").read_bytes()) == (Exit.DAMAGED, saved)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["backup", "n1", "n2", "n3"]


def test_a_folder_that_is_recorded_as_damaged_is_the_last_choice(tmp_path: Path, backup: Backup) -> None:
    marked = folder_of(tmp_path / "n1", entry(put(b"1")), applied=3)
    damage_record.write(marked, damage_record.Damage("digest", "it differs", 0))
    assert backup(marked, folder_of(tmp_path / "n2"))[1]["tables_from"] == str(tmp_path / "n2")
    bodies, result = backup(marked)
    assert bodies == [b"1"]
    assert "it differs" in result["warnings"][0]


def test_unsuitable_arguments_are_refused(tmp_path: Path) -> None:
    folder, file = folder_of(tmp_path / "n1"), tmp_path / "backup"
    for given, text in (
        (arguments(file, folder, folder_of(tmp_path / "n2", cluster="c2")), "different clusters"),
        (arguments(file, tmp_path / "n9"), "is not the data folder of a node"),
        (arguments(folder / "backup", folder), "is inside the data folder"),
        (arguments(file, folder_of(tmp_path / "n3", b"?")), "has data of a newer raftq"),
    ):
        with pytest.raises(Fatal, match=text):
            run(given)
    with closing(Environment(folder)), pytest.raises(Fatal, match="is in use: stop its node"):
        run(arguments(file, folder))
    assert not file.exists()


def test_the_backup_can_go_to_standard_output(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]) -> None:
    assert run(arguments("-", folder_of(tmp_path / "n1", entry(put(b"1"))), folder_of(tmp_path / "n2"))) == 0
    printed = capfdbinary.readouterr()
    (tmp_path / "backup").write_bytes(printed.out)
    assert snapshot.check(tmp_path / "backup").index == 3
    assert b"The log was replayed to its end." in printed.err


@pytest.mark.sweep
@pytest.mark.parametrize(
    "made", [*MADE, *sorted(FORMATS.glob("*/closed"))], ids=lambda made: str(made.relative_to(FORMATS))
)
def test_a_folder_of_every_release_gives_the_tables_that_its_node_had(made: Path, tmp_path: Path) -> None:
    views.copy(made, tmp_path / "n1")
    before = files(tmp_path / "n1")
    assert run(arguments(tmp_path / "backup", tmp_path / "n1")) == 0
    assert files(tmp_path / "n1") == before
    saved = snapshot.check(tmp_path / "backup")
    with closing(Environment(tmp_path / "n1")) as environment:
        expected = snapshot.write(environment, tmp_path / "expected", saved.cluster_id)
    assert (saved.index, saved.term, saved.clocks, saved.digest) == (
        expected.index,
        expected.term,
        expected.clocks,
        expected.digest,
    )


def test_folders_that_were_restored_from_different_backups_are_not_combined(tmp_path: Path, backup: Backup) -> None:
    first, second, unknown = (folder_of(tmp_path / name, entry(put(b"1"))) for name in ("n1", "n2", "n3"))
    for folder in (first, second):
        with closing(Environment(folder)) as environment:
            environment.append({metadata_keys.BACKUP: folder.name.encode()})
    assert backup(first, unknown)[0] == [b"1"]
    with pytest.raises(Fatal, match="restored from different backups"):
        backup(first, second)


@pytest.mark.sweep
@pytest.mark.parametrize("cluster", ["c1", "unknown"])
@pytest.mark.parametrize("damage", ["a wrong byte", "no segment", "no log folder"])
def test_intact_tables_are_saved_without_their_log(tmp_path: Path, backup: Backup, damage: str, cluster: str) -> None:
    log = entry(put(b"1")), entry(put(b"2"))
    folder = folder_of(tmp_path / "n1", *log, applied=3)
    if cluster == "c1":  # a single node has no such file
        member_file.write(folder, member_file.salvage(folder, "c1"))
    segment = max(folder.glob("log.*/*.wal"))
    if damage == "a wrong byte":
        content = bytearray(segment.read_bytes())
        content[40] ^= 1
        segment.write_bytes(content)
    elif damage == "no segment":
        segment.unlink()
    else:
        shutil.rmtree(segment.parent)
    bodies, result = backup(folder)
    assert (bodies, result["cluster_id"].partition("-")[0]) == ([b"1"], cluster)
    assert "Its tables end with entry 3" in result["warnings"][0]
    assert backup(folder, folder_of(tmp_path / "n2", *log))[0] == [b"1", b"2"]


def test_a_log_with_damage_in_the_middle_is_not_reported_as_complete(tmp_path, backup, capsys) -> None:
    folder = folder_of(tmp_path / "n1", entry(put(b"1")))
    with closing(Environment(folder)) as environment:
        for index, body in enumerate([b"second body", b"3", b"4"], 4):
            environment.log.append(Record(index, [(1, entry(put(body)))], {}, 1))
    assert backup(folder)[1]["log_complete"]
    segment = max(folder.glob("log.*/*.wal"))
    segment.write_bytes(segment.read_bytes().replace(b"second body", b"Second body"))
    bodies, result = backup(folder)
    assert (bodies, result["log_complete"]) == ([b"1"], False)
    assert result["warnings"][-1].endswith("add the data folders of n2, n3")
    assert exit_code(arguments(tmp_path / "backup", folder)) == Exit.NOT_ALL
    assert capsys.readouterr().out.splitlines()[-1].startswith("The log could not be read to its end")


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
def test_a_backup_succeeds_only_if_it_has_every_message(tmp_path: Path, backup: Backup, seed: int) -> None:
    """Two of three nodes have confirmed all messages. Any folder may be left out, or have a damaged log."""
    rand = random.Random(seed)
    confirmed = [f"message {number}".encode() for number in range(5)]
    lengths = rand.sample([5, 5, rand.randint(1, 5)], 3)

    folders = []
    intact_count = 0
    for name, length in list(zip(("n1", "n2", "n3"), lengths, strict=True))[: rand.randint(1, 3)]:
        folders.append(folder := folder_of(tmp_path / name))
        with closing(Environment(folder)) as environment:
            for index, body in enumerate(confirmed[:length], 3):
                environment.log.append(Record(index, [(1, entry(put(body)))], {}, 1))

        # Damage in the last record looks like a write that a power cut has torn.
        if length > 1 and rand.random() < 0.3:
            segment = max(folder.glob("log.*/*.wal"))
            segment.write_bytes(segment.read_bytes().replace(rand.choice(confirmed[: length - 1]), b"x" * 9))
        else:
            intact_count += 1

    bodies, result = backup(*folders)
    assert result["exit_code"] == (0 if intact_count >= 2 else Exit.NOT_ALL)
    assert bodies == confirmed or result["exit_code"] == Exit.NOT_ALL
