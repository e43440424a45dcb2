"""Keeps the changelog, the version and the Git tags in agreement. It works on the repository in the current folder.

- `python -m tools.releases tag` creates the missing tag of each dated release. It never moves or pushes a tag.
- `python -m tools.releases check [TAG]` fails unless the working tree is exactly a tagged release.
"""

import re
import subprocess
import sys
from pathlib import Path

CHANGELOG = Path("CHANGELOG.md")
VERSION_FILE = Path("src/raftq/__init__.py")

_DATED = re.compile(r"^## (\S+)\n\nReleased on \d{4}-\d\d-\d\d(?:, as commit ([0-9a-f]+))?\.$", re.MULTILINE)


def git(*arguments: str) -> str:
    command = ["git", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)  # noqa: S603 - no shell
    if done.returncode:
        sys.exit(f"git {arguments[0]} failed: {done.stderr.strip()}")
    return done.stdout.rstrip()


def _find_commit(name: str) -> str:
    """Return the id of the commit that `name` refers to, or "" if there is none."""
    return git("rev-list", "--max-count=1", "--ignore-missing", name, "--")


def _tagged_commit(version: str) -> str:
    return _find_commit(f"refs/tags/v{version}")


def _dated_releases() -> dict[str, str]:
    """Return each released version with its commit, which is "" until the release's golden data is recorded."""
    text = CHANGELOG.read_text(encoding="utf-8")
    dated = dict(_DATED.findall(text))

    for version in re.findall(r"(?m)^## (\S+)$", text):
        if version not in dated and f"## {version}\n\nNot released yet." not in text:
            sys.exit(f'{version} must begin with "Released on YYYY-MM-DD." or "Not released yet." in {CHANGELOG}')
    return dated


def _version_at(commit: str) -> str:
    [version] = re.findall(r'(?m)^__version__ = "(.+)"', git("show", f"{commit}:{VERSION_FILE}"))
    return str(version)


def _require_clean_tree() -> None:
    if changes := git("status", "--porcelain", "--untracked-files=normal"):
        sys.exit(f"the working tree has changes: commit or remove them first\n{changes}")


def _refuse_misplaced_tag(version: str, commit: str) -> None:
    tagged = _tagged_commit(version)
    if tagged and tagged != commit:
        sys.exit(
            f"the tag v{version} names the commit {tagged[:8]}, and not {commit[:8]}: "
            "check the tag out, or delete it if it is wrong and was never pushed"
        )


def checked_out_release() -> str:
    """Return the version of the release that the working tree contains, with or without a tag. Exit if it has none."""
    _require_clean_tree()

    version = _version_at("HEAD")
    if version not in _dated_releases():
        sys.exit(f'{version} is not released: its section in {CHANGELOG} must begin with "Released on YYYY-MM-DD."')

    _refuse_misplaced_tag(version, _find_commit("HEAD"))
    return version


def check(pushed_tag: str | None = None) -> None:
    version = checked_out_release()
    if pushed_tag not in (None, f"v{version}"):
        sys.exit(f"the tag {pushed_tag} is wrong: this commit has the version {version}, so its tag is v{version}")
    if not _tagged_commit(version):
        sys.exit(f"the tag v{version} does not exist: run `make tags`")


def create_tags() -> None:
    """Check all releases first, so that a refusal creates no tag."""
    _require_clean_tree()

    commits = {}
    for version, name in reversed(_dated_releases().items()):
        commit = _find_commit(name or "HEAD")
        if not commit:
            sys.exit(f"this clone lacks the commit {name} of {version}: run `git fetch --unshallow`")

        actual = _version_at(commit)
        if actual != version:
            sys.exit(f"the commit {commit[:8]} has the version {actual}, and not {version}: correct {CHANGELOG}")

        _refuse_misplaced_tag(version, commit)
        commits[version] = commit

    for version, commit in commits.items():
        if not _tagged_commit(version):
            git("tag", "--annotate", "--message", f"raftq {version}", f"v{version}", commit)
            print(f"tagged {commit[:8]} as v{version}")
    print("every release has its tag")


def main() -> None:
    match sys.argv[1:]:
        case ["tag"]:
            create_tags()
        case ["check"]:
            check()
        case ["check", tag]:
            check(tag)
        case _:
            sys.exit(__doc__)


if __name__ == "__main__":
    main()
