"""A data file that ends before LMDB's last page is complete if those pages are free, and damaged otherwise. It never
causes SIGBUS.
"""

import mmap
import os
import re
import struct
import subprocess
import sys
from pathlib import Path

import pytest

from raftq.chaos.simulation.reference.data_folder_check import verify
from raftq.storage.environment import Environment
from raftq.storage.errors import EnvironmentDamaged
from raftq.storage.lmdb_page_check import check_reachable
from tests.storage.data_folders import append, save
from tests.storage.helpers import ENTRIES, READING

PAGE_BYTES = mmap.PAGESIZE


def missing_pages(environment: Environment) -> int:
    """Return the number of pages that LMDB has allocated but not written."""
    allocated = environment._lmdb.info()["last_pgno"] + 1
    return int(allocated - (environment.folder / "data.mdb").stat().st_size // environment._page_bytes)


def write_until_short(folder: Path, value_bytes: int, count: int) -> int:
    """Replace all values in each commit, until the last pages of the file were allocated and freed by one commit."""
    environment = Environment(folder)
    append(environment, *ENTRIES)
    for number in range(50):
        tables: list[tuple[bytes, bytes | None]] = [
            (b"%02d%04d" % (number, at), bytes(value_bytes)) for at in range(count)
        ]
        old = [(b"%02d%04d" % (number - 1, at), None) for at in range(count)] if number else []
        save(environment, old + tables, applied=1)
        if (missing := missing_pages(environment)) > 0:
            break
    environment.close()
    assert missing > 0
    return missing


@pytest.mark.sweep
@pytest.mark.parametrize(("value_bytes", "count"), [(300, 800), (1_000, 500), (300, 3_000)])
def test_a_file_whose_last_pages_were_never_written_is_opened(tmp_path: Path, value_bytes: int, count: int) -> None:
    write_until_short(tmp_path, value_bytes, count)
    environment = Environment(tmp_path)
    assert missing_pages(environment) > 0
    assert verify(environment) == count + len(ENTRIES) + len(["applied", "format", "log", "seed"])
    save(environment, [(b"long", bytes(1 << 20))])
    environment.close()


@pytest.mark.sweep
def test_a_truncated_file_is_read_completely_or_refused(tmp_path: Path) -> None:
    """Runs in a process of its own, which an undetected missing page would end with SIGBUS."""
    whole = tmp_path / "whole"
    write_until_short(whole, 300, 800)
    data = (whole / "data.mdb").read_bytes()
    folders = [str(whole)]
    for size in range(len(data) - 1, 0, -5 * PAGE_BYTES // 2):
        folders.append(str(tmp_path / str(size)))
        Path(folders[-1]).mkdir()
        (Path(folders[-1]) / "data.mdb").write_bytes(data[:size])
    child = subprocess.run([sys.executable, "-c", READING, *folders], capture_output=True, text=True, check=False)
    assert child.returncode == 0, child.stderr
    right, *outcomes = child.stdout.split()
    assert right != "damaged"
    assert set(outcomes) == {"damaged"}


def test_a_truncated_file_is_refused_with_the_missing_page(tmp_path: Path) -> None:
    """The missing page may also be in the middle of a long value."""
    environment = Environment(tmp_path)
    for number in range(5):  # leaves free pages for everything but the long value
        save(environment, [(b"short", b"%d" % number)])
    save(environment, [(b"long" * 127, bytes(1 << 20))])  # a value with such a key is not divided
    environment.close()
    file = tmp_path / "data.mdb"
    os.truncate(file, 40 * PAGE_BYTES + 1)
    with pytest.raises(EnvironmentDamaged, match=re.escape(f"{file} is damaged: page 40 is in use")):
        Environment(tmp_path)


@pytest.mark.parametrize(
    ("flags", "offset", "said"),
    [
        (0, 20, "is not part of a table"),
        (2, 4095, "is not a page of LMDB"),
        (1, 20, "form a circle"),
    ],
)
def test_an_invalid_page_is_reported_as_damage(tmp_path: Path, flags: int, offset: int, said: str) -> None:
    """Each page gets one node, which refers to the page itself."""
    Environment(tmp_path).close()
    file = tmp_path / "data.mdb"
    with file.open("r+b") as data:
        for page in range(2, file.stat().st_size // PAGE_BYTES):
            data.seek(page * PAGE_BYTES)
            data.write(struct.pack("=QHHHHHHHHHH", page, 0, flags, 18, 0, offset, 0, page, 0, 0, 0))
    with pytest.raises(EnvironmentDamaged, match=said):
        check_reachable(file, PAGE_BYTES)
