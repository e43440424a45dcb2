"""Dumps each pydantic model once, although one operation serializes it several times, to check and to measure it.

A second dump would lack whatever can be read only once: a generator, a field of the type `Iterable`, or a stream that
the model's own serializer reads.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, NamedTuple


class _Dump(NamedTuple):
    #: Keeps the model's id from being reused.
    model: Any
    value: Any = None
    #: A generator that has raised would look complete the next time.
    error: BaseException | None = None


class DumpingOnce:
    """Within this block, `dump` repeats its first outcome for each model. A nested block is part of the outer one."""

    #: By the ids of the models. None after the block, since the context keeps it, as do the tasks that began in it.
    dumps: dict[int, _Dump] | None = None

    def __enter__(self) -> dict[int, _Dump]:
        dumps = _current_dumps()
        if dumps is None:
            self.dumps = dumps = {}
            _block.set(self)
        return dumps

    def __exit__(self, *_: object) -> None:
        self.dumps = None


_block: ContextVar[DumpingOnce | None] = ContextVar("dumping_once", default=None)


def _current_dumps() -> dict[int, _Dump] | None:
    block = _block.get()
    return None if block is None else block.dumps


def dump(model: Any) -> Any:
    """Return the JSON form of a model, which the caller must not change."""
    dumps = _current_dumps()
    if dumps is None:
        return model.model_dump(mode="json")

    if id(model) not in dumps:
        try:
            dumps[id(model)] = _Dump(model, model.model_dump(mode="json"))
        except BaseException as error:
            dumps[id(model)] = _Dump(model, error=error)

    first = dumps[id(model)]
    if first.error is not None:
        raise first.error
    return first.value
