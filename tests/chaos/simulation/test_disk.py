"""The simulated disk: commits take time, crashes come before or after them, and a failed disk ends its node."""

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, cast

import lmdb
import pytest

from raftq.chaos.simulation.disk import CrashPoint, Disk, Process, SimEnvironment, log_writer, table_writer
from raftq.chaos.simulation.event_loop import Crashed, Scheduler
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import u64
from raftq.storage.errors import StorageFailed
from raftq.storage.log_format import Record

pytestmark = pytest.mark.sweep


class Machine(Process):
    """Writes a value to the log or to the tables."""

    def __init__(self, folder: Path, what: str, seed: int = 1) -> None:
        self.folder, self.what = folder, what
        self.scheduler = Scheduler(seed)
        self.disk = Disk(seconds_min=0.01, seconds_max=0.02)
        self.crash_at: CrashPoint | None = None
        #: Number of steps of an installation before a crash.
        self.steps_left = -1
        self.waiting: list[Callable[[], None]] = []
        self.paused = False
        self.done: list[BaseException | None] = []
        self.open()

    def open(self) -> None:
        self.environment = SimEnvironment(self.folder, self.disk, self)
        make = log_writer if self.what == "log" else table_writer
        self.writer = make(self.environment, self.scheduler.rng_for("disk"))

    def crash(self) -> None:
        self.crash_at = None
        self.writer.abandon()
        self.environment.log.close_on_exit()
        self.environment.close()

    def put(self, value: bytes) -> None:
        batch = Record(1, [], {"x": value}) if self.what == "log" else Checkpoint({"x": value})
        self.writer.submit(batch, self.done.append)

    @property
    def value(self) -> bytes | None:
        """Return the value that was written last."""
        return self.environment.log.named.get("x") if self.what == "log" else self.environment.value("x")

    def reach_crash_point(self, point: CrashPoint) -> None:
        if point == "install":
            self.steps_left -= 1
        if point == self.crash_at or (point == "install" and self.steps_left == -1):
            self.crash()
            raise Crashed

    def sent(self, target: str, message: dict[str, Any]) -> None: ...

    def run_in_thread(self, seconds: float, call: Callable[[], None]) -> None:
        self.scheduler.after(seconds, call)

    def defer_if_paused(self, again: Callable[[], None]) -> bool:
        if self.paused:
            self.waiting.append(again)
        return self.paused


@pytest.fixture(params=["log", "tables"])
def machine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Machine]:
    found = Machine(tmp_path / "data", request.param)
    yield found
    found.crash()


def test_a_commit_takes_its_time_and_is_then_durable(machine: Machine) -> None:
    machine.put(b"1")
    machine.scheduler.run(0.005)
    assert machine.done == []
    machine.scheduler.run(0.05)
    assert (machine.value, machine.done) == (b"1", [None])


def test_a_crash_during_a_checkpoint_leaves_the_old_tables_or_the_new_ones(tmp_path: Path) -> None:
    """It may have written some pages, and have deleted some segments, the oldest first."""
    found = set()
    for seed in range(30):
        machine = Machine(tmp_path / str(seed), "tables", seed)
        machine.put(b"old")
        machine.scheduler.run(0.1)
        segments = [machine.folder / name for name in ("1.wal", "2.wal")]
        for segment in segments:
            segment.touch()
        tables = {bytes([number]): bytes(1000) for number in range(50)}
        machine.writer.submit(Checkpoint({"x": b"new"}, tables, segments), machine.done.append)
        machine.scheduler.run(0.101)  # the writer's thread has begun
        machine.crash()
        machine.disk.cut_power(machine.scheduler.rng_for("power"))
        machine.open()
        count = sum(1 for _ in machine.environment.tables_reader().scan(b"", b"\xff"))
        found.add((machine.value, count, *(segment.exists() for segment in segments)))
        machine.crash()
    assert found == {
        (b"old", 0, True, True),
        *((b"new", 50, *left) for left in ((True, True), (False, True), (False, False))),
    }


