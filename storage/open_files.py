"""Detects an open file that was deleted or replaced. Writes to it still succeed, but no restart would find them."""

import os
from pathlib import Path


def is_lost(path: Path, descriptor: int) -> bool:
    """Return whether `path` is missing, or leads to another file than `descriptor`. Raises OSError."""
    try:
        found = path.stat()
    except FileNotFoundError, NotADirectoryError:
        return True
    return not os.path.samestat(found, os.fstat(descriptor))
