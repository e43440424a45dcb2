"""Keeps a token out of error reports. Sentry, for example, sends the repr of each variable in each frame of an error,
also from within dictionaries and tuples. So the text must hide itself.
"""

from typing import cast


class _SecretText(str):
    __slots__ = ()

    def __repr__(self) -> str:
        return "'...'"


def hidden[T](value: T) -> T:
    """Return an equal text whose repr hides it, or any other value as it is. msgspec cannot encode such a text."""
    return cast("T", _SecretText(value)) if isinstance(value, str) else value
