"""Reads the TOML files, merges them, and finds the file and line of a key for error messages."""

import tomllib
from bisect import bisect_left
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from raftq.node.exit_codes import Exit, Fatal
from raftq.node.settings.config_file import explain_toml_error, read_toml_text

Table = dict[str, Any]
#: The keys that lead to a value, such as ("queues", "mails", "rate_limit").
KeyPath = tuple[str, ...]

#: Settings whose value is a table that a later file replaces as a whole. All other tables are merged key by key.
_REPLACED = ("subscriptions", "body")
#: Setting -> the settings of earlier files that it excludes.
_EXCLUDES = {
    "cron": ("interval_seconds",),
    "interval_seconds": ("cron", "time_zone"),
    "queue": ("topic",),
    "topic": ("queue",),
    "body": ("body_json", "encoding"),
    "body_json": ("body", "encoding"),
}


class _Source(NamedTuple):
    file: Path
    text: str
    values: Table


class Sources:
    """The files of one run. `values` is their merged content. The constructor raises Fatal."""

    def __init__(self, files: Sequence[Path]) -> None:
        self._sources = [_read(file) for file in files]
        self.values: Table = {}
        for source in self._sources:
            self.values = _merge(self.values, source.values, ())

    def error(self, path: KeyPath, cause: str) -> Fatal:
        """Return an error that names the line which sets `path`, or else the line of the nearest enclosing table."""
        for length in range(len(path), 0, -1):
            for source in reversed(self._sources):
                if _contains(source.values, path[:length]):
                    place = f"{source.file}, line {_line_of(source.text, path[:length])}"
                    return Fatal(Exit.FILE_REFUSED, f"{place}: {dotted(path)}: {cause}")
        return Fatal(Exit.FILE_REFUSED, f"{self._sources[0].file}: {cause}")


def dotted(path: KeyPath) -> str:
    return ".".join(f'"{key}"' if "." in key or not key else key for key in path)


def _read(file: Path) -> _Source:
    text = ""
    try:
        text = read_toml_text(file)
        return _Source(file, text, tomllib.loads(text))
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, f"cannot read {file}: {error.strerror}") from error
    except (ValueError, RecursionError) as error:
        raise Fatal(Exit.FILE_REFUSED, f"{file} is not TOML: {explain_toml_error(text, str(error))}") from error


def _merge(earlier: Table, later: Table, path: KeyPath) -> Table:
    # At the other levels, the keys are names that the user has chosen.
    has_settings = len(path) == 2 or path[2:] == ("message",)
    excluded = {other for key in later for other in _EXCLUDES.get(key, ())} if has_settings else set()
    merged = {key: value for key, value in earlier.items() if key not in excluded}
    for key, value in later.items():
        are_tables = isinstance(value, dict) and isinstance(merged.get(key), dict)
        is_merged = are_tables and not (has_settings and key in _REPLACED)
        merged[key] = _merge(merged[key], value, (*path, key)) if is_merged else value
    return merged


def _contains(values: Any, path: KeyPath) -> bool:
    return not path or (isinstance(values, dict) and path[0] in values and _contains(values[path[0]], path[1:]))


def _line_of(text: str, path: KeyPath) -> int:
    """Return the line that sets `path`. tomllib reports no positions, so search for the shortest start that has it."""
    lines = text.split("\n")

    def is_set_within(count: int) -> bool:
        for end in range(count, len(lines)):  # a value may span several lines
            with suppress(tomllib.TOMLDecodeError):
                return _contains(tomllib.loads("\n".join(lines[:end])), path)
        return True

    return bisect_left(range(len(lines)), True, key=is_set_within)
