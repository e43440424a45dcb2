"""Two state machines that apply the same log and must stay equal.

The leader also serves reads, tracks failure streaks, and never restarts. The follower decodes each command, and
restarts when told to. So a cache, a read or an observer that changes a result makes them differ.
"""

from typing import Any, cast
from unittest.mock import patch

from raftq.queues import commands, versions
from raftq.queues.archive.open_purges import OpenPurges
from raftq.queues.archive.records import Record, Series
from raftq.queues.commands import Command, QueueCommand
from raftq.queues.features.groups.fair_queues import FairQueues
from raftq.queues.features.signals import Signals
from raftq.queues.machine import Machine
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.replies import Effect, Leased, Reply
from raftq.queues.views.view import Delivery
from raftq.replication.state_machine import Meta
from raftq.storage.memory_transaction import MemoryTxn

#: The longest key that LMDB stores.
_KEY_BYTES_MAX = 511


class _StrictTxn(MemoryTxn):
    def put(self, key: bytes, value: bytes) -> None:
        assert 0 < len(key) <= _KEY_BYTES_MAX, key
        assert type(value) is bytes, (key, type(value))
        super().put(key, value)


def _raise(error: Exception) -> None:
    raise error


class _Archive:
    """Takes the records of the leader's `Recorder`. A node that sees every entry must have no gap."""

    enabled, options, purge_bytes_max = True, None, 1 << 30
    keeps_logs = True

    def __init__(self) -> None:
        self.purges = OpenPurges(list)

    def add(self, _after: tuple[int, int], _entry: tuple[int, int], found: list[tuple[Series, Record]]) -> None:
        commands.encode(found)

    def purged_blocks(self, *_: object) -> tuple[()]:
        return ()

    def is_lagging(self) -> bool:
        return False

    def lose(self, kind: int) -> None:
        raise AssertionError(f"the archive lacks records of kind {kind}")


class _Leader(QueueMachine):
    """A node's state machine, except that a bug in one of its observers raises."""

    #: The reply and the effects of the latest command.
    outcome: tuple[Reply, list[Effect]]

    def __init__(self, tables: MemoryTxn) -> None:
        super().__init__(tables, archive=cast("Any", _Archive()))
        cast("Any", self._recorder)._on_bug = lambda _kind, error: _raise(error)
        self._streaks._on_bug = _raise  # type: ignore[method-assign]
        for tracker in (self._shares, self._trends, self._waits):
            tracker.on_bug = _raise  # type: ignore[method-assign]
        self._timings._on_bug = _raise  # type: ignore[method-assign]

    def run(self, meta: Meta, command: Command) -> tuple[Reply, list[Effect]]:
        self.outcome = super().run(meta, command)
        return self.outcome

    def audit_streaks(self) -> None:
        streaks = self._streaks
        records = list(streaks.by_key.values())
        assert streaks._size == sum(1 + len(record.workers) for record in records)
        assert streaks.by_number == {number: record for record in records for number in record.numbers}
        assert all(self._state.queues.peek_number(number) for number in streaks.by_number)


class _Follower(Machine):
    """Checks that no command leaves a hook pending, which a restart would lose."""

    #: True while the known defect of a frozen version has left a change in memory: see `versions.FLUSHED_FOLLOW_UPS`.
    has_unflushed_follow_up = False

    def run(self, meta: Meta, command: Command) -> tuple[Reply, list[Effect]]:
        outcome = super().run(meta, command)
        unflushed = [
            feature
            for feature in self._hooks.pending_flush
            # `FairQueues` can list itself again during its own flush, with nothing left to write.
            if not isinstance(feature, FairQueues) or feature._overfull_queues or feature._schedules._changed
        ]
        self.has_unflushed_follow_up &= bool(unflushed)
        assert self.has_unflushed_follow_up or not unflushed, unflushed
        assert not self._hooks.pending_after_command, self._hooks.pending_after_command
        return outcome

    def _run_after_command_hooks(self, meta: Meta, effects: list[Effect]) -> list[Effect]:
        if self.version != versions.SIGNALS:
            return super()._run_after_command_hooks(meta, effects)
        with patch.object(Signals, "_wake", wraps=self._state.component(Signals)._wake) as wake:
            effects = super()._run_after_command_hooks(meta, effects)
        self.has_unflushed_follow_up = wake.called
        return effects


class Replicas:
    def __init__(self) -> None:
        self.tables, self._follower_tables = _StrictTxn(), _StrictTxn()
        self.leader, self._follower = _Leader(self.tables), _Follower(self._follower_tables)
        self.index, self.lease_ms, self.wall_ms = 0, 1_000, 1_700_000_000_000
        #: Each command so far, with the index and the wall time of its entry.
        self.log: list[tuple[int, int, Command]] = []

    def advance(self, ms: int) -> None:
        self.lease_ms += ms
        self.wall_ms += ms

    @property
    def is_flushed(self) -> bool:
        """False while the known defect of a frozen version has left a change out of the tables."""
        return not self._follower.has_unflushed_follow_up

    def restart_follower(self) -> None:
        if self.is_flushed:
            self._follower = _Follower(self._follower_tables)

    def do(self, command: Command) -> Any:
        """Apply a command in an entry of its own, and return the reply."""
        return self.apply([command])[0][0]

    def apply(self, entry: list[Command]) -> list[tuple[Any, list[Delivery | None]]]:
        """Apply one entry. Return the reply to each command, with the messages that it has leased."""
        self.index += 1
        outcomes = []
        for position, command in enumerate(entry):
            meta = Meta(self.index, position, 1, self.lease_ms, self.wall_ms)
            self.log.append((self.index, self.wall_ms, command))
            if isinstance(command, QueueCommand):
                self.leader.weight_of(command)
            decoded = commands.decode(commands.encode(command))
            self.leader.apply(meta, command, asked=False)
            reply, effects = self.leader.outcome
            deliveries = self.leader.deliveries(reply) if isinstance(reply, Leased) else []
            assert (deliveries and reply.repeated) or all(one and one.data for one in deliveries), deliveries
            assert (followed := self._follower.run(meta, decoded)) == (reply, effects), (followed, reply, effects)
            outcomes.append((reply, deliveries))
        for machine in (self.leader, self._follower):
            machine.end_entry(Meta(self.index, 0, 1, self.lease_ms, self.wall_ms))
            machine.take_completed()
            machine.take_cancelled()
        self.leader.audit_streaks()
        ours, theirs = self.tables.values, self._follower_tables.values
        assert ours == theirs, f"the replicas differ: {sorted(ours.items() ^ theirs.items())[:4]}"
        if self._follower._hooks.pending_flush:  # acks choose their path by this list, which a restart empties
            self.restart_follower()
        return outcomes
