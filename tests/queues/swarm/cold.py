"""The cold mode of the swarm test, which finds state that exists only in memory.

The follower restarts after every entry. The run is then replayed on LMDB, with random checkpoints and restarts. A
search does that in a process with another hash seed, so that a dependence on the order of a set shows too.
"""

import hashlib
import tempfile
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from raftq.queues import commands
from raftq.queues.commands import Command
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.entries import Clocks
from raftq.replication.state_machine import Meta
from raftq.storage import checkpoint
from raftq.storage.database import Database
from raftq.storage.write_overlay import Overlay
from tests.queues.swarm import limits
from tests.queues.swarm.replicas import Replicas

_TABLES_EVERY = 25


class Entry(NamedTuple):
    index: int
    clocks: Clocks
    commands: list[bytes]
    #: Digests of the replies, and for some entries of the tables.
    replies: bytes
    tables: bytes | None
    may_restart: bool


def _digest(items: Iterable[object]) -> bytes:
    return hashlib.sha256(commands.encode(list(items))).digest()


class ColdReplicas(Replicas):
    def __init__(self) -> None:
        super().__init__()
        self.entries: list[Entry] = []

    def apply(self, entry: list[Command]) -> list[Any]:
        encoded, clocks = [commands.encode(command) for command in entry], Clocks(self.lease_ms, self.wall_ms)
        outcomes = super().apply(entry)
        replies = _digest(reply for reply, _ in outcomes)
        tables = None if self.index % _TABLES_EVERY else _digest(sorted(self.tables.values.items()))
        self.entries.append(Entry(self.index, clocks, encoded, replies, tables, self.is_flushed))
        self.restart_follower()
        self.leader.due(clocks, has_room=True)  # only a leader asks this, so it must change nothing
        return outcomes


def replay(seed: int, shrunk: Mapping[str, int], entries: Sequence[Entry]) -> float:
    """Apply the entries to LMDB, and check that the results are the same. Return the CPU seconds that this took."""
    started, chance = time.process_time(), Random(seed).random
    with (
        limits.shrunk(shrunk),
        tempfile.TemporaryDirectory() as folder,
        closing(Database(Path(folder))) as database,
        closing(Overlay(database)) as overlay,
    ):
        machine, flushing = QueueMachine(overlay), None
        for entry in entries:
            where = f"in entry {entry.index} on LMDB: make swarm COLD=1 SEED={seed}"
            replies = [
                machine.apply(Meta(entry.index, position, 1, *entry.clocks), commands.decode(data), asked=False)
                for position, data in enumerate(entry.commands)
            ]
            machine.end_entry(Meta(entry.index, 0, 1, *entry.clocks))
            assert _digest(replies) == entry.replies, f"the replies differ {where}"
            if entry.tables is not None:
                assert _digest(overlay.scan(b"\0", b"\xff\xff")) == entry.tables, f"the tables differ {where}"
            if chance() < 0.1:
                if flushing is None:
                    flushing = overlay.begin_flush()
                else:
                    checkpoint.write(database, checkpoint.Checkpoint(tables=flushing))
                    overlay.end_flush()
                    flushing = None
            if chance() < 0.1 and entry.may_restart:
                machine = QueueMachine(overlay)
    return time.process_time() - started
