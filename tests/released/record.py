"""`make golden`: record what later versions must stay compatible with, and begin the next version.

The working tree must be exactly the release, because its code writes the data. Nothing changes in the tree until all
recordings have succeeded.
"""

import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator
from pathlib import Path

from packaging.version import Version

from raftq.queues.versions import RELEASES, VERSION_MAX
from tests.released import client_models, machine_rules, openapi_names, surface
from tests.released.oracle import comparison
from tests.storage.formats import real_archive, real_cluster, real_node
from tests.support import recordings
from tools.releases import CHANGELOG, VERSION_FILE, checked_out_release, git

FORMATS = Path("tests/storage/formats")
FRAMES = Path("tests/replication/frames")
LISTS = Path("tests/released")


def _texts(*pathspecs: str) -> Iterator[str]:
    for name in git("ls-files", "--", *pathspecs).splitlines():
        yield Path(name).read_text(encoding="utf-8")


def manual_links() -> Iterator[str]:
    """Yield the pages and sections of the manual that the product and its deployment files name."""
    pages = {page.name for page in Path("docs").glob("**/[a-z]*.md")}
    for text in _texts(
        "*.py", "*.js", "deploy", "cluster.yml", "Dockerfile", ":!tests", ":!tools", ":!docs", ":!bench"
    ):
        for page, anchor in re.findall(r"([\w-]+\.md)(#[\w-]+)?", text):
            if page in pages:
                yield page + anchor


def documented_imports() -> Iterator[str]:
    """Yield the names that the manual and the examples import, or that the API reference lists."""
    for text in _texts("README.md", "docs/*.md", "examples/*.md", "examples/*.py"):
        yield from re.findall(r"(?m)^- \[`(raftq\.[\w.]+)`\]", text)
        for module, names in re.findall(r"(?m)^ *from (raftq[\w.]*) import (\([\w\s,]+|[\w ,]+)", text):
            yield from (f"{module}.{name}" for name in re.findall(r"(\w+)(?: as \w+)?", names))


def _collect_lists() -> dict[str, list[str]]:
    return {
        "client_models.txt": list(client_models.lines()),
        "documented_imports.txt": list(documented_imports()),
        "machine_rules.txt": machine_rules.lines(),
        "manual_links.txt": list(manual_links()),
        "openapi_names.txt": list(openapi_names.lines()),
        "surface.txt": surface.surface(),
    }


def _write_list(file: Path, lines: Iterable[str]) -> None:
    file.write_text("\n".join(sorted(set(lines))) + "\n", encoding="utf-8")


def _record_nodes(version: str) -> None:
    raftq = str(Path(sys.executable).with_name("raftq"))
    with tempfile.TemporaryDirectory(prefix="raftq-golden-") as folder:
        data = f"{folder}/data"
        frames = f"{folder}/frames"
        real_node.main(raftq, data)
        real_archive.main(raftq, f"{data}/archive")
        real_cluster.main(sys.executable, data, frames)

        recordings.pack(Path(data), FORMATS, version)
        recordings.pack(Path(frames), FRAMES, version)


def _edit(file: Path, pattern: str, replacement: str) -> None:
    text, count = re.subn(pattern, replacement, file.read_text(encoding="utf-8"), flags=re.MULTILINE)
    assert count == 1, f"{file} has {count} matches of {pattern}"
    file.write_text(text, encoding="utf-8")


def _delete_frames(version: str) -> None:
    suffix = version.replace(".", "_")
    for name in (f"{version}{recordings.SUFFIX}", f"wire_{suffix}.py", f"peer_messages_{suffix}.py"):
        (FRAMES / name).unlink()


def _copy_frame_decoder(version: str) -> None:
    suffix = version.replace(".", "_")
    wire = FRAMES / f"wire_{suffix}.py"
    shutil.copy("replication/network/wire.py", wire)
    shutil.copy("replication/peer_messages.py", FRAMES / f"peer_messages_{suffix}.py")
    _edit(wire, r"^from raftq\.replication\.peer_messages", f"from tests.replication.frames.peer_messages_{suffix}")


def _register_release(version: str) -> None:
    commit = git("rev-parse", "--short=8", "HEAD")
    table = r"^(RELEASES\b[^}]*)"
    _edit(Path("src/raftq/queues/versions.py"), table, rf'\1    "{version}": {VERSION_MAX},\n')
    _edit(Path("src/raftq/queues/versions.py"), r"^VERSION_MIN: Final = \d+$", f"VERSION_MIN: Final = {VERSION_MAX}")
    _edit(LISTS / "upgrade_helpers.py", table, rf'\1    "{version}": "{commit}",\n')
    _edit(CHANGELOG, r"^(Released on [\d-]+)\.$", rf"\1, as commit {commit}.")


def _begin_version(released: str, next_version: str) -> None:
    _edit(CHANGELOG, rf"^(?=## {re.escape(released)}$)", f"## {next_version}\n\nNot released yet.\n\n")
    _edit(VERSION_FILE, r"^__version__ = .*", f'__version__ = "{next_version}"')


def main(next_version: str) -> None:
    version = checked_out_release()
    if not re.fullmatch(r"\d+\.\d+\.\d+", next_version) or Version(next_version) <= Version(version):
        sys.exit(f"name the next version, which must be higher than {version}: make golden NEXT=X.Y.Z")

    print(f"recording {version} on real nodes", flush=True)
    lists = _collect_lists()
    _record_nodes(version)

    for name, lines in lists.items():
        _write_list(LISTS / name, lines)
    comparison.empty_list()
    _delete_frames(max(RELEASES, key=Version))
    _copy_frame_decoder(version)
    _register_release(version)
    _begin_version(version, next_version)
    print(f"recorded {version}, and began {next_version}: run the tests, and commit all changes")


if __name__ == "__main__":
    main(sys.argv[1])
