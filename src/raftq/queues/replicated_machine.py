"""Adapts the queue state machine to the replication engine, and adds the work that only the leader does.

The leader proposes commands for due timers and schedules, refuses commands that would have no effect, and applies
backpressure to large leases. Every node also reports jobs to the trackers in `views/`, which only observe.
"""

import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec

from raftq.queues import commands, message_format, replies, versions
from raftq.queues.archive.recorder import Recorder, Sink
from raftq.queues.command_base import Effect, QueueCommand
from raftq.queues.commands import VERSION_MAX, Command, Guarded
from raftq.queues.expiry import Expire, ExpireTimers
from raftq.queues.features import clock_entries
from raftq.queues.features.archive_options import ForgetArchive
from raftq.queues.features.part_canceller import PartCanceller
from raftq.queues.features.quarantine import blame, refusals
from raftq.queues.features.quarantine.failed_commands import FailedCommands
from raftq.queues.features.results import CancelledLease, CompletedRange
from raftq.queues.features.schedules.tick_proposer import TickProposer
from raftq.queues.features.signals import SendSignal, Signals
from raftq.queues.features.tokens import NODE_TOKEN, Tokens
from raftq.queues.features.transactions import Transact
from raftq.queues.leases import Ack, Lease, Leased, Release, ReleaseLater
from raftq.queues.machine import Machine
from raftq.queues.state import State
from raftq.queues.views.trackers.discards import Discards
from raftq.queues.views.trackers.failure_shares import FailureShares
from raftq.queues.views.trackers.failure_streaks import FailureStreaks
from raftq.queues.views.trackers.job_timings import JobTimings, Sample
from raftq.queues.views.trackers.run_time_trends import RunTimeTrends
from raftq.queues.views.trackers.wait_outcomes import WaitOutcomes
from raftq.queues.views.view import Delivery, View
from raftq.replication.commands import Control
from raftq.replication.entries import Clocks
from raftq.replication.replica import NothingReady, Quarantined, ReplicaError, TokenRefused
from raftq.replication.state_machine import (
    AppendGuard,
    DetailedReply,
    DueWork,
    Meta,
    NextEntry,
    RemoteClient,
    RewritePace,
    StateMachine,
    Tables,
)

#: The commands besides acks that trackers see before they are applied.
_OBSERVED: Final = frozenset(
    kind for kind in commands.COMMANDS if issubclass(kind, ReleaseLater | Transact | SendSignal | ForgetArchive)
)


