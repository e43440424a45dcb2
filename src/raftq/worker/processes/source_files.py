"""Notices that the program's files have changed, so that a new handler process runs other code than its worker."""

import inspect
import sys
from pathlib import Path


class SourceFiles:
    """The files of the modules that are imported now."""

    def __init__(self) -> None:
        # An ordinary attribute access would load a lazy module.
        paths = [inspect.getattr_static(module, "__file__", None) for module in list(sys.modules.values())]
        self._stamps = {path: _stamp(path) for path in paths if isinstance(path, str)}

    def first_changed(self) -> str | None:
        return next((path for path, stamp in self._stamps.items() if _stamp(path) != stamp), None)


def _stamp(path: str) -> tuple[int, int] | None:
    try:
        status = Path(path).stat()
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size
