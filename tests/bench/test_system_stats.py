"""Measurements read from the system."""

import os
import subprocess
from pathlib import Path

import pytest

from raftq.bench import system_stats

pytestmark = pytest.mark.sweep


def test_median_of_an_even_number_is_one_of_them() -> None:
    assert system_stats.median([4.0, 1.0, 3.0, 2.0]) == 2.0


def test_metric_sums_over_labels_and_ignores_longer_names() -> None:
    text = '# HELP c x\n# TYPE c counter\nc{replica="0"} 3.0\nc{replica="1"} 4.5\nc_created 99\n'
    assert system_stats.metric(text, "c") == 7.5


def test_missing_metric_is_named() -> None:
    with pytest.raises(KeyError, match="commits"):
        system_stats.metric("other 1\n", "commits")


def test_memory_adds_up_over_processes() -> None:
    one = system_stats.parse_smaps(
        "00-ff ---p 0 00:00 0 [rollup]\nRss:  12 kB\nPss:  7 kB\nPss_Anon:  4 kB\nPss_File:  3 kB\n"
    )
    assert one == system_stats.Memory(12 * 1024, 7 * 1024, 3 * 1024)
    assert (one + one).pss == 14 * 1024


def test_memory_of_this_process() -> None:
    here = system_stats.memory([os.getpid()])
    assert here.rss >= here.pss > 0


def test_disk_counts_allocated_blocks_not_length(tmp_path: Path) -> None:
    before = system_stats.allocated_bytes(tmp_path)
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(1 << 30)
        file.write(b"x" * 65536)
    os.sync()
    assert 65536 <= system_stats.allocated_bytes(tmp_path) - before < 1 << 20


def test_file_system_is_that_of_the_longest_mount_point() -> None:
    mounts = "/dev/a / ext4 rw 0 0\ntmpfs /dev/shm tmpfs rw 0 0\nproc /proc proc rw 0 0\n"
    assert system_stats.file_system(Path("/dev/shm/x"), mounts) == "tmpfs"
    assert system_stats.file_system(Path("/deviant"), mounts) == "ext4"


def test_idle_and_waiting_for_the_disk_are_not_busy() -> None:
    assert (
        system_stats.busy_ticks("cpu  1 2 4 1000 2000 8 16 32 64 128\ncpu0 9 9 9 9 9 9 9 9 9 9\n")
        == 1 + 2 + 4 + 8 + 16 + 32
    )


def test_a_page_that_an_earlier_benchmark_wrote_is_no_change_of_the_code(tmp_path: Path) -> None:
    (tmp_path / "bench").mkdir()
    page, code = tmp_path / "benchmarks.md", tmp_path / "node.py"
    page.touch()
    code.touch()
    for command in ("init", "add .", "-c user.name=a -c user.email=a@b -c commit.gpgsign=false commit -m first"):
        subprocess.run(["git", *command.split()], cwd=tmp_path, capture_output=True, check=True)
    commit = system_stats.current_commit(tmp_path / "bench")
    page.write_text("figures")
    assert system_stats.current_commit(tmp_path / "bench") == commit
    code.write_text("changed")
    assert system_stats.current_commit(tmp_path / "bench") == f"{commit}+"