class QueueMachine(Machine, StateMachine[View]):
    reply_type = replies.ANY
    details_type = list[Delivery | None] | None
    decode = staticmethod(commands.decode)

    def __init__(
        self,
        tables: Tables,
        *,
        version_max: int = VERSION_MAX,
        needs_token: bool = False,
        on_effects: Callable[[list[Effect]], None] = lambda _effects: None,
        on_ended: Callable[[list[CompletedRange]], None] = lambda _ended: None,
        on_cancelled: Callable[[list[CancelledLease]], None] = lambda _cancelled: None,
        archive: Sink | None = None,
    ) -> None:
        """`needs_token`: commands that other nodes forward need a token, even if those nodes require none. `on_ended`:
        called after a log entry in which messages finished whose outcome is retained. `archive` receives the messages
        that leave their queues.

        Raises UnknownCommand if the tables have a higher version than `version_max`.
        """
        super().__init__(tables, version_max)
        self._needs_token = needs_token
        self._on_effects = on_effects
        self._on_ended = on_ended
        self._on_cancelled = on_cancelled
        self._effects: list[Effect] = []
        self._muted = False
        self._tokens = self._state.component(Tokens)
        self._failed_commands = FailedCommands()
        self._lease_backpressure = LeaseBackpressure(self.view)
        self._streaks = self._state.component(FailureStreaks)
        self._shares = self._state.component(FailureShares)
        self._trends = self._state.component(RunTimeTrends)
        self._waits = self._state.component(WaitOutcomes)
        self._discards = self._state.component(Discards)
        self._hooks.features += (self._streaks, self._shares, self._trends, self._waits, self._discards)
        self._state.component(Signals).on_wait_end = self._waits.on_wait_end
        self._timings = self._state.component(JobTimings)
        self._timings.on_run_time = self._trends.add
        self._recorder = None if archive is None else Recorder.attach(self._state, archive)
        self._due_commands = DueCommands(self, self._state, self._recorder)
        self._part_canceller = PartCanceller(self._state)

    def apply(self, meta: Meta, command: Command, *, asked: bool) -> Any:
        if type(command) is Guarded:
            command = self.check_guard(meta, command)
        timings = self._timings
        run_times = None
        if meta.wall_ms >= timings.minute_end_ms:
            timings.start_minute(meta.wall_ms)
        if isinstance(command, Ack):
            if command.queue_number in self._streaks.by_number:
                self._streaks.before_command(meta, command)
            if command.queue in self._shares.watched:
                self._shares.before_ack(meta.wall_ms, command)
            if weight := next(timings.ack_weights[command.queue_number]):
                run_times = timings.before_ack(meta, command, weight)
        elif type(command) in _OBSERVED and isinstance(command, QueueCommand):
            run_times = self._observe(meta, command)
        reply, effects = self.run(meta, command)
        if effects:
            self._effects += effects
        if run_times and reply.has_effect():
            timings.after_ack(run_times)
        if not isinstance(reply, Leased):
            return reply
        if reply.ranges and not reply.repeated and (weight := next(timings.lease_weights[reply.queue_number])):
            timings.after_lease(meta, reply, weight)
        if asked:
            deliveries = self.deliveries(reply)
            self._view.add_expiry_times(reply, deliveries)
            return DetailedReply(reply, deliveries, self.details_size(deliveries))
        return reply

    @staticmethod
    def details_size(details: list[Delivery | None]) -> int:
        size = 0
        for delivery in details:
            if delivery is not None:
                data = delivery.data
                size += message_format.plain_size(data) if data[0] & message_format.COMPRESSED else len(data)
        return size

    def _observe(self, meta: Meta, command: QueueCommand) -> list[Sample]:
        """Show the command to the trackers. Return the run times of the jobs that it is about to ack."""
        self._streaks.before_command(meta, command)
        if isinstance(command, SendSignal):
            self._waits.before_signal(command.queue, command.name)
        elif isinstance(command, ForgetArchive):  # the last step in erasing a person's data
            for tracker in (self._streaks, self._shares, self._waits, self._discards):
                tracker.erase_texts(command.queue)
        if not isinstance(command, Transact):
            return []
        for operation in command.operations:
            if isinstance(operation, Ack) and operation.queue in self._shares.watched:
                self._shares.before_ack(meta.wall_ms, operation)
        return self._timings.before_transaction(meta, command)

    def control(self, meta: Meta, command: Control) -> Any:
        reply, effects = self.run(meta, command)
        self._effects += effects
        return reply

    def end_entry(self, meta: Meta) -> None:
        super().end_entry(meta)
        if self._effects:
            effects = self._effects
            self._effects = []
            if not self._muted:
                self._on_effects(effects)
        if (ended := self.take_completed()) and not self._muted:
            self._on_ended(ended)
        if (cancelled := self.take_cancelled()) and not self._muted:
            self._on_cancelled(cancelled)
        if self._recorder is not None:
            self._recorder.end_entry()

    def take_over_views(self, failed: QueueMachine) -> None:
        self._failed_commands = failed._failed_commands
        self._view = failed._view
        View.__init__(self._view, self._state)

    def mute(self, *, muted: bool) -> None:
        self._muted = muted

    @property
    def supports_void(self) -> bool:
        return self.version >= versions.QUARANTINES

    def owner_of_failure(self, command: Command | None) -> str | None:
        if type(command) is Guarded:
            command = command.command
        owner = blame.owner_of_failure(self._state, command, sys.exception())
        self._failed_commands.record(owner, command, self._state.cluster.index)
        return owner

    def is_quarantined(self, owner: str) -> bool:
        return owner in self._quarantined

    def admit(
        self, command: Command | None, sender: RemoteClient | None, full: ReplicaError | None
    ) -> AppendGuard | None:
        if type(command) is Guarded:
            command = command.command
        if sender is not None and (sender.token or self._needs_token):
            is_node_release = type(command) is Release and (sender.token, sender.digest) == NODE_TOKEN
            if not is_node_release:
                self.check_token(sender.token, sender.digest, lambda: sender.wall_ms)
        if self._quarantined and isinstance(command, QueueCommand):
            self._check_quarantine(command)
        if full is not None and isinstance(command, QueueCommand) and command.needs_disk_space():
            raise full
        if not isinstance(command, Lease):
            return None
        if sender is not None and not (command.request or self.view().lookahead(command.queue).ready_for(command)):
            raise NothingReady
        return partial(self._lease_backpressure.may_enter, command)

    def _check_quarantine(self, command: QueueCommand) -> None:
        """Raise Quarantined if an owner of the command is, unless this is a retry that may get a cached reply."""
        state = self._state
        owner = refusals.blocking_owner(state, command) or self._failed_commands.blocking_owner(state, command)
        if owner is not None and not (getattr(command, "request", None) and self.view().has_cached_reply(command)):
            raise Quarantined(owner)

    def check_token(self, token: str, digest: bytes, wall_ms: Callable[[], int]) -> None:
        known = self._tokens.find(token)
        if known is None or known.digest != digest or (known.expires_ms is not None and known.expires_ms <= wall_ms()):
            raise TokenRefused

    def due(self, clocks: Clocks, *, has_room: bool, pace: RewritePace = "full") -> DueWork:
        work = self._due_commands.due(clocks, has_room, pace)
        cancellations, cancellation_ms = self._part_canceller.due(clocks.lease_ms)
        found = [*work.commands, *cancellations]
        clock_ms = clock_entries.next_due_ms(self._state, clocks)
        if not found and _is_past(clock_ms, clocks.lease_ms):
            found.append(_expire_type(self.version, rewrites=pace != "paused")())
        times = [ms for ms in (work.lease_ms, cancellation_ms, clock_ms) if ms is not None]
        return DueWork(found, min(times, default=None), work.wall_ms)

    def before_stop(self) -> Expire | None:
        return Expire() if clock_entries.is_time_needed(self._state) else None


