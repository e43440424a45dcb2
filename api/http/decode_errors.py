"""Turns errors from decoding a request body into helpful error messages for the person who sent it.

msgspec reports where an error is. This module adds what is wrong there and what to send instead. It runs only after
decoding has failed, and inspects a bounded part of the request.
"""

import re
from collections.abc import Iterator
from difflib import get_close_matches
from functools import lru_cache
from typing import Any

import msgspec
from msgspec import inspect

from raftq.api.http import problems
from raftq.api.http.problems import Problem
from raftq.common import text_files

_ERROR_PATH = re.compile(r" - at (?:`key` in )?`\$\.?(.*)`$")
_ERROR_OFFSET = re.compile(r"^JSON is malformed: (.*) \(byte (\d+)\)$")
_UNKNOWN = re.compile(r"Object contains unknown field `(.*)`$", re.DOTALL)
_MISSING = re.compile(r"Object missing required field `(.*)`$")
_GOT = re.compile(r"Expected `.*`, got `(\w+)`$")
_NAME = re.compile(r"[a-z_]+")
_PATH_SEGMENT = re.compile(r"\[[^\]]*\]|[^.\[\]]+")

#: msgspec's name of a JSON type -> the words used in error messages.
_TYPE_NAMES = {
    "int": "a number",
    "float": "a number with a point",
    "str": "text",
    "bool": "a truth value",
    "array": "a list",
    "object": "an object",
    "null": "null",
}
#: Example values that error messages show for fields whose format is not obvious.
_EXAMPLES = {
    "body": '"hello"',
    "filter": '{"color": ["red"]}',
    "receipts": '["1.7.0"]',
    "messages": '[{"body": "hello"}]',
    "groups": '["ada"]',
    "grants": '[{"scope": "produce", "names": "*"}]',
    "operations": '[{"ack": {"queue": "jobs", "receipts": ["1.7.0"]}}]',
    "backoff": '{"initial_seconds": 1}',
    "attributes": '{"color": "red", "size": 3}',
    "message": '{"body": "hello"}',
}

#: Number of request bytes that an error message quotes, and number of bytes that are inspected on each side of the
#: error's position.
_EXCERPT_BYTES = 24
_CONTEXT_BYTES = 48
#: An escaped UTF-16 surrogate without the other half of its pair.
_LONE_SURROGATE = re.compile(
    rb"(?<!\\)(?:\\\\)*(?:(\\ud[89ab][0-9a-f]{2})(?!\\ud[c-f])|(?<!\\ud[89ab][0-9a-f]{2})(\\ud[c-f][0-9a-f]{2}))",
    re.IGNORECASE,
)
_FORM = re.compile(rb"[\w.%+\[\]-]+=")
#: Typographic quotes, which word processors and web pages substitute for " and '.
_CURLY_QUOTES = tuple(quote.encode() for quote in "“”„‟″‘’‚‛′«»")  # noqa: RUF001
#: Literals of Python, JavaScript and other languages that are not valid JSON.
_FOREIGN_LITERALS = re.compile(rb"NaN|-?Infinity|None|True|False|undefined|nil")


def decode_problem(error: Exception, data: bytes | None = None, kind: Any = None, within: str = "") -> Problem:
    """Return the Problem for a decoding error: 422 with the invalid field if the syntax is valid, else 400.

    - data: the JSON text, or None for msgpack.
    - kind: the type that the data was decoded as.
    - within: the path of the field that `data` came from, if `data` is not the whole request.
    """
    if isinstance(error, msgspec.ValidationError):
        return _validation_problem(str(error), data, kind, within)
    if isinstance(error, RecursionError):
        return Problem("malformed", "The request is nested too deeply: flatten it.")
    if data is not None and b"\0" in data[:4]:  # JSON begins with an ASCII character
        return Problem("malformed", "The request is not UTF-8, but may be UTF-16 or UTF-32. Encode the text as UTF-8.")
    if isinstance(error, UnicodeDecodeError):
        byte = error.object[error.start]
        detail = f"The request is not UTF-8: byte {error.start} is 0x{byte:02x}. Encode the text as UTF-8."
        return Problem("malformed", detail)
    if data is None:
        return Problem("malformed", f"The request is not msgpack: {error}. Send one valid document.")
    return Problem("malformed", _explain_invalid_json(str(error), data))


def as_utf8(text: bytes) -> bytes | None:
    """Convert JSON text to UTF-8 without a byte-order mark.

    Return None if the text already has that encoding, or cannot be decoded. Call this only after parsing has failed, so
    that a valid request pays nothing.
    """
    try:
        converted = text_files.decode(text).encode()
    except ValueError:
        return None
    return None if converted == text else converted


