"""Finds the values in pydantic models that can be dumped only once: iterators and streams."""

import functools
from collections import OrderedDict, deque
from collections.abc import Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import msgspec

from raftq.client.values import type_facts

_SPENT_MAX = 1024
#: The latest iterators that dumps have used up, by their ids. Few kinds of iterators allow a weak reference.
_spent: OrderedDict[int, Any] = OrderedDict()


def dump_uses_up(value: Any) -> bool:
    """Return whether a model in the value holds an iterator or a stream.

    A check must not dump such a value, since the program would then get it without its items. It may dump any other
    value within `trial_dump`.
    """
    return _hold_one_time_value(_models_in(value))


def record_dump(model: Any, text: bytes) -> None:
    """Remember the iterators that a dump has turned into lists. Streams and private attributes do not count.

    Raises ValueError if the dump's JSON `text` has an empty list, and an earlier dump has used up one of them.
    """
    kind: Any = type(model)
    if b"[" not in text or not _may_hold_iterator(kind):
        return

    parts = _foreign_parts([[vars(each), each.__pydantic_extra__] for each, _ in _models_in(model)])
    iterators = {id(part): part for part in parts if _is_iterator(type(part))}
    if b"[]" in text and any(key in _spent for key in iterators):
        raise ValueError("it was sent before, which has used up its iterator: declare the field as `list`")

    _spent.update(iterators)
    while len(_spent) > _SPENT_MAX:
        _spent.popitem(last=False)


def _is_iterator(kind: type) -> bool:
    return issubclass(kind, Iterator) and not hasattr(kind, "read")


@functools.lru_cache(maxsize=1024)
def _may_hold_iterator(kind: type) -> bool:
    return type_facts.has_part(kind, lambda part: part in (Iterable, Iterator, Generator) or type_facts.is_open(part))


@contextmanager
def trial_dump(value: Any) -> Iterator[bool]:
    """Yield whether a check may dump the value. Afterwards, drop the iterators and streams that its models have cached.

    A computed field may create one in a `cached_property`. The dump uses it up, so the program needs a new one.
    """
    models = list(_models_in(value))
    names_before = [(model, set(vars(model))) for model, _ in models]
    try:
        yield not _hold_one_time_value(models)
    finally:
        for model, names in names_before:
            for name in vars(model).keys() - names:
                cached = vars(model)[name]
                if any(map(_is_read_once, _foreign_parts(cached))) or dump_uses_up(cached):
                    del vars(model)[name]


def _models_in(value: Any) -> Iterator[tuple[Any, list[Any]]]:
    """Yield each model in a value, also nested ones, with the objects in it that msgspec cannot encode.

    For `[Book(pages=[Page(lines=generator)])]`: the book with `[page]`, and then the page with `[generator]`.
    """
    models = list(filter(_is_model, _foreign_parts(value)))
    seen = set[int]()
    for model in models:
        if id(model) in seen:
            continue
        seen.add(id(model))

        parts = _foreign_parts([vars(model), model.__pydantic_extra__, model.__pydantic_private__])
        yield model, parts
        models += filter(_is_model, parts)


def _hold_one_time_value(models: Iterable[tuple[Any, list[Any]]]) -> bool:
    return any(_is_read_once(part) for _, parts in models for part in parts)


def _is_model(value: Any) -> bool:
    return hasattr(type(value), "__pydantic_private__")


def _is_read_once(value: Any) -> bool:
    try:
        return isinstance(value, Iterator) or callable(getattr(value, "read", None))
    except Exception:  # the program's own `__getattr__`
        return True


def _foreign_parts(value: Any) -> list[Any]:
    """Return the objects in a value that msgspec cannot encode. Its traversal is much faster than one in Python."""
    parts: list[Any] = []

    def visit(part: Any) -> list[Any] | None:
        parts.append(part)
        return list(part) if type(part) is deque else None

    with suppress(Exception):  # such as a list that contains itself
        msgspec.to_builtins(value, enc_hook=visit, builtin_types=[bytes])
    return parts