#: Minimum interval between two `Expire` commands, because each needs a log entry. It does not apply if the previous
#: `Expire` reached its limit and left due timers unprocessed.
EXPIRE_INTERVAL_MS: Final = 20
#: The leader spends a log entry on cleanup timers only at multiples of this interval. What that `Expire` leaves undone
#: is still due, so a backlog continues at once. Until its record is deleted, an expired outcome stays readable, but an
#: expired request id or record of a copy drops nothing.
CLEANUP_INTERVAL_MS: Final = 10_000
#: The work budget of an `Expire` while the archive lags behind a purge. The minimum interval then always applies.
_SLOW_EXPIRE_UNITS: Final = 100
#: Interval between the steps of a slow sweep, which rewrite about 1 MB each, and between the polls of a paused sweep.
SLOW_SWEEP_INTERVAL_MS: Final = 200


class DueCommands:
    def __init__(self, machine: Machine, state: State, recorder: Recorder | None) -> None:
        self._machine = machine
        self._state = state
        self._recorder = recorder
        #: The lease time from which a slow sweep may take its next step.
        self._next_rewrite_ms = 0
        self._schedules = TickProposer()
        #: The cluster time at which the last `Expire` was proposed. If a timer was due then and is still due, that
        #: command reached its limit before it got to the timer.
        self._last_expire = Clocks(-EXPIRE_INTERVAL_MS, 0)

    def due(self, clocks: Clocks, has_room: bool, pace: RewritePace) -> DueWork:
        """Return the commands to propose now, and when more become due. See `StateMachine.due`."""
        found: list[Command] = []
        lease_due, wall_due = self._machine.next_due(CLEANUP_INTERVAL_MS)
        if (held_until_ms := self._rewrites_held_until_ms(clocks, pace)) is not None:
            deadline_ms = self._state.deadlines.earliest()
            lease_due = held_until_ms if deadline_ms is None else min(deadline_ms, held_until_ms)
        if _is_past(lease_due, clocks.lease_ms) or _is_past(wall_due, clocks.wall_ms):
            from_ms = self._last_expire.lease_ms + EXPIRE_INTERVAL_MS
            has_leftover = _is_past(lease_due, self._last_expire.lease_ms) or _is_past(
                wall_due, self._last_expire.wall_ms
            )
            is_slow = self._recorder is not None and self._recorder.needs_slower_cleanup(clocks)
            if (has_leftover and not is_slow) or clocks.lease_ms >= from_ms:
                kind = _expire_type(self._machine.version, rewrites=held_until_ms is None)
                found.append(kind(_SLOW_EXPIRE_UNITS) if is_slow else kind())
                if kind is Expire:
                    self._next_rewrite_ms = clocks.lease_ms + SLOW_SWEEP_INTERVAL_MS
                self._last_expire = clocks
            else:
                lease_due = from_ms
                wall_due = None
        tick_due = self._machine.next_tick_ms()
        if has_room and _is_past(tick_due, clocks.wall_ms):
            found += self._schedules.due(self._machine.schedules_due, clocks)
        return DueWork(found, lease_due, min((ms for ms in (wall_due, tick_due) if ms is not None), default=None))

    def _rewrites_held_until_ms(self, clocks: Clocks, pace: RewritePace) -> int | None:
        """Return the lease time until which no block may be rewritten, or None."""
        if pace == "paused":
            return clocks.lease_ms + SLOW_SWEEP_INTERVAL_MS
        # The compaction of sparse blocks frees far more than it writes, so only a sweep is slowed.
        if pace == "slow" and clocks.lease_ms < self._next_rewrite_ms and self._state.blocks.is_sweeping():
            return self._next_rewrite_ms
        return None


