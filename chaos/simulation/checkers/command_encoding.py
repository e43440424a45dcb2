"""Checks that encoding a command for the Raft log does not change it.

The node that proposes a command applies the original Python object, while the other nodes apply a decoded copy, so the
two must be identical. Invariant: a command equals the result of encoding and decoding it, with the same types at every
level, and nothing mutates it from its proposal until after it was applied.
"""

from collections.abc import Iterable, Iterator
from typing import Any

import msgspec

from raftq.replication import commands, entries
from raftq.replication.proposals import LocalProposal
from raftq.replication.raft.journal import REGULAR
from raftq.replication.raft_replica import RaftReplica


class CheckedReplica[View](RaftReplica[View]):
    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._apply_unchecked = self._applier.apply_entry
        self._applier.apply_entry = self._apply_entry  # type: ignore[method-assign]

    def _apply_entry(self, command: bytes, index: int, term: int) -> None:
        waiters = self._applier.proposals.waiters(index, term)
        if waiters is None or command[:1] != REGULAR:
            self._apply_unchecked(command, index, term)
            return
        encoded = zip(waiters, entries.decode(command, 1)[1], strict=True)
        originals = [(waiter.command, bytes(data)) for waiter, data in encoded if isinstance(waiter, LocalProposal)]
        for original, data in originals:
            if data[1] not in commands.TAGS:
                check(original, data, self._applier.machine.decode(data))
        self._apply_unchecked(command, index, term)
        for original, data in originals:
            if commands.encode(original) != data:
                raise AssertionError(f"{data[:200]!r} was changed while it was applied: {original!r:.200}")


def check(original: Any, data: bytes, decoded: Any) -> None:
    """Raise AssertionError unless `original` still encodes to `data`, and equals `decoded`, which the other nodes
    apply.
    """
    if commands.encode(original) != data:
        raise AssertionError(f"{data[:200]!r} was changed after it was proposed: {original!r:.200}")
    for difference in differences(original, decoded, type(original).__name__):
        raise AssertionError(f"other nodes decode another command: {difference}")


def differences(value: Any, other: Any, where: str) -> Iterator[str]:
    """Yield a description of each difference between two values, in type or content.

    `where` is the path of the values.
    """
    if type(value) is not type(other):
        yield f"{where} is {value!r:.100} here, and {other!r:.100} there"
    elif isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            yield from differences(getattr(value, name), getattr(other, name), f"{where}.{name}")
    elif isinstance(value, list | tuple | dict):
        if len(value) != len(other):
            yield f"{where} has {len(value)} items here, and {len(other)} there"
        pairs: Iterable[tuple[Any, Any]] = zip(value, other, strict=False)
        if isinstance(value, dict):
            pairs = zip(value.items(), other.items(), strict=False)
        for index, (first, second) in enumerate(pairs):
            yield from differences(first, second, f"{where}[{index}]")
    elif value != other:
        yield f"{where} is {value!r:.100} here, and {other!r:.100} there"
