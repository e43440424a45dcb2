"""Keeps checks and warnings from changing an outcome, although they run the program's own code."""

import functools
from collections.abc import Callable
from contextlib import suppress
from types import TracebackType
from typing import Any, Concatenate

from raftq.client.log import Log

#: Takes what a value belongs to, such as the name of a task, and the value. Returns the text of a warning, or None.
type Search[**P] = Callable[Concatenate[str, Any, P], str | None]

#: A costly search sees this many first values, and then one in this many. It is prime, so no pattern evades it.
SAMPLE_INTERVAL = 53

#: (search, subject, name of a class) -> the number of its values so far.
_counts: dict[tuple[object, str, str], int] = {}
#: The keys of `_counts` whose warning was given.
_warned: set[tuple[object, str, str]] = set()


def advice[**P](
    log: Log, *, is_costly: bool = False
) -> Callable[[Search[P]], Callable[Concatenate[str, Any, P], None]]:
    """Turn a search into a function that never raises, and that warns once for each subject and class of value.

    is_costly: the search sees only a sample of the values, so it may miss a rare one.
    """

    def decorate(search: Search[P]) -> Callable[Concatenate[str, Any, P], None]:
        @functools.wraps(search)
        def advise(subject: str, value: Any, /, *args: P.args, **kwargs: P.kwargs) -> None:
            key = search, subject, type(value).__name__
            if key in _warned:
                return

            count = _counts.get(key, 0)
            _counts[key] = count + 1
            if not is_costly or count < SAMPLE_INTERVAL or count % SAMPLE_INTERVAL == 0:
                with suppress(Exception):
                    if text := search(subject, value, *args, **kwargs):
                        _warned.add(key)
                        log.warning("%s", text)

        return advise

    return decorate


class ValueWouldChange(ValueError):
    """A check has shown that a value would not arrive as it is."""


class OnlyRefusals:
    """Guards a check of finished work. If the program's own code keeps the check from deciding, the value passes."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: TracebackType | None) -> bool:
        return isinstance(error, Exception) and not isinstance(error, ValueWouldChange)
