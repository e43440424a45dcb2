"""Warnings at the start of a node."""

import resource
import time
from pathlib import Path

import pytest

from raftq.node import identity, startup_checks
from raftq.node.settings.config_sources import load
from raftq.replication.raft.metadata_keys import CLOCKS
from raftq.storage import log_format
from raftq.storage.environment import Environment
from raftq.storage.log_format import Record
from tests.storage.data_folders import save

NEEDED = {"node_id": "n1", "cluster_id": "c1", "data": "/data"}


def warnings(folder: Path, flags: dict[str, str], files_max: int) -> list[str]:
    environment = Environment(folder)
    try:
        return startup_checks.warnings(load(NEEDED | flags, {}), environment, files_max)
    finally:
        environment.close()


def test_there_are_no_warnings_on_a_healthy_machine(tmp_path: Path) -> None:
    assert warnings(tmp_path, {"disk_reserve_bytes": "0"}, startup_checks.FILES_WANTED) == []


def test_warns_of_few_open_files_and_little_disk_space(tmp_path: Path) -> None:
    files, disk = warnings(tmp_path, {"disk_reserve_bytes": "1000TiB"}, 256)
    assert "ulimit" in files
    assert "MiB of disk are free" in disk


def test_warns_of_loopback_addresses_in_a_cluster_of_several_machines() -> None:
    def told(**given: str) -> list[str]:
        return startup_checks.reachability_warnings(load(NEEDED | given, {}))

    elsewhere = "n1=10.0.0.1:8701,n2=10.0.0.2:8701"
    peers, clients = told(members=elsewhere)
    assert "set it to 0.0.0.0:8701" in peers
    assert "set api_url" in clients
    assert told(members=elsewhere, peer_listen="10.0.0.1:8701", api_url="http://n1:7701,http://127.0.0.1:7701") == []
    assert told(members="n1=127.0.0.1:8701,n2=localhost:8702,n3=[::1]:8703") == []
    assert told() == []


def test_warns_of_a_clock_behind_the_data(tmp_path: Path) -> None:
    environment = Environment(tmp_path)
    ahead_ms = int(time.time() * 1000) + 2 * 86_400_000 + 3_600_000
    save(environment, clocks=CLOCKS.pack(0, ahead_ms))
    environment.close()
    [line] = warnings(tmp_path, {"disk_reserve_bytes": "0"}, startup_checks.FILES_WANTED)
    assert "the clock of this machine is 2 days, " in line


@pytest.mark.sweep
@pytest.mark.parametrize(("machine", "warns"), [("restarted", True), ("", True), (identity.machine_boot_id(), False)])
def test_warns_of_an_incomplete_record_unless_only_the_process_ended(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, machine: str, warns: bool
) -> None:
    environment = Environment(tmp_path)
    with monkeypatch.context() as patched:
        patched.setattr(identity, "machine_boot_id", lambda: machine)
        identity.record_start(environment, "c1", "n1")
    assert startup_checks.incomplete_record_warning(environment) is None
    environment.log.write(Record(1, [(1, b"x" * 9000)]))
    environment.close()
    [path] = log_format.segments(tmp_path / "log.1")
    data = path.read_bytes()
    end = data.index(b"x" * 9000) + 5000
    path.write_bytes(data[:end] + bytes(len(data) - end))
    environment = Environment(tmp_path)
    found = startup_checks.incomplete_record_warning(environment)
    environment.close()
    assert (found is not None) == (warns or not identity.machine_boot_id())
    assert found is None or f"{path} ended with an incomplete record at byte " in found


def test_warns_of_a_remote_file_system(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(startup_checks, "_file_system", lambda _folder: "nfs4")
    [line] = warnings(tmp_path, {"disk_reserve_bytes": "0"}, startup_checks.FILES_WANTED)
    assert "nfs4" in line


def test_the_file_system_of_a_folder_is_that_of_the_nearest_mount() -> None:
    if not Path("/proc/self/mounts").exists():
        pytest.skip("there is no /proc here")
    assert startup_checks._file_system(Path("/proc/self")) == "proc"


def test_a_mounted_disk_may_have_any_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "mounts").write_bytes(b"disk / ext4 rw 0 0\nstick /media/caf\xe9 vfat rw 0 0\n")
    monkeypatch.setattr(startup_checks, "_MOUNTS", tmp_path / "mounts")
    assert startup_checks._file_system(tmp_path) == "ext4"


def test_the_limit_of_open_files_is_raised_to_what_is_allowed() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(1024, soft), hard))
    try:
        got = startup_checks.raise_file_limit()
        assert got == resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        assert got == (
            min(hard, startup_checks.FILES_WANTED) if hard != resource.RLIM_INFINITY else startup_checks.FILES_WANTED
        )
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_file_limit_that_the_system_refuses_is_halved(monkeypatch: pytest.MonkeyPatch) -> None:
    def setrlimit(_kind: int, limits: tuple[int, int]) -> None:
        if limits[0] > 10_240:
            raise ValueError("current limit exceeds maximum limit")

    monkeypatch.setattr("resource.getrlimit", lambda _kind: (256, startup_checks.resource.RLIM_INFINITY))
    monkeypatch.setattr("resource.setrlimit", setrlimit)
    assert 5_120 < startup_checks.raise_file_limit() <= 10_240