@pytest.mark.parametrize(("synced", "values"), [(True, {b"new"}), (False, {b"old", b"new"})])
def test_a_power_cut_takes_a_checkpoint_only_if_lmdb_did_not_sync_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, synced: bool, values: set[bytes]
) -> None:
    monkeypatch.setattr(lmdb, "open", partial(lmdb.open, metasync=synced))
    found = set()
    for seed in range(10):
        machine = Machine(tmp_path / str(seed), "tables", seed)
        for value in (b"old", b"new"):
            machine.put(value)
            machine.scheduler.run(machine.scheduler.now + 0.1)
        machine.crash()
        machine.disk.cut_power(machine.scheduler.rng_for("power"))
        machine.open()
        found.add(machine.value)
        machine.crash()
    assert found == values


def test_a_power_cut_takes_what_a_killed_process_wrote_to_the_log_but_did_not_sync(tmp_path: Path) -> None:
    """After a kill a record may be there, because the kernel has it, or not, because the process did not write it."""
    found = set()
    for number in range(20):
        machine = Machine(tmp_path / str(number), "log")
        machine.put(b"1")
        machine.scheduler.run(number / 1000)
        machine.crash()
        machine.disk.cut_power(machine.scheduler.rng_for("power"))
        machine.open()
        found.add((bool(machine.done), machine.value))
        machine.crash()
    assert found <= {(True, b"1"), (False, b"1"), (False, None)}
    assert (False, None) in found


@pytest.mark.parametrize(("moment", "value"), [("begin", {None}), ("written", {None, b"1"}), ("durable", {b"1"})])
def test_a_crash_at_a_point_of_a_commit(machine: Machine, moment: str, value: set[bytes | None]) -> None:
    machine.crash_at = cast("CrashPoint", f"{machine.what} {moment}")
    try:
        machine.put(b"1")
    except Crashed:
        assert moment != "durable"
    machine.scheduler.run(0.1)
    machine.open()
    assert machine.done == []
    assert machine.value in value


@pytest.mark.parametrize(("failure", "value"), [("lost", None), ("written", b"1")])
def test_after_a_failure_nothing_is_written(machine: Machine, failure: Any, value: bytes | None) -> None:
    machine.disk.failure = failure
    machine.put(b"1")
    machine.scheduler.run(0.1)
    machine.put(b"2")
    machine.scheduler.run(0.2)
    assert machine.value == value or machine.what == "log"
    assert [type(error) for error in machine.done] == [StorageFailed, StorageFailed]


def test_a_stopped_process_commits_when_it_goes_on(machine: Machine) -> None:
    machine.put(b"1")
    machine.paused = True
    machine.scheduler.run(1.0)
    assert machine.done == []
    machine.paused = False
    for again in machine.waiting:
        again()
    machine.scheduler.run(1.1)
    assert (machine.value, machine.done) == (b"1", [None])


def test_a_power_cut_may_undo_the_rename_of_a_snapshot_that_was_not_synced(tmp_path: Path) -> None:
    found = set()
    for number in range(10):
        machine = Machine(tmp_path / str(number), "tables")
        machine.put(b"old")
        machine.scheduler.run(0.1)
        machine.steps_left = 3  # before the folder is synced
        with pytest.raises(Crashed):
            machine.environment.install(machine.environment.incoming, {"applied": u64(5), "x": b"new"}, (5, 1))
        machine.disk.cut_power(Scheduler(number).rng_for("power"))
        machine.open()
        found.add((machine.value, machine.environment.log.last))
        machine.crash()
    assert found == {(b"old", 0), (b"new", 5)}


def test_a_power_cut_may_undo_the_deletion_of_the_log_that_a_snapshot_replaced(tmp_path: Path) -> None:
    found = set()
    for number in range(10):
        machine = Machine(tmp_path / str(number), "tables")
        old = machine.environment.log.folder
        machine.environment.append({"x": b"old"})
        machine.steps_left = 5  # before the folder is synced again
        with pytest.raises(Crashed):
            machine.environment.install(machine.environment.incoming, {"applied": u64(5), "x": b"new"}, (5, 1))
        machine.disk.cut_power(Scheduler(number).rng_for("power"))
        found.add(len(list(old.iterdir())) if old.exists() else None)
        machine.open()
        assert (machine.value, machine.environment.log.last, old.exists()) == (b"new", 5, False)
        machine.crash()
    assert found == {0, 1}
