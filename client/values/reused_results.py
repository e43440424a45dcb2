"""Gives each message of a bulk call its own value if the handler reuses one object for their results.

The object may also be a row whose id is filled in afterwards. So each result is copied when it is given, but the copies
are sent only for an object that was given repeatedly, with differing values.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any, NamedTuple

from raftq.client.values.hand_over import IMMUTABLE, HandedOver, hand_over
from raftq.client.values.one_time_values import trial_dump


class UnreadableValue:
    """Stands for a copy that could not be made. It has no encoding, so its message gets no other message's value."""

    def __eq__(self, other: object) -> bool:
        return type(other) is UnreadableValue

    __hash__ = None  # type: ignore[assignment]


class NamedResult(NamedTuple):
    message: object
    result: Any
    #: The result as it was when it was given. None if it needs no copy.
    copy: Any = None


def with_copy(message: object, result: Any, previous: NamedResult | None) -> NamedResult:
    """previous: the last result. Many messages may share a large object, which then needs only one copy."""
    if issubclass(type(result), (*IMMUTABLE, BaseException)):
        return NamedResult(message, result)

    copy: Any = UnreadableValue()
    with suppress(Exception), trial_dump(result, may_cache=False) as may_dump:
        if may_dump:
            copy = hand_over(result).copy

    if previous is not None and previous.result is result and previous.copy == copy:
        copy = previous.copy
    return NamedResult(message, result, copy)


def results_to_send(named: list[NamedResult]) -> list[tuple[object, Any]]:
    """Return each message with its result, or with a `HandedOver` that holds its copy."""
    first_copies: dict[int, Any] = {}
    reused = {id(result) for _, result, copy in named if first_copies.setdefault(id(result), copy) != copy}
    return [(message, HandedOver(result, copy) if id(result) in reused else result) for message, result, copy in named]
