"""`make tags`, and the refusals of `make publish` and `make golden`, in a small repository."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.release.lock import ROOT
from tests.released import record
from tools.releases import CHANGELOG, VERSION_FILE, check, create_tags, git


def commit(version: str, changelog: str) -> str:
    VERSION_FILE.write_text(f'__version__ = "{version}"\n')
    CHANGELOG.write_text(changelog)
    git("add", ".")
    git("commit", "--allow-empty", "--message", version)
    return git("rev-parse", "--short=8", "HEAD")


@pytest.fixture(autouse=True)
def first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    """Enter a repository whose two commits are the releases 1.0.0 and 1.1.0. Return the first commit."""
    for name in [name for name in os.environ if name.startswith(("GIT_", "MAKE"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("GIT_CONFIG_GLOBAL", os.devnull)
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")
    monkeypatch.chdir(tmp_path)

    git("init")
    git("config", "user.name", "Ann")
    git("config", "user.email", "ann@example.com")
    VERSION_FILE.parent.mkdir(parents=True)

    old = commit("1.0.0", "")
    commit("1.1.0", f"## 1.1.0\n\nReleased on 2027-02-01.\n\n## 1.0.0\n\nReleased on 2027-01-01, as commit {old}.\n")
    return old


@pytest.mark.sweep
def test_each_release_is_tagged_once_and_the_newest_may_be_published(first: str) -> None:
    create_tags()
    create_tags()
    assert git("describe", first, "HEAD").split() == ["v1.0.0", "v1.1.0"]
    check("v1.1.0")


@pytest.mark.sweep
def test_an_undated_version_is_neither_tagged_nor_published_nor_recorded() -> None:
    commit("1.1.0", CHANGELOG.read_text().replace("Released on 2027-02-01", "Not released yet"))
    create_tags()
    assert git("tag") == "v1.0.0"

    git("tag", "v1.1.0")
    for command in check, lambda: record.main("1.2.0"):
        with pytest.raises(SystemExit, match="is not released"):
            command()


@pytest.mark.sweep
@pytest.mark.parametrize("file", [VERSION_FILE, Path("src/raftq/untracked.py")], ids=str)
def test_a_dirty_tree_is_refused(file: Path) -> None:
    create_tags()
    file.write_text("")
    for command in check, create_tags, lambda: record.main("1.2.0"):
        with pytest.raises(SystemExit, match=f"has changes.*\n.*{file}"):
            command()


@pytest.mark.sweep
def test_a_commit_after_the_tag_is_refused_and_no_tag_changes() -> None:
    git("tag", "v1.1.0")
    commit("1.1.0", CHANGELOG.read_text())
    before = git("show-ref")
    for command in check, create_tags, lambda: record.main("1.2.0"):
        with pytest.raises(SystemExit, match="names the commit"):
            command()
    assert git("show-ref") == before


@pytest.mark.sweep
def test_a_tag_of_another_version_is_refused() -> None:
    create_tags()
    with pytest.raises(SystemExit, match="v2 is wrong"):
        check("v2")


@pytest.mark.sweep
def test_a_wrong_commit_in_the_changelog_gets_no_tag(first: str) -> None:
    for name, error in (first, "has the version"), ("0123abcd", "lacks the commit"):
        commit("1.1.0", f"## 0.9.0\n\nReleased on 2027-01-01, as commit {name}.\n")
        with pytest.raises(SystemExit, match=error):
            create_tags()
    assert git("tag") == ""


@pytest.mark.sweep
def test_make_publish_stops_without_a_tag() -> None:
    command = ["make", "-f", ROOT / "Makefile", "publish", "URL=https://example.com/raftq", f"PYTHON={sys.executable}"]
    done = subprocess.run(command, env=os.environ | {"PYTHONPATH": str(ROOT)}, capture_output=True, text=True)
    assert done.returncode != 0
    assert "the tag v1.1.0 does not exist" in done.stderr


@pytest.mark.sweep
@pytest.mark.parametrize("next_version", ["", "v1.2.0", "1.1.0", "0.14.0"])
def test_the_next_version_must_be_higher(next_version: str) -> None:
    with pytest.raises(SystemExit, match="NEXT="):
        record.main(next_version)
    assert git("status", "--porcelain") == ""


def test_a_mistyped_date_is_not_taken_for_an_unreleased_version() -> None:
    commit("1.1.0", CHANGELOG.read_text().replace("2027-02-01.", "2027-02-01"))
    with pytest.raises(SystemExit, match="must begin with"):
        create_tags()
