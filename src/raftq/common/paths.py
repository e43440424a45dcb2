"""Tells a missing file from one that cannot be reached. `Path.exists` returns False for both."""

from pathlib import Path


def exists(path: Path) -> bool:
    """Return False only if the file is certainly missing. Raises OSError, as for a folder that may not be entered."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True