# Syntax errors in JSON


def _explain_invalid_json(text: str, data: bytes) -> str:
    match = _ERROR_OFFSET.match(text)
    error_text = ""
    offset = len(data)
    if match:
        error_text = match[1]
        offset = int(match[2])
    if not match and not data[:_CONTEXT_BYTES].strip():
        return 'The body is empty: send JSON, as {"body": "hello"}.'
    if half := _LONE_SURROGATE.search(data[max(offset - _CONTEXT_BYTES, 0) : offset + _CONTEXT_BYTES]):
        escape = (half[1] or half[2]).decode()
        detail = f"The text has half an emoji: {escape} without the other half of its pair. JavaScript's slice and "
        return f"{detail}substring cut there: cut by characters, as Array.from(text).slice(0, 10).join('')."
    if not match:
        return f"The JSON is incomplete: it ends after {_excerpt(data[-_EXCERPT_BYTES:])}."
    return f"The request is not JSON: {_explain_syntax_error(error_text, data, offset)}"


def _explain_syntax_error(error_text: str, data: bytes, offset: int) -> str:
    # For this error, msgspec reports the offset after the first extra byte, so go back by one (True counts as 1).
    offset -= error_text == "trailing characters"
    start = data[:_CONTEXT_BYTES].lstrip()
    rest = data[offset : offset + _CONTEXT_BYTES]
    if start.startswith(b"'"):
        return 'it begins with \'. On Windows, write "{\\"body\\": 1}", or put the JSON into a file and send that.'
    if not data[:offset].strip() and _FORM.match(start):
        return "it is a form. With curl, send --json '{\"body\": 1}', not -d 'body=1'."
    location = f"{_location(data, offset)}, at {_excerpt(rest[:_EXCERPT_BYTES])}"
    if rest.startswith(_CURLY_QUOTES):
        return f'{location}: this quote comes from a word processor. Type " instead.'
    if error_text == "object keys must be strings":
        return f"{location}: put names and texts in double quotes. If the shell removed them, send a file instead."
    if error_text == "trailing characters":
        return (
            f'{location}: more follows after the end. Send one value; several messages go into {{"messages": [...]}}.'
        )
    if word := _FOREIGN_LITERALS.match(rest):
        return f"{location}: JSON has no {word[0].decode()}. It has null, true, false, numbers and texts."
    if rest.startswith(b"'"):
        return f"{location}: put texts in double quotes."
    if rest[:1] < b" ":
        return f"{location}: a text holds a line break or another control character. Write it as an escape, as \\n."
    return f"{location}: {'this is not a JSON value' if error_text == 'invalid character' else error_text}."


def _location(data: bytes, offset: int) -> str:
    line = data.count(b"\n", 0, offset) + 1
    begin = data.rfind(b"\n", 0, offset)
    return f"line {line}, byte {offset - begin}" if line > 1 else f"byte {offset}"


def _excerpt(data: bytes) -> str:
    return repr(data.decode("utf-8", "replace"))


# Well-formed JSON and msgpack that do not match the schema


def _validation_problem(text: str, data: bytes | None, kind: Any, within: str) -> Problem:
    path_match = _ERROR_PATH.search(text)
    path = path_match[1] if path_match else ""
    error_text = text[: path_match.start()] if path_match else text
    field = within + path
    if unknown := _UNKNOWN.match(error_text):
        name = unknown[1]
        return problems.unknown_field(f"{field}.{name}" if field else name, _unknown_field(name, path, data, kind))
    if missing := _MISSING.match(error_text):
        name = missing[1]
        return problems.invalid(field or "request", f"{name} is missing{_example(name)}")
    if not field:
        return problems.invalid("request", _not_an_object(error_text, data, kind))
    expected = _expected_type(path, kind)
    if expected is None:
        return problems.invalid(field, error_text)
    got = _GOT.match(error_text)
    instead = f", not {_TYPE_NAMES.get(got[1], got[1])}" if got else ""
    return problems.invalid(field, f"give {expected}{_example(_NAME.findall(field)[-1])}{instead}")


