"""The short traceback that a dead letter shows: the innermost frames of the application, and the error's cause.

A frame is a file, a line number and a function. Local variables and source text are left out, because they may contain
secrets. The cause is here and not in the failure's reason, by which operators count and select dead letters.
"""

import functools
import os
from collections.abc import Iterable, Iterator
from pathlib import PurePath
from traceback import walk_tb
from types import FrameType, TracebackType
from typing import NamedTuple

from raftq.client.errors import one_line, text_of
from raftq.common.url_secrets import cause_without_port
from raftq.requests import TRACEBACK_BYTES_MAX

FRAMES_MAX = 3
#: Leaves room for the frames, even after a codec has encoded the traceback.
CAUSE_BYTES_MAX = 300
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep, "<frozen "  # noqa: PTH120


class Frame(NamedTuple):
    text: str
    #: The top-level package of the frame's module.
    package: str
    #: Whether the file belongs to an installed distribution, which is usually a library.
    is_installed: bool


class RemoteCause(Exception):
    """Stands for an exception of another process, as the `__cause__` of its local copy."""

    #: The result of `stacks_of` in that process.
    stacks: list[list[Frame]]
    #: The file and line at which the exception was raised.
    location: str
    #: The result of `cause_of` in that process.
    cause: str | None


def traceback_of(error: BaseException | None, module: str = "") -> str | None:
    """Return the application's frames of the error, the innermost last, and then its cause. None if it has neither.

    module: a module of the application. Its package counts as the application even if it is installed like a library.
    """
    return with_cause(format_stacks(stacks_of(error), module), error)


def with_cause(frames: str | None, error: BaseException | None) -> str | None:
    if (cause := cause_of(error)) is None:
        return frames

    cause = cause.encode(errors="replace")[:CAUSE_BYTES_MAX].decode(errors="ignore")
    return truncate("\n".join(filter(None, [frames, f"Caused by {cause}"])))


def cause_of(error: BaseException | None) -> str | None:
    """Return the class and text of the innermost exception that was wrapped with `raise ... from`.

    Wrappers of raftq and the standard library do not count. They describe their cause themselves, and raftq leaves out
    the values of an invalid body on purpose.
    """
    cause = None
    for link in _chain(error):
        if isinstance(link, RemoteCause):
            return link.cause or cause

        if link.__cause__ is None or isinstance(link.__cause__, RemoteCause):
            continue

        raising_frame = list(walk_tb(link.__traceback__))[-1:]
        if frames_of(raising_frame):
            cause = cause_without_port(one_line(link.__cause__), map(text_of, _chain(error)))
    return cause


def format_stacks(stacks: list[list[Frame]], module: str) -> str | None:
    """Select the frames for `traceback_of` from an error and its causes."""
    package = module.partition(".")[0]
    own = [[frame for frame in stack if not frame.is_installed or frame.package == package] for stack in stacks]
    frames = next(filter(None, own + stacks), [])
    return truncate("\n".join(frame.text for frame in frames[-FRAMES_MAX:])) or None


def from_first_own_frame(error: BaseException) -> TracebackType | None:
    """Return the error's traceback without the frames that only lead to the application's code, for a log.

    If the application has no frame in it, return all of it: the error may be a defect of raftq.
    """
    entry = error.__traceback__
    while entry is not None and _frame(entry.tb_frame, entry.tb_lineno) is None:
        entry = entry.tb_next
    return entry or error.__traceback__


def truncate(traceback: str, bytes_max: int = TRACEBACK_BYTES_MAX) -> str:
    """Return the end of a traceback that fits into `bytes_max`, in whole lines if possible."""
    data = traceback.encode(errors="replace")
    if len(data) > bytes_max:
        data = data[-bytes_max - 1 :].partition(b"\n")[2] or data[len(data) - bytes_max :]
    return data.decode(errors="ignore")


def stacks_of(error: BaseException | None) -> list[list[Frame]]:
    """Return the frames of the error and of each of its causes, without raftq and the standard library.

    The first cause comes first, because an error that wraps it only shows where it was caught.
    """
    stacks: list[list[Frame]] = []
    for link in _chain(error):
        if isinstance(link, RemoteCause):
            return link.stacks + stacks
        stacks.insert(0, frames_of(walk_tb(link.__traceback__)))
    return stacks


def _chain(error: BaseException | None) -> Iterator[BaseException]:
    """Yield the error and its causes, the outermost first. A group continues with its first member."""
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        if isinstance(error, BaseExceptionGroup) and not isinstance(error.__cause__, RemoteCause):
            error = error.exceptions[0]
        else:
            error = error.__cause__


def frames_of(entries: Iterable[tuple[FrameType, int]]) -> list[Frame]:
    """Convert the result of `walk_tb`, without raftq and the standard library."""
    return [found for frame, line in entries if (found := _frame(frame, line))]


def _frame(frame: FrameType, line: int) -> Frame | None:
    code = frame.f_code
    return _frame_at(str(frame.f_globals.get("__name__", "")), code.co_filename, line, code.co_name)


@functools.lru_cache(maxsize=1024)
def _frame_at(module_name: str, file: str, line: int, function: str) -> Frame | None:
    """When many jobs fail, they pass the same few lines."""
    module = module_name.split(".")
    if module[0] == "raftq":
        return None

    is_installed = "site-packages" in file or "dist-packages" in file
    if not is_installed and file.startswith(_STANDARD_LIBRARY):
        return None
    # The path begins at the top-level package, so that it is short, and the same on every machine.
    path = "/".join(PurePath(file).parts[-len(module) - file.endswith("__init__.py") :])
    return Frame(f'File "{path}", line {line}, in {function}', module[0], is_installed)
