"""Converts NumPy's numbers and arrays of numbers in a result or a report, without importing NumPy."""

from collections.abc import Callable
from typing import Any

from raftq.client.values.writing import to_json_value

#: Booleans, signed and unsigned integers, and floats. Dates would become integers, and JSON has no complex numbers.
_KINDS = ("b", "i", "u", "f")
#: Python's numbers cannot hold wider ones, such as `longdouble`.
_ITEM_BYTES_MAX = 8
#: In a JSON list, each number needs at least a digit and a comma.
NUMBER_BYTES_MIN = 2


def is_numeric(value: Any) -> bool:
    """Classes of other modules, such as a masked array, may hold more than their numbers."""
    if type(value).__module__ != "numpy":
        return False

    dtype: Any = getattr(value, "dtype", None)
    return getattr(dtype, "kind", None) in _KINDS and dtype.itemsize <= _ITEM_BYTES_MAX


def as_json_value(value: Any, hook: Callable[[Any], Any], bytes_max: int, limit_text: str) -> Any:
    """Like `to_json_value`, with NumPy's values as Python's numbers and lists.

    Raises ValueError before it converts more numbers than fit into `bytes_max`, since lists take many times the memory.
    """
    count = 0

    def convert(item: Any) -> Any:
        nonlocal count
        if not is_numeric(item):
            return hook(item)

        count += item.size
        if count * NUMBER_BYTES_MIN > bytes_max:
            raise ValueError(f"it has at least {count * NUMBER_BYTES_MIN:,} bytes as JSON, and may have {limit_text}")
        return item.tolist()

    return to_json_value(value, convert)
