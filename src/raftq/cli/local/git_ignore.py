"""Keeps the files of `raftq up`, which can include keys, out of Git.

The `.gitignore` names each file, because a project may have files of its own in the same folder.
"""

from collections.abc import Iterable
from pathlib import Path

from raftq.cli.common.output import echo
from raftq.node.local.cluster_file import LocalNode

_CLUSTER_LINES = ("# The files of raftq up", "/cluster.json", "/cluster.json.lock", "/cluster.json.new", "/secure/")


def ignore_in_git(folder: Path, nodes: Iterable[LocalNode]) -> None:
    """Append the lines that the folder's `.gitignore` lacks."""
    lines = list(_CLUSTER_LINES)
    for node in nodes:
        log = Path(node.log).name
        lines += [f"/{Path(node.data).name}/", f"/{log}", f"/{log}.1"]

    path = folder / ".gitignore"
    try:
        _append_missing(path, lines)
    except OSError as error:
        echo(f"cannot write {path} ({error.strerror}): keep the cluster's files out of Git yourself")


def _append_missing(path: Path, lines: list[str]) -> None:
    try:
        text = path.read_text(encoding="utf-8", errors="replace")
    except FileNotFoundError:
        text = ""
        lines = [*lines, "/.gitignore"]

    missing = [line for line in lines if line not in text.splitlines()]
    if missing:
        separator = "\n" if text and not text.endswith("\n") else ""
        with path.open("a", encoding="utf-8") as file:
            file.write(separator + "\n".join(missing) + "\n")
