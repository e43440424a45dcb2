"""Applies a log again."""

from collections.abc import Iterator

from raftq.chaos.simulation.reference.data_folder_check import read_log
from raftq.queues import commands
from raftq.queues.machine import Machine
from raftq.queues.replies import Reply
from raftq.replication import entries
from raftq.replication.raft.journal import REGULAR
from raftq.replication.state_machine import Meta
from raftq.storage.environment import Environment


def entries_of(environment: Environment) -> list[bytes]:
    """Return the log entries. Those without commands are empty."""
    return [b"" if command[:1] != REGULAR else command for command, _, _ in read_log(environment)]


def replay(environment: Environment, machine: Machine) -> Iterator[tuple[Meta, Reply]]:
    """Apply the log, which must have its first entry, to a new machine. Yield the reply to each command."""
    for index, entry in enumerate(entries_of(environment), 1):
        if not entry:
            continue
        clocks, encoded = entries.decode(entry, 1)
        for position, data in enumerate(encoded):
            meta = Meta(index, position, 1, *clocks)
            yield meta, machine.run(meta, commands.decode(data))[0]
        machine.end_entry(Meta(index, 0, 1, *clocks))
