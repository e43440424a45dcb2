"""The queue state machine. It applies the commands of the log in order and returns a reply to each.

The state machine is deterministic: it reads no clock and no random source, and changes only its tables. An invalid
command gets the reply `Refused`. A broken invariant raises InvariantBroken, and the node then rolls back.

Invariant: at the end of each log entry, the tables depend only on the entries so far. It does not matter how entries
were grouped into checkpoints, or whether the process restarted in between.
"""

from typing import Final

from raftq.queues import expiry, repeated_requests, versions
from raftq.queues.command_base import HANDLER_SPECS, HANDLERS, Effect, QueueReady, Reply, unknown_version
from raftq.queues.commands import VERSION_MAX, Command, Guarded
from raftq.queues.features import partitions
from raftq.queues.features.archive_options import ArchiveOptions
from raftq.queues.features.attempts import CheckAttempts, Revocations
from raftq.queues.features.batches.batches import Batches
from raftq.queues.features.batches.cancelled_parts import CancelledParts
from raftq.queues.features.declared_settings import DeclaredSettings
from raftq.queues.features.expiry_reasons import ExpiryReasons
from raftq.queues.features.groups.fair_queues import FairQueues
from raftq.queues.features.groups.group_limits import GroupLimits
from raftq.queues.features.groups.rate_limits import RateLimits
from raftq.queues.features.groups.strict_order import StrictOrder
from raftq.queues.features.ids_after_restore import IdSkips
from raftq.queues.features.implicit_dead_letters import ImplicitDeadLetters
from raftq.queues.features.lease_limits import LeaseLimits
from raftq.queues.features.message_history import MessageHistory
from raftq.queues.features.message_ttl import MessageTtls
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.features.partitions import Partitions
from raftq.queues.features.pauses import Pauses
from raftq.queues.features.quarantine import refusals
from raftq.queues.features.quarantine.quarantines import Quarantines
from raftq.queues.features.queue_options import QueueOptions
from raftq.queues.features.replace_keys import ReplaceKeys
from raftq.queues.features.results import CancelledLease, CompletedRange, Results
from raftq.queues.features.schedules.schedules import ScheduleRecord, Schedules
from raftq.queues.features.signals import Signals
from raftq.queues.features.single_starts import SingleStarts
from raftq.queues.features.tokens import Tokens
from raftq.queues.features.topics.topics import Topics
from raftq.queues.features.unique_jobs import UniqueJobs
from raftq.queues.features.worker_limits import WorkerLimits
from raftq.queues.hooks import Feature
from raftq.queues.invariants import InvariantBroken, raise_invariant_broken
from raftq.queues.leases import Leased
from raftq.queues.reads.deliveries import deliveries_of_range, deliveries_still_leased
from raftq.queues.records import QueueRecord
from raftq.queues.repeated_requests import SDK_MARK
from raftq.queues.state import NO_LEASE, State
from raftq.queues.views.trackers.unfit_waits import UnfitWaits
from raftq.queues.views.view import Delivery, View
from raftq.replication.state_machine import Meta, Tables

__all__ = ["InvariantBroken", "Machine"]

#: All features, in the order in which their hooks run. Group limits decide what can be leased before rate limits and
#: lease limits reduce it. `CancelledParts` looks up a dropped part before `Batches` forgets it. `SingleStarts`
#: sees only the messages that `Results` and `ReplaceKeys` have not removed.
FEATURES: Final[tuple[type[Feature], ...]] = (
    *(MessageHistory, Results, CancelledParts, Batches, MessageTtls, UniqueJobs, ReplaceKeys, GroupLimits, RateLimits),
    *(LeaseLimits, FairQueues, ExpiryReasons, SingleStarts, Signals, StrictOrder),
    *(QueueOptions, QueueMetadata, Partitions, Pauses, Topics, Schedules, Tokens, IdSkips),
    *(ArchiveOptions, WorkerLimits, DeclaredSettings, ImplicitDeadLetters),
)


