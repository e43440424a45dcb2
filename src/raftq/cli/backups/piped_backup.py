"""Copies a backup from standard input or a pipe to a temporary file, because a restore reads it more than once."""

import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from pathlib import Path

from raftq.common import disk_errors
from raftq.node.exit_codes import Exit, Fatal

STREAM = Path("-")
_MOUNTS = Path("/proc/self/mountinfo")
_DESCRIPTORS = Path("/proc/self/fd")


@contextmanager
def rereadable_file(file: Path, data: Path | None = None) -> Iterator[Path]:
    """Yield a path that can be read more than once. `data` is the folder that the restore fills. Raises Fatal."""
    try:
        is_stream = file == STREAM or file.is_fifo()
    except OSError as error:
        advice = "pipe it in instead, as in cat FILE | sudo -u raftq raftq restore -"
        raise Fatal(Exit.FILE_REFUSED, f"cannot read {file}: {error.strerror}: {advice}") from error
    if not is_stream:
        yield file
        return
    if file == STREAM and sys.stdin.isatty():
        raise Fatal(Exit.USAGE, "standard input is a terminal: add < FILE, or name the file instead of -")
    folder = _folder_for_copy(data)
    with ExitStack() as stack:
        try:
            copy = stack.enter_context(_temporary_file(folder))
            with nullcontext(sys.stdin.buffer) if file == STREAM else file.open("rb") as source, copy.open("wb") as out:
                shutil.copyfileobj(source, out)
        except OSError as error:
            line = disk_errors.format_write_error(folder / "raftq-restore", error)
            raise Fatal(Exit.FILE_REFUSED, f"{line}. TMPDIR names another folder for this copy") from error
        try:
            yield copy
        except Fatal as error:
            name = "standard input" if file == STREAM else str(file)
            raise Fatal(error.code, str(error).replace(str(copy), name)) from error


def _folder_for_copy(data: Path | None) -> Path:
    """Prefer the temporary folder, which spares the data's disk, unless a copy there would have to fit in memory."""
    with suppress(FileNotFoundError):  # no temporary folder is writable
        temporary = Path(tempfile.gettempdir())
        if data is None or os.environ.get("TMPDIR") or not _is_in_memory(temporary):
            return temporary
    wanted = (data or Path()).absolute()
    return next(filter(os.path.isdir, (wanted, *wanted.parents)))


def _is_in_memory(folder: Path) -> bool:
    try:
        device = folder.stat().st_dev
        mounts = _MOUNTS.read_text(encoding="utf-8", errors="replace").splitlines()
    except OSError:  # only Linux has this file
        return False
    number = f" {os.major(device)}:{os.minor(device)} "
    return any(number in mount and (" - tmpfs " in mount or " - ramfs " in mount) for mount in mounts)


@contextmanager
def _temporary_file(folder: Path) -> Iterator[Path]:
    """On Linux, the file has no name in the folder, so a killed restore leaves no copy of the messages behind."""
    if _DESCRIPTORS.is_dir():
        with tempfile.TemporaryFile(dir=folder) as unnamed:
            yield _DESCRIPTORS / str(unnamed.fileno())
    else:
        with tempfile.NamedTemporaryFile(prefix="raftq-restore-", dir=folder) as named:
            yield Path(named.name)
