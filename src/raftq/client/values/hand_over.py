"""Copies a value into its wire form when the program gives it to raftq.

Invariant: a copy is stored as its value would have been. Neither a check nor a later change of the object affects it.
"""

import sys
from collections.abc import Callable
from types import NoneType
from typing import Any, NamedTuple

import msgspec

from raftq.client.errors import one_line
from raftq.client.values.writing import DumpingOnce, encode_for_any_reader, encode_text_too, has_nan
from raftq.requests import RESULT_BYTES_MAX

#: The limit of a result, or of a job's checkpoints, as JSON before a codec. The limits of nodes apply after it.
PLAIN_BYTES_MAX = 1024 * 1024
#: These need no copy. Neither do their subclasses, of which `DecodedText` must keep its class.
IMMUTABLE = (str, bytes, int, float, NoneType)

_encode_result = msgspec.json.Encoder(enc_hook=encode_text_too).encode


def limit_text(stored_bytes_max: int) -> str:
    """Describe both limits for an error. The text is true with and without a codec."""
    return f"{stored_bytes_max:,}, or 1 MiB with a codec that compresses it or stores it elsewhere"


def copy_of_body(body: Any, hook: Callable[[Any], Any] = encode_for_any_reader) -> Any:
    """Return the body as built-in types. A datetime becomes text, since a timestamp of msgpack has no offset.

    Raises ValueError for a model that cannot be written. A body without an encoding stays, so that sending reports it.
    """
    if issubclass(type(body), IMMUTABLE):
        return body
    if isinstance(body, bytearray | memoryview):
        return bytes(body)

    try:
        return msgspec.to_builtins(body, enc_hook=hook, builtin_types=(bytes,))
    except TypeError, RecursionError:
        return body


class HandedOver(NamedTuple):
    """A job's result, which `encode_limited` takes in place of the value."""

    #: The program's object, which only checks read.
    value: Any
    #: What is sent. Unlike a copy of the object, it gives the garbage collector no work while the ack waits.
    text: bytes
    #: NaN and infinity are null in the text.
    has_nan: bool
    #: False if the value has no pydantic model, and so no row of SQLModel.
    may_have_models: bool


def hand_over(result: Any, bytes_max: int = RESULT_BYTES_MAX) -> HandedOver:
    """Raises TypeError or ValueError, and nothing else, since any other exception would repeat a finished job.

    bytes_max: a larger result cannot be stored, so it is not examined. Sending it reports its size.
    """
    try:
        with DumpingOnce() as dumps:
            written = result
            try:
                text = _encode_result(result)
            except TypeError:
                if "numpy" not in sys.modules:
                    raise
                from raftq.client.values import numpy_values  # few programs need it

                written = numpy_values.as_json_value(result, encode_text_too, bytes_max, limit_text(RESULT_BYTES_MAX))
                text = _encode_result(written)

            is_nan = len(text) <= bytes_max and has_nan(written, text, encode_text_too)
            return HandedOver(result, text, is_nan, bool(dumps))
    except TypeError, ValueError:
        raise
    except Exception as error:  # such as that of a row whose session is closed
        raise ValueError(f"reading it raised {one_line(error)}") from error