def _not_an_object(error_text: str, data: bytes | None, kind: Any) -> str:
    start = (data or b"")[:_CONTEXT_BYTES].lstrip()
    if start.startswith(b"[object"):
        return "this is a JavaScript object without its content: send JSON.stringify(object)"
    if start.startswith(b'"{'):
        return "this is a text that holds JSON: encode it once, not twice (JSON.stringify, json.dumps)"
    got = _GOT.match(error_text)
    if got is None:
        return error_text
    names = [field.encode_name for struct in _structs(_type_at(kind, "")) for field in struct.fields]
    example = next((f'{{"{name}": {_EXAMPLES[name]}}}' for name in names if name in _EXAMPLES), "{...}")
    return f"give an object, as {example}, not {_TYPE_NAMES.get(got[1], got[1])}"


def _unknown_field(name: str, path: str, data: bytes | None, kind: Any) -> str:
    names = [field.encode_name for struct in _structs(_type_at(kind, path)) for field in struct.fields]
    if not names:
        return "there is no such field"
    if close := _closest_field(name, names):
        return f"there is no such field: did you mean {close}?"
    if "body" in names and data is not None and b'"body"' not in data:
        return f'there is no such field: put the message into body, as {{"body": {{"{name[:40]}": ...}}}}'
    return f"there is no such field: there are {', '.join(dict.fromkeys(names))}"


def _closest_field(name: str, names: list[str]) -> str | None:
    """Return the field that a misspelt name such as `leaseSeconds`, `lease` or `recepits` probably means."""
    plain = re.sub(r"([a-z])([A-Z])", r"\1_\2", name[:80]).replace("-", "_").lower()
    matches = [candidate for candidate in names if candidate.startswith(f"{plain}_")] or get_close_matches(
        plain, names, 1, 0.75
    )
    return matches[0] if matches else None


def _example(name: str) -> str:
    return f", as {_EXAMPLES[name]}" if name in _EXAMPLES else ""


def _expected_type(path: str, kind: Any) -> str | None:
    """Describe in words the values that the field at `path` accepts. Return None if its type is unknown."""
    descriptions = list(dict.fromkeys(_describe_type(_type_at(kind, path), path)))
    return (
        " or ".join([", ".join(descriptions[:-1]), descriptions[-1]] if len(descriptions) > 1 else descriptions) or None
    )


def _describe_type(info: Any, path: str) -> Iterator[str]:
    seconds = " of seconds" if path.endswith("_seconds") else ""
    match info:
        case inspect.Metadata():
            yield from _describe_type(info.type, path)
        case inspect.UnionType():
            for candidate in info.types:
                yield from _describe_type(candidate, path)
        case inspect.IntType():
            yield f"a whole number{_bounds(info)}"
        case inspect.FloatType():
            yield f"a number{seconds}{_bounds(info)}"
        case inspect.StrType():
            yield "text" if info.max_length is None else f"text of at most {info.max_length} characters"
        case inspect.BoolType():
            yield "true or false"
        case inspect.LiteralType():
            yield " or ".join(map(str, info.values))
        case inspect.ListType():
            yield f"a list{_length_bounds(info)}"
        case inspect.DictType() | inspect.StructType():
            yield "an object"


def _bounds(info: inspect.IntType | inspect.FloatType) -> str:
    if info.ge is None:
        return ""
    return f" of at least {info.ge:,}" if info.le is None else f" from {info.ge:,} to {info.le:,}"


def _length_bounds(info: inspect.ListType) -> str:
    return "" if info.max_length is None else f" of {info.min_length or 0:,} to {info.max_length:,} items"


@lru_cache(64)
def _type_info(kind: Any) -> inspect.Type:
    return inspect.type_info(kind)


def _type_at(kind: Any, path: str) -> Any:
    """Return the type of the field at a path such as `operations[0].ack`, or None if it is unknown."""
    info: Any = None if kind is None else _type_info(kind)
    for segment in _PATH_SEGMENT.findall(path):
        info = next(_child_types(info, segment), None)
    return info


def _child_types(info: Any, segment: str) -> Iterator[Any]:
    match info:
        case inspect.Metadata():
            yield from _child_types(info.type, segment)
        case inspect.UnionType():
            for candidate in info.types:
                yield from _child_types(candidate, segment)
        case inspect.ListType() if segment.startswith("["):
            yield info.item_type
        case inspect.DictType() if segment.startswith("["):
            yield info.value_type
        case inspect.StructType():
            yield from (field.type for field in info.fields if field.encode_name == segment)


def _structs(info: Any) -> Iterator[inspect.StructType]:
    match info:
        case inspect.Metadata():
            yield from _structs(info.type)
        case inspect.UnionType():
            for candidate in info.types:
                yield from _structs(candidate)
        case inspect.StructType():
            yield info
