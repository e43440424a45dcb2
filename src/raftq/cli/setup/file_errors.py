"""Turns errors about files into a message and an exit code."""

from collections.abc import Iterator
from contextlib import contextmanager

from raftq.node.credentials.secret_file import UnusableFile
from raftq.node.exit_codes import Exit, Fatal


@contextmanager
def file_errors(missing: str = "", denied: str = "") -> Iterator[None]:
    """Convert errors about files to Fatal. `missing` and `denied` are the advice for these two causes."""
    try:
        yield
    except UnusableFile as error:
        raise Fatal(Exit.FILE_REFUSED, str(error)) from error
    except BrokenPipeError:
        raise
    except OSError as error:
        advice = {FileNotFoundError: missing, PermissionError: denied}.get(type(error))
        parts = (error.filename, error.strerror or error, advice)
        raise Fatal(Exit.FILE_REFUSED, ": ".join(str(part) for part in parts if part)) from error
