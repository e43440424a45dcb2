"""Checks the protections of `patches.py` against the installed Celery, and installs those that are complete."""

import functools
import re
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name
from types import CodeType
from typing import Any

import celery

from raftq.celery.patches import Frame, Protection


def install(protections: Sequence[Protection]) -> list[str]:
    """Return a warning for each protection that stays off."""
    missing = {protection: _missing(protection) for protection in protections}
    warnings = []
    for protection, names in missing.items():
        if names:
            warnings.append(
                f'raftq\'s protection "{protection.promise}" is off, because Celery {celery.__version__} lacks '
                f"{', '.join(names)}: install a supported version of Celery (docs/integrations/celery.md)"
            )
        else:
            for name in protection.patched:
                _patch(name, import_module(f"raftq.celery.{protection.hooks}"))
    return warnings


def _missing(protection: Protection) -> list[str]:
    missing = [name for name in (*protection.patched, *protection.used) if not _has_name(name)]
    missing += [":".join(frame) for frame in protection.frames if not _has_frame(frame)]
    if protection.requires:
        missing += _missing(protection.requires)
    try:
        import_module(f"raftq.celery.{protection.hooks}")
    except ImportError as error:
        missing.append(f"an import ({error})")
    return list(dict.fromkeys(missing))


def _has_name(name: str) -> bool:
    """A module without an attribute is not imported, since a pool's module imports that pool's library."""
    try:
        found = resolve_name(name) if ":" in name else find_spec(name)
    except ImportError, AttributeError:
        return False
    return found is not None


@functools.cache
def _has_frame(frame: Frame) -> bool:
    """Search the module's code: a frame may belong to a nested function, or to one that Sentry has replaced."""
    module, function = frame
    if not _has_name(module):
        return False
    spec: Any = find_spec(module)
    try:
        code = spec.loader.get_code(module)
    except AttributeError, ImportError, OSError:
        code = None
    return code is None or function in _function_names(code)  # a compiled program has no code to check


def _function_names(code: CodeType) -> Iterator[str]:
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield constant.co_name
            yield from _function_names(constant)


def _patch(name: str, hooks: object) -> None:
    path, attribute = re.split(r"[.:](?=\w+$)", name)
    owner = resolve_name(path)
    original = getattr(owner, attribute)
    hook = getattr(hooks, attribute.lstrip("_"))
    setattr(owner, attribute, _wrap(original, hook) if callable(original) else hook(original))


def _wrap(original: Callable[..., Any], hook: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def patched(*args: Any, **options: Any) -> Any:
        return hook(original, *args, **options)

    return patched
