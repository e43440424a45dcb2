"""Converts message bodies and job results, which are JSON values or bytes, into the types that handlers declare."""

import functools
import re
import sys
from base64 import b64decode, b64encode
from collections.abc import Callable, Iterator
from contextlib import suppress
from decimal import Decimal
from pathlib import PurePath
from typing import Any

import msgspec

from raftq.client.integrations import imported
from raftq.client.log import Log, RateLimitedLog
from raftq.client.values import columns, type_facts
from raftq.client.values.aliases import is_alias, refers_to_itself

#: Types that a body can have without conversion.
BODY_TYPES = (dict, list, str, int, float, bool, bytes, type(None))
#: Matches the pydantic error types that mean that a value has the wrong Python type.
_WRONG_TYPE = re.compile(".*_type|is_instance_of")

_log = RateLimitedLog(Log("raftq.worker"))


def reader(kind: Any) -> Callable[[Any], Any]:
    """Return a function that converts a body into a value of type `kind`. That function raises ValueError or
    msgspec.ValidationError if the body does not match. Raises TypeError if no body can be converted into the type.

    msgspec converts the types that it supports, unless they contain rules that only pydantic applies. pydantic converts
    the others, if the program has imported it.
    """
    if kind is bytes:
        return _bytes
    try:
        custom = [found for found in _unsupported_types(kind) if not _accepts_body(found)]
        if not custom:
            return _with_pydantic_rules(kind, functools.partial(msgspec.convert, type=kind, str_keys=True))
        name = getattr(custom[0], "__name__", custom[0])
        why = f"a body cannot be converted into {name}: use a dataclass or a pydantic model"
    except TypeError as error:
        why = str(error)
    if imported("pydantic") and (read := _pydantic_reader(kind)) is not None:
        return read
    raise TypeError(why)


def result_reader(kind: Any) -> Callable[[Any], Any]:
    """Like `reader`, for a result or a checkpoint. Bytes arrive as base64 text, and missing columns stay unloaded."""
    if kind is bytes:
        return _bytes_of_result

    read = reader(kind)
    return (lambda plain: columns.unload_missing(read(plain))) if columns.declares_rows(kind) else read


def reads_results_differently(kind: Any) -> bool:
    """Return whether `result_reader` differs from `reader`."""
    return kind is bytes or columns.declares_rows(kind)


def reader_with_paths(kind: Any) -> Callable[[Any], Any]:
    """Like `result_reader`, but the type may contain paths even if the program does not use pydantic."""
    try:
        return result_reader(kind)
    except TypeError:
        custom = _unsupported_types(kind)
        if not all(map(is_path_type, custom)):
            raise
    return functools.partial(msgspec.convert, type=kind, str_keys=True, dec_hook=lambda path, text: path(text))


def task_reader(kind: Any) -> Callable[[Any], Any]:
    """Like `reader_with_paths`, but only the type decides whether pydantic converts it.

    The caller of a task must convert as its worker does, even if only one of them has imported pydantic.
    """
    if type_facts.has_rules(kind):
        return reader(kind)

    for custom in _unsupported_types(kind):
        if not (is_path_type(custom) or _replaced_time_class(custom) or _accepts_body(custom)):
            raise TypeError(f"JSON cannot be converted into {getattr(custom, '__name__', custom)}")
    return functools.partial(msgspec.convert, type=kind, str_keys=True, dec_hook=_decode_custom)


def _decode_custom(kind: type, value: Any) -> Any:
    """msgspec refuses a returned value that is no instance of `kind`."""
    if is_path_type(kind):
        return kind(value) if isinstance(value, str) else value
    return value if (base := _replaced_time_class(kind)) is None else msgspec.convert(value, base)


def _replaced_time_class(kind: Any) -> Any:
    """Return the class of dates or times whose instances an annotation takes, as freezegun's classes do, or None."""
    from raftq.client.values import time_subclasses  # few programs need it

    base = time_subclasses.base_class(kind) if isinstance(kind, type) else None
    return base if base is not None and issubclass(base, kind) else None


def is_path_type(kind: Any) -> bool:
    return isinstance(kind, type) and issubclass(kind, PurePath)


