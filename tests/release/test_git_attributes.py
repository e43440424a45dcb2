""".gitattributes gives a clone on Windows the same bytes as any other, and lets git convert no recorded data."""

import subprocess

import pytest

from tests.release.lock import ROOT

pytestmark = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="needs a clone")

RECORDED = ("tests/fuzz/corpus", "tests/replication/frames", "tests/storage/formats")


def git_for_windows(*arguments: str, stdin: bytes = b"") -> str:
    command = ["git", "-c", "core.autocrlf=true", *arguments]
    return subprocess.run(command, cwd=ROOT, input=stdin, stdout=subprocess.PIPE, check=True).stdout.decode()


def files(*patterns: str) -> list[str]:
    return git_for_windows("ls-files", "-z", "--", *patterns).split("\0")[:-1]


def values(attribute: str, paths: list[str]) -> set[str]:
    fields = git_for_windows("check-attr", "-z", "--stdin", attribute, stdin="\0".join(paths).encode()).split("\0")
    return set(fields[2::3])


def test_a_script_of_the_image_is_checked_out_without_carriage_returns() -> None:
    assert git_for_windows("cat-file", "--filters", ":deploy/entrypoint.sh").startswith("#!/bin/bash\n")


def test_the_line_endings_of_every_file_are_pinned() -> None:
    assert values("eol", files()) == {"lf"}


def test_no_recorded_file_is_converted() -> None:
    recorded = [path for path in files(*RECORDED) if not path.endswith(".py")]
    assert values("text", recorded) == {"unset"}


@pytest.mark.parametrize(("path", "is_kept"), [("tests/fuzz/corpus/request/new", True), ("deploy/new.sh", False)])
def test_carriage_returns_are_committed_only_in_recorded_data(path: str, is_kept: bool) -> None:
    text = b"GET / HTTP/1.1\r\n\r\n"
    committed = git_for_windows("-c", "core.safecrlf=false", "hash-object", "--stdin", f"--path={path}", stdin=text)
    unchanged = git_for_windows("hash-object", "--stdin", "--no-filters", stdin=text)
    assert (committed == unchanged) == is_kept


def test_each_pattern_still_matches_a_file() -> None:
    """A moved file would silently lose its attributes."""
    lines = (ROOT / ".gitattributes").read_text(encoding="utf-8").splitlines()
    patterns = [line.split()[0].removeprefix("/") for line in lines if line.startswith("/")]
    assert patterns
    assert [pattern for pattern in patterns if not files(f":(glob){pattern}")] == []
