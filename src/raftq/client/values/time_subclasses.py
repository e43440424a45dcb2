"""Lets subclasses of `datetime`, `date`, `time` and `timedelta` travel as their base class.

freezegun replaces these classes in every module, so this module finds them among the bases of a value.
"""

from datetime import time
from typing import Any

_DATE = ("year", "month", "day")
_TIME = ("hour", "minute", "second", "microsecond", "tzinfo", "fold")
#: The name of a class -> the arguments of its constructor, which are also its attributes.
_FIELDS = {"datetime": (*_DATE, *_TIME), "date": _DATE, "time": _TIME, "timedelta": ()}


def base_class(kind: type) -> Any:
    """Return the nearest of the four classes among `kind` and its bases, or None."""
    return next((base for base in kind.__mro__ if base.__module__ == "datetime" and base.__name__ in _FIELDS), None)


def has_named_zone(value: Any) -> bool:
    """Return whether the value is a `time` whose zone needs a date for its offset. Its text looks naive."""
    return isinstance(value, time) and value.tzinfo is not None and value.utcoffset() is None


def as_base(value: Any, base: Any) -> Any:
    """Return the value as an instance of its `base_class`. Raises TypeError if that would lose something."""
    if names := _FIELDS[base.__name__]:
        converted = base(**{name: getattr(value, name) for name in names})
    else:
        converted = base.__add__(base(), value)  # pendulum gives the attributes of a duration other meanings

    if value != converted:
        raise TypeError(f"this {type(value).__name__} is more precise than a {base.__name__}: round it to microseconds")
    return converted
