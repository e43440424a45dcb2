"""The install examples name no release, and find the newest one. On a server, each install gets its own environment."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import ClassVar

import pytest

from tests.docs.blocks import PAGES, ROOT, of
from tests.released.upgrade_helpers import RELEASES

INSTALL = ROOT / "docs/getting-started/install.md"
#: Prints the release in the folder that pip is told to install.
STAND_INS = """
pip() { cat "${2%'[server]'}/version"; }
"""
_INSTALLS = re.compile(r"\b(pipx?|uv tool) install\b|\bgit\b.* (clone|checkout)\b|\bdocker build\b")
#: A version of raftq, which is not a part of an IP address, or the id of a commit.
_RELEASE = re.compile(r"(?<![\d.])v?0\.\d+\.\d+(?!\.?\d)|\b(?=[a-f]*\d)[0-9a-f]{7,40}\b")


def script(page: Path, text: str) -> str:
    [found] = (block.text for block in of(page) if text in block.text)
    return found


FIND = script(INSTALL, "commit=")
INSTALL_CLONE = script(INSTALL, "git clone")
INSTALL_ON_SERVER = script(ROOT / "docs/operating/machines.md", "uv venv")
ROLL_BACK = script(ROOT / "docs/operating/operations.md", "systemctl stop")


class Repository:
    def __init__(self, home: Path) -> None:
        self._home = home
        self._folder = home / "clone"
        self._environment = {"HOME": str(home), "PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}
        self._folder.mkdir()
        self.git("init")

    def git(self, *arguments: str) -> str:
        command = ["git", "-c", "user.name=Ann", "-c", "user.email=ann@example.com", *arguments]
        done = subprocess.run(command, cwd=self._folder, env=self._environment, capture_output=True, check=True)
        return done.stdout.decode().strip()

    def commit(self, version: str, changelog: str) -> str:
        (self._folder / "version").write_text(version)
        (self._folder / "CHANGELOG.md").write_text(changelog)
        self.git("add", ".")
        self.git("commit", "--message", version)
        return self.git("rev-parse", "--short=8", "HEAD")

    def installed_by(self, shell: str, commands: str) -> str:
        commands = STAND_INS + commands.replace("/path/to/raftq", "clone")
        done = subprocess.run([shell, "-c", commands], cwd=self._home, env=self._environment, stdout=subprocess.PIPE)
        return done.stdout.decode()


@pytest.fixture(params=["bash", "zsh"])
def shell(request: pytest.FixtureRequest) -> str:
    return shutil.which(request.param) or pytest.skip(f"{request.param} is not installed")


@pytest.mark.sweep
@pytest.mark.parametrize("has_tag", [False, True])
@pytest.mark.parametrize("has_later_work", [False, True])
def test_the_newest_release_is_installed(tmp_path: Path, shell: str, has_tag: bool, has_later_work: bool) -> None:
    repository = Repository(tmp_path)
    old = repository.commit("old", "Released on 2027-01-01.\n")
    earlier = f"Released on 2027-01-01, as commit {old}.\n"
    newest = repository.commit("newest", f"Released on 2027-02-01.\n{earlier}")
    if has_tag:
        repository.git("tag", "v2")
    if has_later_work:
        repository.commit("unreleased", f"Not released yet.\nReleased on 2027-02-01, as commit {newest}.\n{earlier}")
    assert repository.installed_by(shell, FIND + INSTALL_CLONE) == "newest"


@pytest.mark.sweep
def test_only_the_chosen_commit_is_installed(tmp_path: Path, shell: str) -> None:
    repository = Repository(tmp_path)
    old = repository.commit("old", "")
    repository.commit("unreleased", "")
    assert repository.installed_by(shell, f"commit={old}\n{INSTALL_CLONE}") == "old"
    assert repository.installed_by(shell, f"commit=0000000\n{INSTALL_CLONE}") == ""
    assert repository.installed_by(shell, INSTALL_CLONE) == ""


class Server:
    """A folder that stands for a machine. Its pip installs a raftq that prints $RELEASE, and fails without one."""

    PROGRAMS: ClassVar = {
        "sudo": 'exec "$@"',
        "systemctl": 'echo "$@"',
        "date": 'echo "at-$RELEASE"',
        "uv": 'for venv; do :; done; mkdir -p "$UV_PYTHON_INSTALL_DIR" "$venv/bin"; cp "${0%/*}/pip" "$venv/bin"',
        "pip": 'test "$RELEASE"; echo "echo $RELEASE" > "${0%/*}/raftq"; chmod +x "${0%/*}/raftq"',
    }

    def __init__(self, root: Path, shell: str) -> None:
        self._root, self._shell = root, shell
        self.opt, self._programs = root / "opt", root / "usr/local/bin"
        self.opt.mkdir()
        self._programs.mkdir(parents=True)
        for name, text in self.PROGRAMS.items():
            (self._programs / name).write_text(f"#!/bin/sh -e\n{text}\n")
            (self._programs / name).chmod(0o755)

    def run(self, commands: str, **variables: str) -> str:
        commands = re.sub(r"/opt/|/usr/local/", lambda folder: f"{self._root}{folder[0]}", commands)
        environment = {"PATH": f"{self._programs}:/usr/bin:/bin", **variables}
        command = [self._shell, "-c", commands]
        return subprocess.run(command, env=environment, umask=0o077, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture
def server(tmp_path: Path, shell: str) -> Server:
    if sys.platform != "linux":
        pytest.skip("the commands are for Linux")
    return Server(tmp_path, shell)


def test_an_upgrade_of_a_server_keeps_the_old_release_for_a_rollback(server: Server) -> None:
    server.run(INSTALL_ON_SERVER, RELEASE="old")
    old = (server.opt / "raftq").resolve()
    server.run(INSTALL_ON_SERVER, RELEASE="new")
    assert server.run("raftq") == "new\n"

    assert server.run(f"{ROLL_BACK}raftq", old=f"{old}-mistyped") == "new\n"
    assert server.run(f"{ROLL_BACK}raftq", old=str(old)) == "stop raftq\nold\n"


def test_a_failed_install_on_a_server_leaves_the_installed_release(server: Server) -> None:
    server.run(INSTALL_ON_SERVER, RELEASE="old")
    server.run(INSTALL_ON_SERVER, RELEASE="")
    assert server.run("raftq") == "old\n"


def test_an_install_on_a_server_writes_nothing_into_an_environment_in_place_of_the_link(server: Server) -> None:
    (server.opt / "raftq").mkdir()
    server.run(INSTALL_ON_SERVER, RELEASE="new")
    assert list((server.opt / "raftq").iterdir()) == []


def test_every_user_of_a_server_can_read_raftq_and_its_python(server: Server) -> None:
    server.run(INSTALL_ON_SERVER, RELEASE="new")
    modes = {(server.opt / name).stat().st_mode & 0o777 for name in ("raftq", "raftq/bin/raftq", "raftq-python")}
    assert modes == {0o755}


def test_the_changelog_names_the_commits_as_the_examples_expect() -> None:
    """Only the release that this very commit may be can lack its commit."""
    sections = re.findall(r"(?m)^## (\S+)\n\n(.*)", (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    (_, newest), *earlier = sections
    assert re.fullmatch(r"Not released yet\.|Released on [\d-]+(, as commit [0-9a-f]+)?\.", newest)
    for version, line in earlier:
        assert re.fullmatch(rf"Released on [\d-]+, as commit {RELEASES[version]}\.", line)


def test_no_install_example_names_a_version_or_a_commit() -> None:
    """Such an example would install an old release as soon as there is a new one."""
    texts = [block.text for page in PAGES for block in of(page) if _INSTALLS.search(block.text)]
    assert len(texts) > 8
    texts.append(INSTALL.read_text(encoding="utf-8"))
    assert [found[0] for text in texts for found in _RELEASE.finditer(text)] == []
