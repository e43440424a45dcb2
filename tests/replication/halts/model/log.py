"""The log of the model: a tuple of entries, with indexes from 1.

Raft is assumed. So there is only one log, of which each node has a prefix. Its uncommitted end may be truncated.
"""

from typing import NamedTuple

from tests.replication.halts.model.caches import cached

CLIENT = "client"
RETRY = "retry"
#: A `Void` that the leader has appended by itself, and one that an operator has requested.
VOID = "void"
FORCED = "forced"
#: The world's change of members, and the promotion of the learner that it has added.
CHANGE = "change"
PROMOTION = "promotion"


class Entry(NamedTuple):
    kind: str
    #: For a `Retry` or a `Void`: the index of the failed entry.
    failed: int = 0


class VoidedRange(NamedTuple):
    first: int
    #: The index of the `Void`, which is the first entry after the range.
    void: int
    kind: str


class _SharedTuple(tuple):
    __slots__ = ()
    __hash__ = object.__hash__
    __eq__ = object.__eq__


@cached
def shared(items):
    """Return the only copy of this tuple, which is fast to hash and to compare."""
    return _SharedTuple(items)


@cached
def decisions(log, failed, last):
    """As `DecisionSearch`: return the index of the entry's `Void` or 0, and those of the `Retry` commands before it."""
    retries = ()
    for index in range(failed + 1, last + 1):
        entry = log[index - 1]
        if entry.failed != failed:
            continue
        if entry.kind != RETRY:
            return index, retries
        retries += (index,)
    return 0, retries


@cached
def voided_ranges(log):
    return tuple(
        VoidedRange(entry.failed, index, entry.kind)
        for index, entry in enumerate(log, 1)
        if entry.kind in (VOID, FORCED)
    )


@cached
def index_of(log, kind):
    """Return the index of the first entry of this kind, or 0."""
    return next((index for index, entry in enumerate(log, 1) if entry.kind == kind), 0)


def may_fail(world, log, index):
    if log[index - 1].kind == CLIENT:
        return True
    ranges = voided_ranges(log)
    return world.void_fails and bool(ranges) and ranges[0].void == index