def _with_pydantic_rules(kind: Any, convert: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return msgspec's converter `convert`, or pydantic's if the type contains rules that msgspec would skip."""
    if not imported("pydantic") or not type_facts.has_rules(kind):
        return convert
    try:
        validate = _pydantic_reader(kind)
        why = "in a Struct, use msgspec.Meta"
    except Exception as error:  # of many classes. The handler must still start, since msgspec can convert its type.
        validate = None
        why = " ".join(str(error).partition("\n\n")[0].split())
    if validate is None:
        name = getattr(kind, "__name__", kind)
        _log.warning(f"pydantic cannot validate {name}, so its constraints and validators are ignored: {why}")
        return convert
    if not any(isinstance(part, msgspec.Meta) for part in type_facts.parts(kind)):
        return validate

    def read(body: Any) -> Any:
        convert(body)  # checks the constraints of `msgspec.Meta`, which pydantic ignores
        return validate(body)

    return read


def _pydantic_reader(kind: Any) -> Callable[[Any], Any] | None:
    """Return a converter that uses a pydantic `TypeAdapter`, or None if pydantic does not support the type.

    The converter accepts both field names, which raftq writes, and aliases, which other programs write.
    """
    from raftq.client.values.dumped_fields import accepting_dumped_fields  # only programs with pydantic need it

    pydantic: Any = sys.modules["pydantic"]
    if not hasattr(pydantic, "TypeAdapter"):
        if any(hasattr(part, "__get_validators__") for part in type_facts.parts(kind)):
            raise TypeError("raftq cannot read the types of pydantic 1: upgrade to pydantic 2, or use a dataclass")
        return None
    try:
        adapter = pydantic.TypeAdapter(kind)
    except pydantic.errors.PydanticSchemaGenerationError:
        return None
    needs_decoding = any(part is bytes or part is Decimal for part in type_facts.parts(kind))

    def read(body: Any) -> Any:
        decoded = type_facts.decoded(kind, body) if needs_decoding else body
        try:
            return adapter.validate_python(decoded, by_name=True)
        except ValueError as error:
            # A strict pydantic model accepts the JSON form of a date, tuple or enum only when it parses JSON text
            # itself. So after a type error, encode the body as JSON and validate that text.
            errors: list[Any] = getattr(error, "errors", list)()
            if isinstance(body, bytes) or not any(_WRONG_TYPE.fullmatch(detail["type"]) for detail in errors):
                raise
            try:
                if decoded != body:  # in JSON text, pydantic would take the base64 for the bytes themselves
                    return adapter.validate_python(decoded, strict=False, by_name=True)
                return adapter.validate_json(msgspec.json.encode(body), by_name=True)
            except ValueError as second:
                if 0 < len(getattr(second, "errors", list)()) < len(errors):  # it does not blame the valid fields
                    raise second from None
            raise

    read_dumped = accepting_dumped_fields(read, adapter)
    return columns.converting_columns(read_dumped) if columns.declares_rows(kind) else read_dumped


def _bytes_of_result(result: Any) -> bytes:
    if isinstance(result, str):
        with suppress(ValueError):
            data = b64decode(result, validate=True)
            if b64encode(data).decode() == result:
                return data
    return _bytes(result)


def _bytes(body: Any) -> bytes:
    """Convert a body to bytes. Text is encoded as UTF-8, whereas msgspec would decode it as base64."""
    return body.encode() if isinstance(body, str) else msgspec.convert(body, type=bytes)


def _accepts_body(kind: Any) -> bool:
    """Return whether some bodies are instances of this type without conversion, as for `object`."""
    return isinstance(kind, type) and any(issubclass(body, kind) for body in BODY_TYPES)


def _unsupported_types(kind: Any) -> Iterator[Any]:
    """Return the classes within a type that msgspec does not support. Raises TypeError if it refuses the whole type."""
    import msgspec.inspect

    for part in type_facts.parts(kind):
        if is_alias(part) and refers_to_itself(part):  # msgspec would overflow the stack, which is slow
            raise TypeError(f"the type alias {part} refers to itself: use a dataclass that does, or Any")
        if type_facts.has_extra_items(part):  # msgspec would drop them
            raise TypeError(f"{part.__name__} has `extra_items`: use a dict, or a field that is a dict")
    return _custom_types(msgspec.inspect.type_info(kind), set())


def _custom_types(info: Any, seen: set[int]) -> Iterator[Any]:
    """Yield the types within `info` that msgspec does not support."""
    import msgspec.inspect

    if isinstance(info, msgspec.inspect.CustomType):
        yield info.cls
    elif isinstance(info, tuple):
        for part in info:
            yield from _custom_types(part, seen)
    elif isinstance(info, msgspec.Struct) and id(info) not in seen:  # guard against recursive types
        seen.add(id(info))
        yield from _custom_types(msgspec.structs.astuple(info), seen)
