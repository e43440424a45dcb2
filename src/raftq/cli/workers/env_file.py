"""Reads RAFTQ_URL from the file `.env`, to warn of a worker that uses another cluster. It loads nothing."""

import re
from pathlib import Path

from raftq.common import text_files

_URL_LINE = re.compile(r"^[ \t]*(?:export[ \t]+)?RAFTQ_URL[ \t]*=(.*?)(?:[ \t]#.*)?$", re.MULTILINE | re.IGNORECASE)


def url_in_env_file() -> str | None:
    """Return None also if the value depends on other variables."""
    path = Path(".env")
    try:
        data = path.read_bytes() if path.is_file() else b""  # a pipe would block
    except OSError:
        return None

    text = text_files.decode(data, errors="replace").replace("\r", "\n")
    values: list[str] = _URL_LINE.findall(text)
    return values[-1].strip() if values and "$" not in values[-1] else None
