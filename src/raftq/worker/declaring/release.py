"""Names a release of the program: workers with the same name are expected to refuse the same jobs.

A change that the name misses leaves a job to its timer. A needless change costs each waiting job one delivery.
"""

import inspect
import sys
from annotationlib import Format
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, TypeVar, get_args, get_origin, get_type_hints

from raftq import __version__
from raftq.client.values.aliases import is_alias
from raftq.worker.arguments.annotations import signature_of
from raftq.worker.declaring.bindings import QueueBinding
from raftq.worker.jobs.handler import Handler

_FOREIGN_PACKAGES = frozenset({*sys.stdlib_module_names, "raftq"})


def releases_by_queue(bindings: Iterable[QueueBinding], app_version: str | None) -> dict[str, str]:
    """Call this at the worker's start, while the files on disk are still those that it has imported."""
    handlers: defaultdict[str, list[Handler]] = defaultdict(list)
    for binding in bindings:
        handlers[binding.queue] += binding.handlers
    return {queue: _name_of(found, app_version or "") for queue, found in handlers.items()}


def _name_of(handlers: Iterable[Handler], app_version: str) -> str:
    """Hash the versions, the kinds, and the files that declare the functions and the classes of their arguments.

    raftq's version counts, since a newer one may read arguments that an older one cannot.
    """
    parts = {f"raftq {__version__}".encode(), app_version.encode(errors="replace")}
    seen: dict[int, Any] = {}
    for handler in handlers:
        parts.add(ascii((handler.kind, _parameter_names(handler))).encode())
        _visit(inspect.unwrap(handler.declared_function), seen)

    for module in {each.__module__ for each in seen.values() if _is_users_code(each)}:
        if (file := getattr(sys.modules.get(module), "__file__", None)) is not None:
            with suppress(OSError):
                parts.add(blake2b(Path(file).read_bytes()).digest())
    return blake2b(b"\0".join(sorted(parts)), digest_size=4).hexdigest()


def _parameter_names(handler: Handler) -> list[str]:
    with suppress(TypeError, ValueError):
        return list(signature_of(handler.declared_function).parameters)
    return []


def _is_users_code(value: Any) -> bool:
    is_declared = inspect.isclass(value) or inspect.isroutine(value) or is_alias(value)
    module = getattr(value, "__module__", None) if is_declared else None
    return isinstance(module, str) and module.partition(".")[0] not in _FOREIGN_PACKAGES


def _visit(value: Any, seen: dict[int, Any]) -> None:
    """Collect a function or a type, and all types that its annotations lead to."""
    if id(value) in seen:
        return
    seen[id(value)] = value

    with suppress(Exception):  # an annotation is arbitrary code
        for part in get_args(value):
            _visit(part, seen)
        if (origin := get_origin(value)) is not None:
            _visit(origin, seen)
        elif is_alias(value):
            _visit(value.__value__, seen)
        elif isinstance(value, TypeVar):
            for part in (value.__bound__, *value.__constraints__):
                _visit(part, seen)
        elif _is_users_code(value):
            hints = get_type_hints(value, format=Format.FORWARDREF)  # an undefined name must not hide the others
            for part in (*getattr(value, "__bases__", ()), *hints.values()):
                _visit(part, seen)
