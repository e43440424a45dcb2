"""Says why a value is refused at the call, and what to pass instead. No text has a value, since it may be a secret."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from raftq.client.values.changes import Change, paired_parts
from raftq.client.values.error_texts import unknown_name
from raftq.client.values.losses import LOST_ZONE, is_secret
from raftq.client.values.records import objects_in
from raftq.client.values.time_subclasses import has_named_zone
from raftq.client.values.writing import to_json

_KEYS = (
    "Use text keys, or annotate their type. Without an annotation, all keys of a dict must have one type: str, "
    "int, UUID, Decimal, datetime, date or time. In the field of a class, they must be texts"
)
_MASKED = "JSON has only its asterisks: pass `get_secret_value()` as a `str`, and protect it with a codec"


def describe_change(change: Change, name: str, sent: Any, received: Any, why_untyped: str) -> str:
    """change: the first one between the argument `name` and what its task would get."""
    if has_named_zone(change.sent):
        return LOST_ZONE
    if is_secret(change.sent):
        return f"`{change.path}` is a secret. {_MASKED}"

    text = str(change)
    may_be_of_keys = change.is_of_key or isinstance(change.sent, Mapping)  # two keys may have become one
    if may_be_of_keys and (keys := _describe_keys(name, sent, received, _have_changed)):
        text = keys
    elif change.lacks_annotation and not why_untyped:
        text += ". Annotate it with its type, or pass plain JSON values"

    if why_untyped:
        text += f". Pass plain JSON values, since its annotation cannot be used: {why_untyped}"
    return text


def describe_mistake(name: str, sent: Any, error: Exception) -> str | None:
    """Search a refused argument for what no annotation takes. Its error is a library's, or blames something else."""
    with suppress(Exception):  # reading a field may run the program's own code, and a value may contain itself
        for each in filter(_is_filled_query_dict, objects_in(sent)):
            return (
                f"a {type(each).__name__} has a list of values for each key, but shows only the last: pass "
                "`data.dict()` for the last values, or `dict(data.lists())` for all"
            )
        if isinstance(error, TypeError):  # a model's own serializer may write any key
            return _describe_keys(name, sent, sent, _are_unwritable)
    return None


def _is_filled_query_dict(value: Any) -> bool:
    return any(base.__name__ == "MultiValueDict" for base in type(value).__mro__) and bool(value)


def _have_changed(sent: Mapping[Any, Any], received: Mapping[Any, Any]) -> bool:
    return sent.keys() != received.keys() and not all(isinstance(key, str) for key in sent)


def _are_unwritable(sent: Mapping[Any, Any], _received: object) -> bool:
    try:
        to_json(dict.fromkeys(sent))
    except TypeError:
        return True
    return False


def _describe_keys(name: str, sent: Any, received: Any, are_wrong: Callable[[Any, Any], bool]) -> str | None:
    for before, after, path in _paired_dicts(sent, received, name):
        if are_wrong(before, after):
            types = " and ".join(sorted({type(key).__name__ for key in before}))
            return f"the keys of `{path}` ({types}) would not arrive as they are. {_KEYS}"
    return None


def _paired_dicts(sent: Any, received: Any, path: str) -> Iterator[tuple[Any, Any, str]]:
    """Unlike in a `Change`, a path has the keys that look like names."""
    if isinstance(sent, Mapping) and isinstance(received, Mapping):
        yield sent, received, path
        parts = [(sent[key], received[key], f"{path}[{_step(key)}]") for key in sent if key in received]
    else:
        parts = list(paired_parts(sent, received, path) or ())

    for part in parts:
        yield from _paired_dicts(*part)


def _step(key: Any) -> str:
    name = unknown_name(key)
    return "..." if name == "*" else repr(name)
