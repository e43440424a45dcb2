"""Copies a value into its wire form when the program gives it to raftq.

Invariant: a copy has the same encoding as its value had. Neither a check nor a later change of the object affects it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from types import NoneType
from typing import Any, NamedTuple

import msgspec

from raftq.client.errors import one_line
from raftq.client.values.writing import DumpingOnce, encode_hook, encode_text_too, to_json_value

#: These need no copy. Neither do their subclasses, of which `DecodedText` must keep its class.
IMMUTABLE = (str, bytes, int, float, NoneType)
#: msgpack encodes these differently from JSON, so the copy of a body keeps them.
_KEPT_IN_BODIES = (bytes, bytearray, memoryview, datetime)


def copy_of_body(body: Any) -> Any:
    """Raises ValueError if a model's serializer fails. A body without an encoding stays, so that sending reports it."""
    if issubclass(type(body), IMMUTABLE):
        return body
    if isinstance(body, bytearray | memoryview):
        return bytes(body)

    try:
        return msgspec.to_builtins(body, enc_hook=encode_hook, builtin_types=_KEPT_IN_BODIES)
    except (TypeError, RecursionError):
        return body


def repeatable(body: Any, check: Callable[[Any], object]) -> Any:
    """Call `check`, which may serialize the body. Return the body, or its JSON form if a part is used up.

    This is for a message that is sent later, and then with the body's later changes.
    """
    with DumpingOnce() as dumps:
        check(body)
        if not dumps:
            return body

        try:
            plain = to_json_value(body)
        except TypeError:  # sending it reports that
            return body

    with suppress(ValueError):  # a model's serializer may have closed its stream
        if to_json_value(body) == plain:
            return body
    return plain


class HandedOver(NamedTuple):
    """A job's result."""

    #: The program's object, which only checks read.
    value: Any
    #: What is sent.
    copy: Any


def hand_over(result: Any) -> HandedOver:
    """Raises TypeError or ValueError, and nothing else, since any other exception would repeat a finished job."""
    if type(result) is HandedOver:
        return result
    if issubclass(type(result), IMMUTABLE):
        return HandedOver(result, result)

    try:
        return HandedOver(result, msgspec.to_builtins(result, enc_hook=encode_text_too, builtin_types=[msgspec.Raw]))
    except (TypeError, ValueError):
        raise
    except Exception as error:  # such as that of a row whose session is closed
        raise ValueError(f"reading it raised {one_line(error)}") from error