class Machine:
    def __init__(self, txn: Tables, version_max: int = VERSION_MAX) -> None:
        """Raises UnknownCommand if the tables have a higher version than `version_max`."""
        self._state = State(txn, version_max, FEATURES)
        if self.version > version_max:
            raise unknown_version(self.version, version_max)
        self._hooks = self._state.hooks
        self._hooks.features += (self._state.component(UnfitWaits),)  # an observer
        self._schedules = self._state.component(Schedules)
        self._results = self._state.component(Results)
        self._id_skips = self._state.component(IdSkips)
        self._revocations = self._state.component(Revocations)
        self._quarantined = self._state.component(Quarantines).by_owner
        self._view = View(self._state)
        #: Index of the log entry that is being applied, or None between entries.
        self._entry: int | None = None

    @property
    def version(self) -> int:
        """The cluster's current machine version, which selects the rules that apply."""
        return self._state.cluster.version

    def run(self, meta: Meta, command: Command) -> tuple[Reply, list[Effect]]:
        """Apply one command. Raises InvariantBroken, or UnknownCommand if the command switches to an unknown version.

        The machine must not be used after either exception.
        """
        state = self._state
        if meta.index != self._entry:
            self._begin(meta)
        if type(command) is Guarded:
            command = self.check_guard(meta, command)
        handler = (partitions.handler(state, command) if state.partitioned else None) or HANDLERS[type(command)]
        if self._quarantined:
            handler = refusals.guarded(state, command, handler)
        request = getattr(command, "request", None)
        key = None
        if request is not None and (key := repeated_requests.request_key(state, command)) is not None:
            cached = repeated_requests.find(state, key) if SDK_MARK in request.id else state.reply_cache.find(key)
            if cached is not None and cached.expires_ms > meta.wall_ms:
                return repeated_requests.replay(state, key, command, cached), []
        reply, effects = handler(state, meta, command)
        if self._hooks.pending_flush:
            self._hooks.flush()
        if request is not None and reply.has_effect():
            # There was no cache key if the queue did not exist. Compute it again: the command may have created the
            # queue.
            key = key or repeated_requests.request_key(state, command)
            if key is not None:
                repeated_requests.store(state, key, command, reply)
        return reply, self._run_after_command_hooks(meta, effects) if self._hooks.pending_after_command else effects

    def check_guard(self, meta: Meta, guarded: Guarded) -> Command:
        """Check the attempts, and return what to run next: the guarded command, or else the check that fails."""
        if self._revocations.are_valid_first_attempts(guarded.attempts):
            return guarded.command
        check = CheckAttempts(guarded.attempts)
        return guarded.command if self.run(meta, check)[0].has_effect() else check

    def _run_after_command_hooks(self, meta: Meta, effects: list[Effect]) -> list[Effect]:
        """Run the pending `after_command` hooks, and add effects that wake long polls for the queues
        that they report.
        """
        queues: list[QueueRecord] = []
        while self._hooks.pending_after_command:  # a hook may add another feature to the list
            queues += self._hooks.pending_after_command.pop().after_command(meta)
            if self._hooks.pending_flush and self.version >= versions.FLUSHED_FOLLOW_UPS:
                self._hooks.flush()  # a stored signal can make a follow-up ready in its group
        found = {effect.queue: effect for effect in effects}
        for queue in queues:
            features = self._hooks.by_queue[queue.number]
            ready = queue.leasable
            if not queue.settings.paused and all(feature.leasable_count(queue, 1) for feature in features):
                for feature in features:
                    ready = feature.leasable_count(queue, ready)
                found[queue.key] = QueueReady(queue.key, ready)
        return list(found.values())

    def _begin(self, meta: Meta) -> None:
        self._state.last_lease = NO_LEASE
        cluster = self._state.cluster
        if self._entry is not None or meta.index <= cluster.index:
            raise_invariant_broken(
                f"entry {meta.index} after {cluster.index}, which is {'ended' if self._entry is None else 'open'}"
            )
        self._entry = cluster.index = meta.index
        cluster.lease_ms = meta.lease_ms
        cluster.wall_ms = meta.wall_ms
        if self._id_skips.pending:
            self._id_skips.skip(meta)

    def end_entry(self, meta: Meta) -> None:
        """Finish the log entry after its last command: flush all buffered changes to the tables."""
        if self._entry is None:
            return
        if self._entry != meta.index:
            raise_invariant_broken(f"entry {meta.index} ends while {self._entry} is open")
        self._entry = None
        self._state.flush()
        self._view.refresh()

    def take_completed(self) -> list[CompletedRange]:
        """Return the messages that finished since the last call, and whose outcome is retained."""
        completed = self._results.completed
        self._results.completed = []
        return completed

    def take_cancelled(self) -> list[CancelledLease]:
        """Return the leased messages that were cancelled since the last call."""
        cancelled = self._results.cancelled
        self._results.cancelled = []
        return cancelled

    def next_due(self, cleanup_interval_ms: int = 1) -> tuple[int | None, int | None]:
        """Return when `Expire` next has work: (earliest timer on the monotonic lease clock, earliest timer in wall
        time).

        0 means now, and None means never. See `expiry.next_due` for `cleanup_interval_ms`.
        """
        return expiry.next_due(self._state, cleanup_interval_ms)

    def next_tick_ms(self) -> int | None:
        """Return the wall time at which the next schedule is due."""
        return self._schedules.next_ms()

    def schedules_due(self, wall_ms: int, limit: int) -> list[ScheduleRecord]:
        """Return the schedules whose next tick is due at that wall time, the earliest first."""
        return self._schedules.due(wall_ms, limit)

    def deliveries(self, leased: Leased) -> list[Delivery | None]:
        """Return the messages of a lease, in their order in the lease. Call this directly after the lease was applied.

        An item is None if the lease no longer holds that message, which happens only in the reply to a retried request.
        """
        found = self._read_deliveries(leased)
        for feature in self._hooks.by_queue[leased.queue_number]:
            feature.before_delivery(leased.queue_number, leased.lease_id, leased.ranges, found)
        return found

    def _read_deliveries(self, leased: Leased) -> list[Delivery | None]:
        state = self._state
        last = state.last_lease
        if leased.repeated or leased.lease_id != last.lease_id:
            return deliveries_still_leased(state, leased)
        found: list[Delivery | None] = []
        for offset, message_range in enumerate(last.ranges):
            stored_reasons: dict[int, str] = {}
            if message_range.failures:
                stored_reasons = (
                    state.waiting.reasons.find_all(leased.queue_number, message_range)
                    if last.auto_ack_reasons is None
                    else last.auto_ack_reasons[offset]
                )
            block = last.blocks[offset] or state.blocks.block_of(leased.queue_number, message_range)
            found += deliveries_of_range(message_range, block, stored_reasons)
        return found

    def weight_of(self, command: Command) -> int:
        """Return the estimated cost of applying the command to the current state."""
        if type(command) is Guarded:
            command = command.command
        weight = HANDLER_SPECS[type(command)].weight
        return weight(self._state, command) if callable(weight) else weight

    def view(self) -> View:
        """Return a read-only view of the applied state.

        Use it only between log entries, and finish before the next entry is applied.
        """
        return self._view
