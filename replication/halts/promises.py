"""A node's promises not to apply an entry, and the entries of the log that end them."""

from collections.abc import Iterable, Iterator, Mapping

import msgspec

from raftq.replication import commands, entries
from raftq.replication.commands import Retry, Void
from raftq.replication.raft import metadata_keys
from raftq.replication.raft.journal import REGULAR, Entry, Journal


class Promise(msgspec.Struct, frozen=True):
    """The promise not to apply the entry `index` until a `Retry` with a log index above `since` is committed."""

    index: int
    #: Log index of the `Retry` after which the entry failed again, or 0.
    since: int
    #: As in `commands.Void`.
    owner: str | None
    error: str
    text: str
    #: The release of raftq in which the entry failed.
    release: str
    #: True if an earlier process of this node may have applied the entry, and responded to its clients.
    maybe_applied: bool
    #: Log index and wall time of the `Void` that has ended the halt, or 0.
    voided_by: int = 0
    voided_ms: int = 0


def encode(promises: Iterable[Promise]) -> bytes:
    return msgspec.msgpack.encode(list(promises))


def stored(named: Mapping[str, bytes]) -> list[Promise]:
    """Return the promises in the named values of a log. Those at or below the applied index no longer matter."""
    data = named.get(metadata_keys.PROMISES)
    return msgspec.msgpack.decode(data, type=list[Promise]) if data else []


def decision_in(entry: bytes) -> Void | Retry | None:
    """Return the `Void` or `Retry` with which this log entry begins, if any."""
    if entry[:1] != REGULAR:
        return None
    _, encoded = entries.decode(entry, 1)
    if not encoded or encoded[0][1] not in commands.TAGS:
        return None
    command = commands.decode(encoded[0])
    return command if isinstance(command, Void | Retry) else None


def voided_ranges(log: Iterable[tuple[int, bytes]]) -> list[range]:
    """Return the indexes of the entries that are skipped, given (index, entry) of a log. Each range ends before its
    `Void`, which is applied. No range is empty.
    """
    voids = [(found, index) for index, entry in log if isinstance(found := decision_in(entry), Void)]
    return [range(void.index, index) for void, index in voids if void.index < index]


def read_entries(journal: Journal, first: int, last: int) -> Iterator[Entry]:
    """Yield the entries of the log from index `first` to index `last`."""
    while first <= last:
        chunk = journal.entries(first, 1 << 20, min(last - first + 1, 1 << 10))
        assert chunk, f"the log lacks entry {first}"
        yield from chunk
        first += len(chunk)


class DecisionSearch:
    """Finds the `Void` and each `Retry` for the entry `index` in the log after it. It reads every entry only once."""

    def __init__(self, index: int) -> None:
        self.index = self._searched = index
        #: Log index of the `Void`, or 0.
        self.void = 0
        #: Log indexes of the `Retry` commands before the `Void`.
        self.retries: list[int] = []

    @property
    def last_retry(self) -> int:
        return self.retries[-1] if self.retries else 0

    def advance(self, journal: Journal, last: int) -> None:
        """Search up to the index `last`. The entries up to there must not be truncated while this object is used."""
        for entry, index, _ in read_entries(journal, self._searched + 1, last):
            if self.void:
                return
            found = decision_in(entry)
            self._searched = index
            if found is not None and found.index == self.index:
                if isinstance(found, Void):
                    self.void = index
                else:
                    self.retries.append(index)
