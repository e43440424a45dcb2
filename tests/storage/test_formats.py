"""Data of every released format still works with this code, exactly as it was written.

The folders were made with the code of their time, by `python -m tests.storage.formats`.
"""

from pathlib import Path
from typing import Any

import msgspec
import pytest

from raftq.chaos.simulation.reference import table_audit
from raftq.chaos.simulation.reference.data_folder_check import verify
from raftq.queues import commands
from raftq.queues.commands import VERSION_MAX, Ack, Command, Enqueue, EnqueuePart, Expire, Lease, Redrive, Reject, Slots
from raftq.queues.features import message_options
from raftq.queues.machine import Machine
from raftq.queues.replies import DONE, Leased, RedriveProgress
from raftq.replication import entries
from raftq.replication.commands import Incarnate, SetVersion
from raftq.replication.state_machine import Meta
from raftq.storage import digest, snapshot
from raftq.storage.environment import Environment
from raftq.storage.memory_transaction import MemoryTxn
from raftq.storage.write_overlay import Overlay
from tests.queues.conftest import blob
from tests.storage.data_folders import content
from tests.storage.formats import views
from tests.storage.helpers import FORMATS, MADE
from tests.storage.replay import entries_of, replay

#: Folders with the log from its first entry on.
LOGS = [*MADE, *sorted(FORMATS.glob("*/closed"))]
#: Fields and options that no command has: the state machine sets them in messages that it keeps for later.
ONLY_KEPT = {"InBatch.is_reserved", "InBatch.part", "FailureMessageAhead"}
#: `DeadStep` inherits these fields, and a valid command has none of them: the copy of a dead letter is no part.
ONLY_KEPT |= {"DeadStep.batch", "DeadStep.is_reserved", "DeadStep.part"}


class Old:
    """An opened copy of the folder."""

    def __init__(self, made: Path, folder: Path) -> None:
        self.backup, self.folder = made / views.BACKUP, folder
        self.expected: dict[str, Any] = views.read_expected(made)
        views.copy(made, folder)
        self.environment = Environment(folder)


@pytest.fixture(params=MADE, ids=[made.name for made in MADE])
def old(request: pytest.FixtureRequest, tmp_path: Path) -> Any:
    opened = Old(request.param, tmp_path / "n1")
    yield opened
    opened.environment.close()


def test_a_data_folder_exists_for_the_current_version() -> None:
    assert f"v{VERSION_MAX}" in [made.name for made in MADE]


def test_the_newest_folder_holds_every_command_with_every_field(tmp_path: Path) -> None:
    kept = Old(MADE[-1], tmp_path / "kept")
    kinds = [*commands.COMMANDS, *commands.MessageOption.__subclasses__()]
    given: dict[str, bool] = {kind.__name__: False for kind in kinds}
    for entry in filter(None, entries_of(kept.environment)):
        for data in entries.decode(entry, 1)[1]:
            note_fields(commands.decode(data), given)
    kept.environment.close()
    missing = [name for name, found in given.items() if not found and name not in ONLY_KEPT]
    assert missing == [], "drive them in tests/storage/formats, and make a folder for the next release"


def note_fields(value: Any, given: dict[str, bool]) -> None:
    """Note which structs the value contains, and which of their fields differ from the default."""
    if isinstance(value, msgspec.Struct):
        given[type(value).__name__] = True
        for field in msgspec.structs.fields(value):
            found = getattr(value, field.name)
            name = f"{type(value).__name__}.{field.name}"
            given[name] = given.get(name, False) or found != field.default
            note_fields(found, given)
    elif isinstance(value, msgspec.Raw):
        note_fields(message_options.decode(value), given)
    elif isinstance(value, list):
        for each in value:
            note_fields(each, given)


@pytest.mark.sweep
def test_released_data_is_read_as_it_was_written(old: Old) -> None:
    assert verify(old.environment)
    assert digest.digest(old.environment) == (old.expected["index"], old.expected["digest"])
    overlay = Overlay(old.environment)
    machine = Machine(overlay)
    table_audit.check(overlay)
    assert machine.version == old.expected["version"]
    known = old.expected["views"]
    assert views.as_known(views.of_view(machine.view()), known) == known
    overlay.close()


