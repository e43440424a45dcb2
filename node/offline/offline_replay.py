"""Applies log entries to a working copy of a stopped node's tables, for `offline_backup`.

The replay ends at the first entry that the state machine cannot apply. Invariant: the working copy on disk never has
an effect of a command that raised, or of any later command.
"""

import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from typing import Final

import msgspec

from raftq.queues import versions
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication import commands, entries
from raftq.replication.commands import Retry, UnknownCommand
from raftq.replication.raft.journal import CONFIGURATION, NO_OP, REGULAR
from raftq.replication.raft.metadata_keys import CLOCKS
from raftq.replication.state_machine import Meta
from raftq.storage import checkpoint
from raftq.storage.checkpoint import Checkpoint
from raftq.storage.database import Database, u64
from raftq.storage.errors import StorageError
from raftq.storage.write_overlay import Overlay

#: An entry of the log: (content, index, term).
Entry = tuple[bytes, int, int]

#: The changes in memory are written to the working copy when they reach this size.
_PENDING_BYTES_MAX: Final = 32 * 1024 * 1024


class FailedEntry(msgspec.Struct, frozen=True):
    """The entry at which the state machine raised an exception."""

    index: int
    #: The name of the exception's class. Its text is left out, because it may contain data of users.
    error: str
    #: Number of the entry's commands, and how many of them, from the first on, are in the working copy.
    commands: int
    kept: int
    #: Number of commands that were left out although a node may have responded to them.
    maybe_acknowledged: int


class _Raised(Exception):
    """The command at `position` of the entry has raised. After the last command, `end_entry` has."""

    def __init__(self, entry: Entry, position: int, version: int) -> None:
        self.entry = entry
        self.position = position
        self.version = version


class Replay:
    def __init__(self, database: Database, read_log: Callable[[int], Iterator[Entry]], voided: Sequence[range]) -> None:
        """`read_log` yields the entries from an index on. The commands of the entries in `voided` are skipped."""
        self._database = database
        self._read_log = read_log
        self._voided = voided

    def run(self) -> FailedEntry | None:
        """Apply all entries after the working copy's last one. Return the entry that ended the replay, if any.

        Raises UnknownCommand and StorageError, which say nothing about the entry.
        """
        while (raised := self._try_entries(self._unapplied())) is not None:
            index = raised.entry[1]
            if (earlier := self._try_entries(self._unapplied(below=index))) is not None:
                raise earlier.__cause__ or earlier
            # Like a node, try the entry once more with a new state machine, whose caches are empty.
            if (raised := self._try_entries([raised.entry])) is not None:
                return self._keep_acknowledged(raised)
        return None

    def _unapplied(self, below: int | None = None) -> Iterator[Entry]:
        for entry in self._read_log(self._database.applied() + 1):
            if entry[1] == below:
                return
            yield entry

    def _keep_acknowledged(self, raised: _Raised) -> FailedEntry:
        """Apply the commands of a failed entry that come before the failure, since releases up to 0.4.0 responded to
        each command before they applied the next.

        If `end_entry` raises for these commands, bisect for the longest prefix for which it does not.
        """
        content, index, term = raised.entry
        clocks, encoded = entries.decode(content, 1)
        answered = raised.position if raised.version < versions.REPLIES_AFTER_ENTRY else 0

        def prefix(count: int) -> list[Entry]:
            return [(entries.encode(clocks, [bytes(data) for data in encoded[:count]], REGULAR), index, term)]

        kept = 0
        too_many = answered + 1
        count = answered
        while count > kept:
            if self._try_entries(prefix(count), saves=False) is None:
                kept = count
            else:
                too_many = count
            count = (kept + too_many) // 2
        if kept and (again := self._try_entries(prefix(kept))) is not None:
            raise again.__cause__ or again
        return FailedEntry(index, type(raised.__cause__).__name__, len(encoded), kept, answered - kept)

    def _try_entries(self, log: Iterable[Entry], *, saves: bool = True) -> _Raised | None:
        """Apply the entries with a new state machine. After a failure, some earlier entries may be unsaved too."""
        with closing(Overlay(self._database)) as overlay:
            machine = QueueMachine(overlay)
            values = dict[str, bytes]()
            for entry in log:
                content, index, term = entry
                if content[:1] == REGULAR:
                    values["clocks"] = CLOCKS.pack(*entries.clocks(content, 1))
                    try:
                        if not any(index in skipped for skipped in self._voided):
                            _apply(machine, entry)
                    except _Raised as raised:
                        return raised
                elif content != NO_OP and content[:1] != CONFIGURATION:
                    raise UnknownCommand(f"entry {index} is of kind {content[:1]!r}")
                values |= {"applied": u64(index), "applied_term": u64(term)}
                if saves and overlay.pending_bytes >= _PENDING_BYTES_MAX:
                    self._save(overlay, values)
            if saves:
                self._save(overlay, values)
        return None

    def _save(self, overlay: Overlay, values: dict[str, bytes]) -> None:
        checkpoint.write(self._database, Checkpoint(values, overlay.begin_flush()))
        overlay.end_flush()


def _apply(machine: QueueMachine, entry: Entry) -> None:
    content, index, term = entry
    clocks, encoded = entries.decode(content, 1)
    meta = Meta(index, 0, term, *clocks)
    position = 0
    version = machine.version
    try:
        for data in encoded:
            meta.position = position
            if data[1] not in commands.TAGS:
                machine.apply(meta, machine.decode(data), asked=False)
            elif not isinstance(control := commands.decode(data), Retry):
                machine.control(meta, control)
            position += 1
        machine.end_entry(meta)
    except UnknownCommand, StorageError:
        raise
    except Exception as error:
        traceback.clear_frames(error.__traceback__)  # after a MemoryError, the second attempt needs that memory
        raise _Raised(entry, position, version) from error
