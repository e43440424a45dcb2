"""What the client's models can decode: `python -P tests/released/client_models.py` prints a line for each field.

`client_models.txt` has the lines of the last release.
"""

from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect

from raftq.client import models, settings
from raftq.client.operations import archive, replays

_KINDS = {
    inspect.AnyType: {"any"},
    inspect.RawType: {"any"},
    inspect.NoneType: {"null"},
    inspect.BoolType: {"bool"},
    inspect.IntType: {"int"},
    inspect.FloatType: {"int", "float"},
    inspect.StrType: {"str"},
    inspect.BytesType: {"bytes"},
    inspect.DateTimeType: {"datetime"},
}


def kinds(model: Any) -> dict[str, set[str]]:
    """Return the path of each field, and the kinds of its values. "absent": the field is optional. "=x": the text x."""
    found: dict[str, set[str]] = {}
    for path, kind in _kinds(inspect.type_info(model), "", ()):
        found.setdefault(path, set()).add(kind)
    return found


def _kinds(info: Any, path: str, above: tuple[type, ...]) -> Iterator[tuple[str, str]]:
    match info:
        case inspect.Metadata():
            yield from _kinds(info.type, path, above)
        case inspect.UnionType():
            for member in info.types:
                yield from _kinds(member, path, above)
        case inspect.LiteralType():
            yield from ((path, f"={value}") for value in info.values)
        case inspect.CollectionType():
            yield path, "list"
            yield from _kinds(info.item_type, f"{path}[]", above)
        case inspect.TupleType():
            yield path, "list"
        case inspect.DictType():
            yield path, "object"
            yield from _kinds(info.value_type, f"{path}{{}}", above)
        case inspect.StructType() | inspect.TypedDictType():
            yield path, "object"
            for field in () if info.cls in above else info.fields:
                if not field.required:
                    yield f"{path}.{field.encode_name}", "absent"
                yield from _kinds(field.type, f"{path}.{field.encode_name}", (*above, info.cls))
        case _:
            yield from ((path, kind) for kind in _KINDS[type(info)])


def lines() -> Iterator[str]:
    for module in (models, settings, archive, replays):
        for name, model in vars(module).items():
            if isinstance(model, type) and issubclass(model, msgspec.Struct) and model.__module__ == module.__name__:
                yield from (f"{name} {path} {' '.join(sorted(found))}" for path, found in kinds(model).items() if path)


if __name__ == "__main__":
    print("\n".join(lines()))
