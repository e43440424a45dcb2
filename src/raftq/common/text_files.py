"""Reads users' text files with any line endings and byte-order marks, and expands paths that begin with `~`."""

from __future__ import annotations

import codecs
from pathlib import Path
from typing import Final

_UTF16: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
#: Byte-order marks, which Windows programs write at the start of a text file.
BYTE_ORDER_MARKS: Final = (codecs.BOM_UTF8, *_UTF16)


def expand_path(text: str) -> Path:
    """Return the path, with `~` replaced by the home folder, unless a file has exactly the given name."""
    written = Path(text)
    try:
        return written if written.exists() else written.expanduser()
    except (OSError, RuntimeError):  # the folder is not readable, or there is no such user for ~user
        return written


def read(file: Path) -> str:
    """Return the text of `file`. Raises OSError, and ValueError if it is not text."""
    return decode(file.read_bytes())


def decode(data: bytes) -> str:
    """Decode UTF-8, or UTF-16 with a byte-order mark.

    The mark is removed, and line endings are not changed. Raises ValueError, which names the invalid line.
    """
    try:
        text = data.decode("utf-16" if data.startswith(_UTF16) else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from error
    if "\0" in text:
        raise ValueError("the file is not UTF-8 text: save the file as UTF-8")
    return text
