"""A replica of the state machine that can crash at any step."""

from pathlib import Path

from raftq.queues import commands
from raftq.queues.machine import Machine
from raftq.queues.replies import Effect, Reply
from raftq.replication import entries
from raftq.replication.state_machine import Meta
from raftq.storage.database import Database
from raftq.storage.digest import digest
from raftq.storage.write_overlay import Overlay
from tests.storage.data_folders import save

Outcome = tuple[Reply, list[Effect]]


class Replica:
    """A machine with an environment of its own."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        #: Index of the last entry applied.
        self.applied = 0
        self._committing = False
        self._open()

    def _open(self) -> None:
        self._database = Database(self.folder, map_bytes=1 << 28)
        self.overlay = Overlay(self._database)
        self.machine = Machine(self.overlay)

    def close(self) -> None:
        self.overlay.close()
        self._database.close()

    def crash(self) -> None:
        """Lose the memory and all changes that were not committed."""
        self.close()
        self._committing = False
        self._open()
        stored = self._database.value("applied")
        self.applied = 0 if stored is None else int.from_bytes(stored, "big")

    def apply(self, index: int, entry: bytes) -> list[Outcome]:
        """Apply an entry as a follower does."""
        clocks, encoded = entries.decode(entry)
        outcomes = []
        for position, data in enumerate(encoded):
            meta = Meta(index, position, 1, clocks.lease_ms, clocks.wall_ms)
            outcomes.append(self.machine.run(meta, commands.decode(data)))
        self.machine.end_entry(Meta(index, 0, 1, clocks.lease_ms, clocks.wall_ms))
        self.applied = index
        return outcomes

    def commit(self) -> None:
        """Write the changes. The overlay learns of the commit later, as in a node."""
        self.land()
        save(self._database, self.overlay.begin_flush().items(), applied=self.applied)
        self._committing = True

    def land(self) -> None:
        if self._committing:
            self._committing = False
            self.overlay.end_flush()

    def digest(self) -> tuple[int, str]:
        self.commit()
        self.land()
        return digest(self._database)
