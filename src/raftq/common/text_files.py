"""Reads users' text files with any line endings and byte-order marks, and expands paths that begin with `~`."""

from pathlib import Path

import webencodings


def expand_path(text: str) -> Path:
    """Return the path, with `~` replaced by the home folder, unless a file has exactly the given name."""
    written = Path(text)
    try:
        return written if written.exists() else written.expanduser()
    except OSError, RuntimeError:  # the folder is not readable, or there is no such user for ~user
        return written


def read(file: Path) -> str:
    """Return the text of `file`. Raises OSError, and ValueError if it is not text."""
    return decode(file.read_bytes())


def decode(data: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or UTF-16 with a byte-order mark. The mark is removed, and line endings are not changed.

    errors: as for `bytes.decode`. With "strict", data that is not text raises ValueError, which names the cause.
    """
    try:
        text: str = webencodings.decode(data, "utf-8", errors=errors)[0]
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8: save the file as UTF-8") from error

    if errors == "strict" and "\0" in text:  # UTF-16 without a mark, and UTF-32, decode without an error
        raise ValueError("the file is not UTF-8 text: save the file as UTF-8")
    return text


def without_mark(data: bytes) -> bytes:
    """Return PEM data as OpenSSL needs it, which finds no certificate after a byte-order mark. Raises ValueError.

    Data without a mark is unchanged, since its comments may be in any encoding.
    """
    return decode(data, "surrogateescape").encode(errors="surrogateescape")