def _expire_type(version: int, *, rewrites: bool) -> type[Expire]:
    return Expire if rewrites or version < ExpireTimers.since else ExpireTimers


def _is_past(due_ms: int | None, now_ms: int) -> bool:
    return due_ms is not None and due_ms <= now_ms


#: Limit on the estimated response size of all leases that are in the log but not applied yet. The last lease admitted
#: may exceed it.
BYTES_MAX: Final = 4 * 1024 * 1024


class _PendingLeases(msgspec.Struct, gc=False):
    """Consecutive leases of one queue in a log entry that is not applied yet, with their estimated size."""

    entry_index: int
    queue: str
    messages: int
    bytes: int


class LeaseBackpressure:
    def __init__(self, view: Callable[[], View]) -> None:
        self._view = view
        #: The unapplied leases that this node put into the log during its latest term as leader.
        self._pending: deque[_PendingLeases] = deque()
        self._term = 0
        #: Sums over the pending leases: the number of messages by queue, and the total bytes.
        self._messages: dict[str, int] = {}
        self._bytes = 0

    def may_enter(self, lease: Lease, entry: NextEntry) -> bool:
        """Return whether the lease may go into this log entry. If so, it counts towards `BYTES_MAX` until it is
        applied.

        Raises NothingReady if earlier leases took all messages: a log entry for an empty lease would only delay other
        commands.
        """
        pending = self._pending
        if entry.term != self._term or (pending and pending[0].entry_index <= entry.applied_index):
            self._drop_applied(entry)
        if self._bytes >= BYTES_MAX:
            return False
        lookahead = self._view().lookahead(lease.queue)
        if lease.request is None and not lookahead.ready_for(lease):
            raise NothingReady
        earlier = self._messages.get(lease.queue, 0)
        size = lookahead.size(earlier, lease.max, lease.max_bytes)
        # Assume at least the queue's average message size. The estimate above sees only messages that are ready now,
        # and commands that are not applied yet may requeue others.
        if size < lease.max * lookahead.average:
            size = lease.max * lookahead.average
        if size > lease.max_bytes:
            size = lease.max_bytes
        if pending and (last := pending[-1]).entry_index == entry.entry_index and last.queue == lease.queue:
            last.messages += lease.max
            last.bytes += size
        else:
            pending.append(_PendingLeases(entry.entry_index, lease.queue, lease.max, size))
        self._messages[lease.queue] = earlier + lease.max
        self._bytes += size
        return True

    def _drop_applied(self, entry: NextEntry) -> None:
        """Stop counting the leases that were applied, and the leases of an earlier term."""
        while self._pending and (self._pending[0].entry_index <= entry.applied_index or entry.term != self._term):
            leases = self._pending.popleft()
            self._bytes -= leases.bytes
            if left := self._messages.pop(leases.queue, 0) - leases.messages:
                self._messages[leases.queue] = left
        self._term = entry.term
