"""The writer thread writes items one after the other, and nothing after a failure."""

import os
import random
import resource
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from queue import SimpleQueue

import pytest

from raftq.chaos.simulation.reference.data_folder_check import read_log
from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import u64
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageFailed, StorageFull
from raftq.storage.log_format import Record
from raftq.storage.writer_thread import Writer
from tests.storage.data_folders import append, save


@pytest.fixture
def environment(tmp_path: Path) -> Iterator[Environment]:
    environment = Environment(tmp_path / "data")
    yield environment
    environment.close()


@pytest.fixture
def writer(environment: Environment) -> Iterator[Writer[Checkpoint]]:
    writer = Writer(environment.folder, partial(checkpoint.write, environment), "writes")
    yield writer
    writer.close()


def write(writer: Writer[Checkpoint], **tables: bytes | None) -> None:
    """Write keys and values, and wait until they are on disk."""
    ended: SimpleQueue[BaseException | None] = SimpleQueue()
    writer.submit(Checkpoint(tables={key.encode(): value for key, value in tables.items()}), ended.put)
    if (failure := ended.get(timeout=20)) is not None:
        raise failure


def test_a_lack_of_memory_stays_known_as_the_cause_of_a_failure(environment: Environment) -> None:
    """It decides about the exit code of the node."""

    def write_nothing(_batch: Checkpoint) -> None:
        raise MemoryError

    writer = Writer(environment.folder, write_nothing, "writes")
    with pytest.raises(StorageFailed) as failed:
        write(writer)
    writer.close()
    assert isinstance(failed.value.__cause__, MemoryError)


def read_tables(environment: Environment) -> dict[bytes, bytes]:
    reader = environment.tables_reader()
    items = dict(reader.scan(b"", b"\xff" * 8))
    reader.close()
    return items


def test_a_checkpoint_changes_and_deletes_keys(environment: Environment, writer: Writer[Checkpoint]) -> None:
    write(writer, a=b"1", b=b"2")
    write(writer, a=None, b=b"3", c=b"", never_there=None)
    assert read_tables(environment) == {b"b": b"3", b"c": b""}
    assert writer.written == 2
    assert writer.last_seconds > 0


def test_done_is_called_in_the_writers_thread(writer: Writer[Checkpoint]) -> None:
    threads: list[str] = []
    ended = threading.Event()
    writer.submit(Checkpoint(), lambda _: (threads.append(threading.current_thread().name), ended.set())[0])
    assert ended.wait(10)
    assert threads == ["writes"]


def test_after_a_failure_nothing_is_written(environment: Environment, writer: Writer[Checkpoint]) -> None:
    with pytest.raises(StorageFailed) as first:
        write(writer, **{"x" * 600: b"a key longer than LMDB takes"})
    with pytest.raises(StorageFailed) as second:
        write(writer, k=b"v")
    assert second.value is first.value
    assert writer.failure is first.value
    assert read_tables(environment) == {}
    assert writer.written == 0


def test_nothing_is_written_after_a_callback_failed(environment: Environment, writer: Writer[Checkpoint]) -> None:
    """For example, the caller's event loop was closed. Nothing may build on a batch that no caller knows of."""

    def gone(_: BaseException | None) -> None:
        raise RuntimeError("Event loop is closed")

    writer.submit(Checkpoint(tables={b"k": b"v"}), gone)
    writer.close()
    assert isinstance(writer.failure, StorageFailed)
    assert read_tables(environment) == {b"k": b"v"}


def test_a_closed_writer_refuses(writer: Writer[Checkpoint]) -> None:
    writer.close()
    with pytest.raises(AssertionError, match="the writer is closed"):
        writer.submit(Checkpoint(), lambda _: None)


@pytest.mark.sweep
def test_pages_are_used_again(environment: Environment) -> None:
    """A reader that is renewed after each checkpoint keeps no old pages, so the file stops growing."""
    reader = environment.tables_reader()
    sizes = []
    for round_ in range(200):
        save(environment, [(b"k%03d" % i, bytes([round_]) * 500) for i in range(100)])
        reader.renew()
        sizes.append(environment.used_bytes())
    reader.close()
    assert sizes[-1] == sizes[20]


