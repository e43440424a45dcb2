"""The packages of `make release`, and the other ways to install raftq."""

import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from raftq import __version__
from raftq.common.free_ports import free_port_range
from raftq.node.exit_codes import Exit
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from tests.cluster.up import READY, Up
from tests.release.build import Environment, build, installed, missing, shipped, sources, use
from tests.release.lock import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.timeout(3600)]

#: The subpackages of `raftq` in the wheel.
PACKAGES = {
    "api",
    "celery",
    "chaos",
    "cli",
    "client",
    "common",
    "django",
    "node",
    "outbox",
    "queues",
    "replication",
    "storage",
    "testing",
    "worker",
}


def metadata(wheel: Path) -> str:
    with zipfile.ZipFile(wheel) as files:
        [name] = [name for name in files.namelist() if name.endswith("dist-info/METADATA")]
        return files.read(name).decode()


def test_the_wheel_is_complete_and_works_in_an_empty_environment(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REPOSITORY", "https://example.com/raftq.git")
    wheel = build(tmp_path)
    about = metadata(wheel)
    assert f"https://example.com/raftq/blob/v{__version__}/docs/integrations/sqs.md" in about
    assert f"https://example.com/raftq/raw/v{__version__}/docs/pictures/dashboard.png" in about
    assert re.findall(r"\]\((?!https?:|#).*", about) == []  # a package index has no files of the repository
    assert missing(installed(wheel)) == set()
    assert use(wheel) == "hello"

    with tarfile.open(tmp_path / f"raftq-{__version__}.tar.gz") as source_package:
        names = {name.partition("/")[2] for name in source_package.getnames()}
    assert "CHANGELOG.md" in names
    assert "tests" not in names


def test_the_wheel_contains_neither_benchmarks_nor_generators(tmp_path: Path) -> None:
    with zipfile.ZipFile(build(tmp_path)) as wheel:
        names = {name for name in wheel.namelist() if ".dist-info/" not in name}
    assert {name.partition("/")[0] for name in names} == {"raftq"}
    assert {name.split("/")[1] for name in names if name.count("/") > 1} == PACKAGES
    assert {Path(name).name for name in names} & {file.name for file in ROOT.glob("tools/[a-z]*.py")} == set()


def test_a_zip_archive_and_a_shallow_clone_install_exactly_the_shipped_files(tmp_path: Path) -> None:
    archive, clone = sources(tmp_path)
    assert installed(archive) == shipped()
    assert installed(clone) == shipped()


def test_raftq_up_starts_after_an_install_from_a_shallow_clone(tmp_path: Path) -> None:
    environment = Environment(tmp_path / "environment")
    environment.install(f"{sources(tmp_path)[1]}[server]")
    command = (environment.python, environment.folder / "bin/raftq")
    running = Up(
        tmp_path / "data", f"--port={free_port_range(3, PEER_PORT_OFFSET)}", raftq=command, environ={"PYTHONPATH": ""}
    )
    running.wait_for(READY)
    assert running.interrupt() == Exit.STOPPED


def test_a_clone_on_a_system_without_links_can_be_installed_editable(tmp_path: Path) -> None:
    subprocess.run(["git", "clone", "--quiet", "--config", "core.symlinks=false", ROOT, tmp_path / "raftq"], check=True)
    assert (tmp_path / "raftq/src/raftq/api").is_file()
    assert use(tmp_path / "raftq", "--editable") == "hello"


def test_an_install_without_data_files_is_found() -> None:
    lost = missing({"__init__.py"})
    assert {"py.typed", "client/client.py", "api/dashboard/page/chart.js"} <= lost
    assert "__init__.py" not in lost
