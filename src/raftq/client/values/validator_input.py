"""Finds out what the `before` and `wrap` validators of a pydantic model do with the keys of a body.

Such a validator may rename, read or discard a key that is no field. Only a key that it passes on unread is dropped
unnoticed. These functions run the validators again, so call them only for a body with an unknown key. This module does
not import pydantic.
"""

import functools
import sys
from contextlib import suppress
from copy import deepcopy
from typing import Annotated, Any, NoReturn

from raftq.client.values.key_probes import Holder, KeyProbe, holders_in
from raftq.client.values.one_time_values import dump_uses_up, trial_dump
from raftq.client.values.reading import task_reader
from raftq.client.values.records import records_in
from raftq.client.values.type_facts import validators_of
from raftq.client.values.writing import to_json_value


class _Arrived(BaseException):
    """Carries the input of the fields past the `except Exception` of a `wrap` validator."""


def unused_input(body: Holder, value: Any, fields: frozenset[str]) -> tuple[Holder, dict[int, Holder]]:
    """Return what reaches the fields of `value`'s class, without the other keys that have served a purpose. It consists
    of copies, so also return the original of each copied object, by the id of the copy.

    If a validator renames `uid` to `user` and reads `urgent`, the body `{"uid": 7, "urgent": true, "new": 1}` gives
    `{"user": 7, "new": 1}`.

    fields: the keys that the class reads.
    """
    copies: dict[int, Any] = {}
    arrived = _input_of_fields(type(value), deepcopy(body, copies))
    if arrived is None:
        arrived = body

    read = task_reader(type(value))
    sent_keys = {key for holder in holders_in(body) for key in holder}
    dumped = read(deepcopy(body)) if dump_uses_up(value) else value
    with trial_dump(dumped):
        written_keys = to_json_value(dumped)

    def is_unused(key: str) -> bool:
        probe = KeyProbe(read, body, [body], key)
        is_foreign = key in sent_keys and key not in written_keys
        return is_foreign and not (probe.is_looked_up() or probe.has_effect())

    # If a validator has built a nested object itself, only the body still has that object's keys.
    unused = {
        key: body.get(key) if any(True for _ in records_in(item)) else item
        for key, item in arrived.items()
        if key in fields or is_unused(key)
    }
    originals = {id(copies[id(holder)]): holder for holder in holders_in(body)}
    return unused, originals | {id(unused): body}


def _input_of_fields(kind: type, body: Holder) -> Holder | None:
    """Return the validators' output, or None if they fail or produce no dict, as in django-ninja."""
    try:
        with suppress(Exception):
            _validators_alone(kind).validate_python(body)
    except _Arrived as arrived:
        if isinstance(arrived.args[0], dict):
            return arrived.args[0]
    return None


@functools.lru_cache(maxsize=1024)
def _validators_alone(kind: type) -> Any:
    pydantic: Any = sys.modules["pydantic"]
    wrappers = {"before": pydantic.BeforeValidator, "wrap": pydantic.WrapValidator}
    steps = [wrappers[each.info.mode](each.func) for each in validators_of(kind)]
    return pydantic.TypeAdapter(Annotated[Any, pydantic.BeforeValidator(_stop), *steps])


def _stop(data: Any) -> NoReturn:
    raise _Arrived(data)
