"""Describes why a body does not fit a type, with field paths and kinds of errors, but without values.

The output goes to CI logs, and validators quote values. So only texts that are known to have no values are copied.
"""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any

import msgspec

_NAME = re.compile(r"[^\W\d][\w.-]{0,199}")
_MSGSPEC_PATH = re.compile(r"(?s)(.*?)(?: - at (?:`key` in )?`\$\.?([^`]*)`)?")
_MSGSPEC_FIELD = re.compile(r"(?s)Object (?:(missing) required|contains (unknown)) field `(.*)`")
#: A validator of the program may raise a `ValidationError` too, with a text that begins in the same way.
_MSGSPEC_EXPECTED = re.compile(
    r"Expected `[\w |]+`(, got `\w+`| (of (at \w+ )?length|[<>]=?|that's a multiple|matching regex|with (a|no) time).*)"
)
#: pydantic's error types whose location ends with the name of a field.
_FIELD_ERRORS = {"missing": "missing", "extra_forbidden": "unknown", "unexpected_keyword_argument": "unknown"}
#: How `describe` words the error of a validator. pydantic has its own types for ValueError, assertions and paths.
_OF_VALIDATOR = re.compile(r"a validator raised|\b(value_error|assertion_error|path_not_file|path_not_directory)\b")


def safe_name(name: object) -> str:
    """Return a field name or a kind from a message, or `*` if it looks like data, such as a mail address."""
    return name if isinstance(name, str) and _NAME.fullmatch(name) else "*"


def unknown_name(key: object) -> str:
    """Like `safe_name`, for a key that the type does not declare. It may be the key of a former dict, such as an id."""
    return "*" if re.search(r"\.|\d{4}|\d\D+\d+\D+\d", str(key)[:200]) else safe_name(key)


def join(path: str, name: str) -> str:
    return f"{path}.{name}" if path else name


def describe(error: BaseException, declared: Collection[str]) -> str:
    """declared: the field names of the type. Other steps of a path may be the keys of a dict, which are data."""
    if callable(errors := getattr(error, "errors", None)):
        with suppress(Exception):  # the program's own error may have another kind of `errors`
            return ", ".join(sorted({_pydantic_text(detail, declared) for detail in errors()}))
    found = _MSGSPEC_PATH.fullmatch(str(error))
    if found is None or not isinstance(error, msgspec.ValidationError) or error.__cause__ is not None:
        return f"a validator raised {type(error.__cause__ or error).__name__}"
    text = found[1]
    path = re.sub(r"\[\d+\]", "[]", found[2] or "").replace("[...]", ".*").removeprefix(".")
    if field := _MSGSPEC_FIELD.fullmatch(text):
        name = safe_name(field[3]) if field[1] else unknown_name(field[3])
        return f"{field[1] or field[2]} field `{join(path, name)}`"
    if _MSGSPEC_EXPECTED.fullmatch(text):
        return _at("e" + re.sub(r", got \d+$", "", text[1:]), path)
    return _at("invalid enum value" if text.startswith("Invalid enum value") else "invalid value", path)


def blames_validator(text: str) -> bool:
    """Return whether a text with the output of `describe` says that a validator has raised."""
    return _OF_VALIDATOR.search(text) is not None


def _pydantic_text(detail: Mapping[str, Any], declared: Collection[str]) -> str:
    path = ""
    steps = detail["loc"]
    field_error = _FIELD_ERRORS.get(detail["type"])
    for index, step in enumerate(steps, 1):
        is_field = field_error is not None and index == len(steps)
        undeclared = unknown_name(step) if is_field and step not in declared else "*"
        name = safe_name(step) if step in declared else undeclared
        path = f"{path}[]" if isinstance(step, int) else join(path, name)
    return f"{field_error} field `{path}`" if field_error else _at(safe_name(detail["type"]), path)


def _at(text: str, path: str) -> str:
    return f"{text} at `{path}`" if path else text