@pytest.mark.sweep
@pytest.mark.parametrize("made", LOGS, ids=[made.relative_to(FORMATS).as_posix() for made in LOGS])
def test_a_released_log_gives_the_same_tables(made: Path, tmp_path: Path) -> None:
    """During an upgrade, nodes with the new and the old code must have equal tables."""
    views.copy(made, tmp_path / "n1")
    environment = Environment(tmp_path / "n1")
    for _ in replay(environment, Machine(tables := MemoryTxn())):
        pass
    kept = MemoryTxn()
    for key, value in content(environment).items():
        kept.put(key, value)
    environment.close()
    assert dict(tables.scan(b"", b"\xff")) == dict(kept.scan(b"", b"\xff"))


@pytest.mark.sweep
def test_a_released_backup_is_loaded(old: Old, tmp_path: Path) -> None:
    head = snapshot.load(old.backup, tmp_path / "loaded")
    assert (head.index, head.digest) == (old.expected["index"], old.expected["digest"])


@pytest.mark.slow
def test_the_state_machine_continues_with_released_data(old: Old) -> None:
    """After the switch to the latest version, everything ready is leased and settled, dead letters are redriven, and
    the rest expires.
    """
    overlay = Overlay(old.environment)
    going = GoingOn(Machine(overlay), old.expected)
    going.do(SetVersion(VERSION_MAX))
    known = old.expected["views"]["queues"]
    if "default/leaving" in known:  # its move is unfinished
        assert going.do(commands.MoveMessages("default/leaving", "default/refuge")).moved == 1
    for quarantine in going.machine.view().quarantines():
        going.do(commands.LiftQuarantine(quarantine.owner))
    for key in (*known, *old.expected["views"].get("partitions", ())):
        going.do(Enqueue(key, [EnqueuePart(9, 0, blob(b'"new"'))]))
        leasable = going.machine.view().ready(key)
        assert leasable or known[key]["settings"]["paused"]
        leased = going.do(Lease(key, 1_000))
        assert isinstance(leased, Leased)
        count = sum(taken.count for taken in leased.ranges)
        # The other messages of "chunks" are parts of a cancelled batch, which a lease removes.
        assert count == (1 if key == "default/chunks" else leasable) or key not in known
        if count:
            bodies = [message and message.data for message in going.machine.deliveries(leased)]
            assert len(bodies) == count
            rejected = going.do(Reject(key, leased.queue_number, [Slots(leased.lease_id, [0])]))
            acked = going.do(Ack(key, leased.queue_number, [Slots(leased.lease_id, list(range(1, count)))]))
            assert {*rejected.results[0], *acked.results[0]} <= {DONE}
        table_audit.check(overlay)
    redriven = going.do(Redrive("default/dead"))
    assert isinstance(redriven, RedriveProgress)
    going.do(Incarnate())
    going.pass_time(400 * 24 * 3_600_000)
    table_audit.check(overlay)
    assert going.machine.view().redrive("default/dead").state == "done"  # type: ignore[union-attr]
    for key in old.expected["views"]["queues"]:
        info = going.machine.view().queue(key)
        assert info is not None
        assert (info.leased, info.delayed) == (0, 0)
    overlay.close()


class GoingOn:
    """Applies new entries to a machine, after the last entry of its tables."""

    def __init__(self, machine: Machine, expected: dict[str, Any]) -> None:
        self.machine, self._index = machine, expected["index"]
        self._lease_ms, self._wall_ms = expected["views"]["clocks"]

    def do(self, command: Command) -> Any:
        self._index += 1
        meta = Meta(self._index, 0, 1, self._lease_ms, self._wall_ms)
        reply, _ = self.machine.run(meta, commands.decode(commands.encode(command)))
        self.machine.end_entry(meta)
        return reply

    def pass_time(self, ms: int) -> None:
        """Let time pass until nothing is due."""
        self._lease_ms += ms
        self._wall_ms += ms
        while self.do(Expire()).more or min(at or 1 << 63 for at in self.machine.next_due()) <= self._wall_ms:
            self._wall_ms += 1_000