def limit_file_size(size: int) -> tuple[int, int]:
    """Limit the size of files written by this process. For LMDB that is like a full disk."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, before[1]))
    return before


def test_a_file_that_cannot_grow_fails_the_write_and_keeps_what_was_there(tmp_path: Path) -> None:
    environment = Environment(tmp_path / "data")
    kept = [(b"k%d" % i, b"v" * 1000) for i in range(9)]
    save(environment, kept)
    writer = Writer(environment.folder, partial(checkpoint.write, environment), "writes")
    ignored = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    before = limit_file_size(256 * 1024)
    try:
        with pytest.raises(StorageFailed, match="commit failed: ") as failed:
            write(writer, k0=b"lost", large=b"x" * 1_000_000)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
        signal.signal(signal.SIGXFSZ, ignored)
    assert str(tmp_path / "data") in str(failed.value)
    assert "ulimit -f" in str(failed.value)
    writer.close()
    environment.close()

    environment = Environment(tmp_path / "data")
    assert read_tables(environment) == dict(kept)
    environment.close()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 20 MiB, with room for one segment of the log."""
    folder = tmp_path / "disk"
    folder.mkdir()
    mounted = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=20m", "raftq-test", str(folder)], check=False, capture_output=True
    )
    if mounted.returncode:
        pytest.skip("needs the right to mount a tmpfs")
    yield folder
    subprocess.run(["umount", str(folder)], check=True)


def test_a_full_disk_fails_the_write_and_keeps_what_was_there(small_disk: Path) -> None:
    environment = Environment(small_disk / "data")
    append(environment, (1, 0, b"first"))
    kept = [(b"k%03d" % i, b"v" * 200_000) for i in range(8)]
    save(environment, kept)
    too_much = (
        (partial(checkpoint.write, environment), Checkpoint({}, {b"k": bytes(4 << 20)})),
        (environment.log.append, Record(2, [(1, bytes(17 << 20))])),
    )
    for writes, batch in too_much:
        writer = Writer(environment.folder, writes, "writes")  # type: ignore[arg-type]
        ended: SimpleQueue[BaseException | None] = SimpleQueue()
        writer.submit(batch, ended.put)  # type: ignore[arg-type]
        failure = ended.get(timeout=20)
        assert isinstance(failure, StorageFull)
        assert "full" in str(failure)
        writer.close()
    environment.close()

    environment = Environment(small_disk / "data")
    assert read_tables(environment) == dict(kept)
    assert read_log(environment) == [(b"first", 1, 0)]
    environment.close()


#: Writes records and checkpoints in a loop, and prints the number of each record when it is durable.
_WRITING = """
import sys
from pathlib import Path
from raftq.storage.environment import Environment
from raftq.storage.database import u64
from tests.storage.data_folders import append, save
environment = Environment(Path(sys.argv[1]))
number = environment.log.last
while True:
    number += 1
    append(environment, (number, number // 10, b"c" * (number % 5000)))
    print(number, flush=True)
    if number % 3 == 0:
        save(environment, [(b"k%02d" % i, u64(number) + b"v" * (number * i % 700)) for i in range(20)], applied=number)
"""


def kill_while_writing(folder: Path, lines: int) -> int:
    """Kill a writing process at a random moment after `lines` records. Return the last number that it printed."""
    path = os.pathsep.join([str(Path(__file__).parents[2]), *sys.path])
    child = subprocess.Popen(
        [sys.executable, "-c", _WRITING, str(folder)], stdout=subprocess.PIPE, env=os.environ | {"PYTHONPATH": path}
    )
    assert child.stdout is not None
    for _ in range(lines):
        child.stdout.readline()
    child.kill()
    rest = child.stdout.read().split()
    child.wait()
    child.stdout.close()
    return int(rest[-1]) if rest else 0


@pytest.mark.slow
def test_acknowledged_data_survives_kills(tmp_path: Path) -> None:
    moments = random.Random(7)
    for _ in range(8):
        acknowledged = kill_while_writing(tmp_path / "data", moments.randrange(5, 60))
        environment = Environment(tmp_path / "data")
        log = read_log(environment)
        assert [index for _, index, _ in log] == list(range(1, len(log) + 1))
        assert acknowledged <= len(log) <= acknowledged + 1 or acknowledged == 0
        assert {value[:8] for value in read_tables(environment).values()} <= {u64(environment.applied())}
        environment.close()
