"""The file `client.env` of a set-up folder: a shell script, to which the operator may add lines."""

import re
import shlex
from collections.abc import Sequence
from pathlib import Path

from raftq.common import text_files, units
from raftq.node.credentials import secret_file

NAME = "client.env"


def text(urls: Sequence[str], ca: Path, token: str) -> str:
    return (
        f"export RAFTQ_URL={shlex.quote(','.join(urls))}\n"
        f"export RAFTQ_CA={shlex.quote(str(ca))}\n"
        "# The first token has all rights. Give each program a token of its own: raftq tokens create\n"
        f"export RAFTQ_TOKEN={token}\n"
    )


def token(file: Path) -> str:
    return value(file, "RAFTQ_TOKEN")


def urls(file: Path) -> list[str]:
    return [url for url in value(file, "RAFTQ_URL").split(",") if url]


def value(file: Path, variable: str) -> str:
    """Return the last value that the file assigns to a variable, or ""."""
    found = _assignment(variable).findall(text_files.read(file)) if file.exists() else []
    return units.strip_quotes(found[-1][1]) if found else ""


def set_value(file: Path, variable: str, new: str) -> None:
    """Change the assignments of a variable, if the file has any."""
    if file.exists():
        changed = _assignment(variable).sub(lambda line: line[1] + shlex.quote(new), text_files.read(file))
        secret_file.replace(file, changed.encode())


def replace_urls(file: Path, old: Sequence[str], new: Sequence[str]) -> None:
    """Replace the former URLs of a node by its new URLs of the same position."""
    changes = {url: new[min(index, len(new) - 1)] for index, url in enumerate(old) if url not in new}
    if changes:
        set_value(file, "RAFTQ_URL", ",".join(dict.fromkeys(changes.get(url, url) for url in urls(file))))


def _assignment(variable: str) -> re.Pattern[str]:
    return re.compile(rf"""^((?:export )?{variable}=)((?:'[^'\n]*'|"[^"\n]*"|[^\s'"])*)""", re.MULTILINE)
