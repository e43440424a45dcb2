"""The entry point of the reference model: applies each command idempotently, by dispatching it to its feature.

The other modules of this package implement the commands, as functions that take the `ModelState`.
"""

from functools import partial
from typing import Any, Final

import msgspec

from raftq.chaos.simulation.reference import queue_state
from raftq.chaos.simulation.reference.batch_model import Batches
from raftq.chaos.simulation.reference.queue_model import coalesced, strict_order
from raftq.chaos.simulation.reference.queue_model.archive_options import change_archive, keep_logs
from raftq.chaos.simulation.reference.queue_model.attempts import check_attempts
from raftq.chaos.simulation.reference.queue_model.backups import update_backups
from raftq.chaos.simulation.reference.queue_model.bulk_actions import manage_messages, remove_message
from raftq.chaos.simulation.reference.queue_model.control_commands import incarnate, skip_ids
from raftq.chaos.simulation.reference.queue_model.copies import enqueue_copies
from raftq.chaos.simulation.reference.queue_model.declarations import declare
from raftq.chaos.simulation.reference.queue_model.enqueue import (
    check_new_messages,
    check_options,
    send_follow_up,
    store_with_options,
)
from raftq.chaos.simulation.reference.queue_model.expiry import due_by_lease_time, due_by_wall_time, expire
from raftq.chaos.simulation.reference.queue_model.group_pauses import pause_group
from raftq.chaos.simulation.reference.queue_model.leases import extend_leases, lease_messages, settle_messages
from raftq.chaos.simulation.reference.queue_model.message_edits import edit_message
from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.partitions import apply_to_partitioned, is_partition
from raftq.chaos.simulation.reference.queue_model.pauses import pause_by_operator
from raftq.chaos.simulation.reference.queue_model.quarantines import apply_with_quarantines
from raftq.chaos.simulation.reference.queue_model.queue_lifecycle import create_queue, delete_queue, purge_queue
from raftq.chaos.simulation.reference.queue_model.queue_moves import move_messages
from raftq.chaos.simulation.reference.queue_model.queue_settings import (
    define_queue,
    define_with_metadata,
    define_with_options,
)
from raftq.chaos.simulation.reference.queue_model.redrives import start_redrive
from raftq.chaos.simulation.reference.queue_model.refusals import TOO_EARLY, UNKNOWN_QUEUE
from raftq.chaos.simulation.reference.queue_model.repeated_requests import cache_ids, subject_of
from raftq.chaos.simulation.reference.queue_model.rescheduling import reschedule_message
from raftq.chaos.simulation.reference.queue_model.schedules import apply_to_schedule, pause_or_resume_schedule
from raftq.chaos.simulation.reference.queue_model.signals import copy_signals, delete_signal, send_signal
from raftq.chaos.simulation.reference.queue_model.tokens import apply_to_token
from raftq.chaos.simulation.reference.queue_model.topics import apply_to_topic, publish
from raftq.chaos.simulation.reference.queue_model.transactions import transact_partitioned
from raftq.chaos.simulation.reference.queue_model.worker_limits import raise_limits
from raftq.chaos.simulation.reference.queue_state import Message, Queue
from raftq.queues import commands, replies, versions
from raftq.queues.commands import Ack, DefineQueue, Enqueue, Extend, Lease, Nack, QueueSettings, Redrive, Reject
from raftq.queues.features.retried_deletions import VARIANTS
from raftq.queues.repeated_requests import SDK_MARK
from raftq.queues.replies import Enqueued, Leased, Refused, Reply
from raftq.queues.reply_cache import SHARED_MS_MAX
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest
from raftq.replication.state_machine import Meta

#: Command types whose subclasses are cached under the base type in the reply cache. So a retry is recognized even if it
#: uses another variant of the same command.
_BASE_COMMANDS: Final = (
    Ack,
    Nack,
    commands.ReleaseLater,
    Extend,
    commands.Publish,
    commands.PurgeQueue,
    commands.LeaseGroups,
    Lease,
)


class Model(ModelState):
    """Applies commands to the model's state as the state machine would, and returns the same replies and effects."""

    def __init__(self) -> None:
        super().__init__()
        self.batches = Batches(partial(send_follow_up, self), lambda: self.version, self.partitioned)

    def apply(self, meta: Meta, command: commands.Command) -> tuple[Reply, list[replies.Effect]]:
        for queue in self.queues.values():
            queue.announce_all = False
        before = {
            key: (queue.settings.paused, len(queue.leasable()), queue.first_before_leased())
            for key, queue in self.queues.items()
        }
        leased_before = {queue: queue.leased_against_limit() for queue in self.queues.values()}
        reply = self.reply_to(meta, command)
        for queue, leased in leased_before.items():
            if (
                queue.leased_against_limit() < leased
            ):  # of several partitions, only the first with messages is announced
                waiting = (one for one in queue.partitions or [queue] if one.leasable() or one.first_before_leased())
                queue.announce_all = queue.announce_all or next(waiting, None) is queue
        return reply, self._effects(before)

    def _effects(self, before: dict[str, tuple[bool, int, set[Message]]]) -> list[replies.Effect]:
        """Return a `QueueReady` effect for each queue that has new leasable messages, sorted by queue key.

        A paused queue has no leasable messages, so all of its ready messages count as new when it is resumed.
        """
        effects: list[replies.Effect] = []
        for key, queue in sorted(self.queues.items()):
            was_paused, ready_before, first_before = before.get(key, (False, 0, set()))
            announce_all = was_paused or queue.announce_all
            more = len(queue.leasable()) > (0 if announce_all else ready_before)
            more = more or bool(queue.first_before_leased() - (set() if announce_all else first_before))
            if more and not queue.settings.paused and queue.allowance():
                effects.append(replies.QueueReady(key, queue.ready_now()))
        return effects

    def reply_to(self, meta: Meta, command: commands.Command) -> Reply:
        """Apply the command like `apply` and return its reply, but do not compute the effects."""
        if self.skip_after is not None and meta.index > self.skip_after:
            skip_ids(self, meta)
        self.lease_ms = meta.lease_ms
        for queue in self.queues.values():
            queue.now_ms = meta.wall_ms
            queue.retention_restarted_ms = self.retention_restarted_ms
        reply = self._apply_idempotently(meta, command)
        self.batches.after_command(meta)
        for queue in self.queues.values():
            queue.update_round_robin()
        self.message_options.after_command(self.queues.values())
        return reply

    def _apply_idempotently(self, meta: Meta, command: commands.Command) -> Reply:
        request = getattr(command, "request", None)
        if request is None:
            return apply_with_quarantines(self, meta, command)
        kind = next((base for base in _BASE_COMMANDS if isinstance(command, base)), type(command))
        if isinstance(command, commands.EnqueueCopies | commands.EnqueueAccepted):
            is_plain = isinstance(command, commands.EnqueuePlainCopies | commands.EnqueuePlainAccepted)
            kind = Enqueue if is_plain else commands.EnqueueWithOptions
        request_id = request.id
        if isinstance(command, commands.Transact):
            request_id = f"{command.namespace}\0{request_id}"
        if (target := self._cached_by_name(meta, command)) is not None:
            request_id = f"{target}\0{request_id}"
        if getattr(command, "queue", "") in self.partitioned and hasattr(command, "queue_number"):
            request_id = f"{command.queue_number}\0{request_id}"
        ids = cache_ids(self.version, request_id)
        known = self.requests if target is not None else self._reply_cache_for(command) or {}
        is_shared = self.version >= versions.SHARED_REPLIES and request.keep_ms <= SHARED_MS_MAX

        def find(name: str) -> queue_state.CachedReply | None:
            found = known.get((kind, name))
            return found if found is not None and found.expires_ms > meta.wall_ms else None

        cached = next(filter(None, map(find, ids.earlier)), None)
        if cached is not None and not (ids.attempt and find(ids.attempt)):
            if cached.subject not in (None, subject_of(self.version, command, cached.reply)):
                return Refused(replies.ID_REUSED)
            if ids.attempt:
                known[kind, ids.attempt] = cached._replace(
                    expires_ms=meta.wall_ms + request.keep_ms, is_shared=is_shared
                )
            repeated = msgspec.structs.replace(cached.reply)
            if isinstance(
                repeated, Enqueued | Leased | replies.Transacted | replies.Published | replies.ReplayStateSaved
            ):
                repeated.repeated = True
            return repeated
        reply = apply_with_quarantines(self, meta, command)
        cache = self.requests if target is not None else self._reply_cache_for(command)
        without_effect = (
            isinstance(reply, Refused)
            or (isinstance(reply, Leased) and not reply.ranges)
            or (isinstance(reply, replies.Transacted) and reply.failures)
        )
        if cache is not None and not without_effect:
            subject = subject_of(self.version, command, reply)
            for name in filter(None, (ids.own, ids.attempt)):
                cache[kind, name] = queue_state.CachedReply(meta.wall_ms + request.keep_ms, reply, is_shared, subject)
        return reply

    def _cached_by_name(self, meta: Meta, command: Any) -> str | None:
        """Return the name of the command's target, if the reply is cached by that name and outlives the target."""
        if isinstance(command, commands.PurgeQueue) and command.request is not None:
            ids = cache_ids(self.version, command.request.id)
            known = self._reply_cache_for(command) or {}
            earlier = [known.get((commands.PurgeQueue, key)) for key in (ids.own, ids.own.split(SDK_MARK)[0])]
            is_older = any(reply is not None and reply.expires_ms > meta.wall_ms for reply in earlier)
            return None if is_older or self.version < versions.RETRIED_DELETIONS else command.queue
        if type(command) not in VARIANTS.values():
            return None
        return " ".join(getattr(command, field, "") for field in ("topic", "queue", "schedule"))

    def _reply_cache_for(self, command: Any) -> queue_state.ReplyCache | None:
        """Return the reply cache of the command's queue, topic or cluster. None: the queue or topic does not exist."""
        if isinstance(command, commands.Transact | commands.SaveReplayState):
            return self.requests
        if isinstance(command, commands.Publish):
            topic = self.topics.get(command.topic)
            return None if topic is None else topic.requests
        owner = self.partitioned.get(command.queue) or self.queues.get(command.queue)
        return None if owner is None else owner.requests

    def dispatch(self, meta: Meta, command: Any, *, is_tick: bool = False) -> Reply:
        match command:
            case _ if type(command) in VARIANTS.values() and self.version < command.since:
                return self._refuse_early_variant(command)
            case TakeDigest():
                return replies.DigestTaken(meta.index)
            case SetVersion():
                before = self.version
                self.version = max(self.version, command.version)
                self.outcomes.records_history = self.version >= 10
                self.outcomes.dead_letter_stays_dead = self.version >= 11
                self.outcomes.names_error_queues = self.version >= versions.ERROR_QUEUES
                return replies.VersionSet(self.version, changed=self.version > before)
            case Incarnate():
                return incarnate(self, meta)
            case commands.SkipIds():
                if self.version < command.since:
                    return TOO_EARLY
                self.skip_after = meta.index
                return replies.IdSkipRequested()
            case commands.RestartRetention():
                if self.version < command.since:
                    return TOO_EARLY
                self.retention_restarted_ms = meta.wall_ms
                return replies.RetentionRestarted()
            case commands.Expire():
                return expire(self, meta, command.limit)
            case commands.Transact():
                return transact_partitioned(self, meta, command)
            case commands.DefineTopic() | commands.DeleteTopic() | commands.Subscribe() | commands.Unsubscribe():
                return apply_to_topic(self, meta, command)
            case commands.Publish():
                topic = self.topics.get(command.topic)
                if self.version < command.since:
                    return TOO_EARLY
                if refused := check_options(self, command):
                    return refused
                if topic is None:
                    return Refused("unknown_topic")
                return publish(self, meta, command, topic, is_from_producer=not is_tick)
            case commands.DefineSchedule() | commands.DeleteSchedule() | commands.Tick():
                return apply_to_schedule(self, meta, command)
            case commands.PauseSchedule() | commands.ResumeSchedule():
                return pause_or_resume_schedule(self, command)
            case commands.CreateToken() | commands.RevokeToken():
                return apply_to_token(self, meta, command)
            case commands.RecordBackup() | commands.ExpectNightlyBackups():
                return update_backups(self, meta, command)
            case commands.CreateBatch():
                breaks_order = strict_order.check_order_of_steps(self, command.then) is not None
                return (
                    TOO_EARLY
                    if self.version < command.since
                    else self.batches.create(meta, command, breaks_order=breaks_order)
                )
            case commands.MoveMessages():
                return move_messages(self, meta, command)
            case commands.CloseBatch():
                return TOO_EARLY if self.version < command.since else self.batches.close(meta, command)
            case commands.EnqueueWithOptions() if refused := check_options(self, command):
                return refused
            case commands.EnqueueCopies():
                return enqueue_copies(self, meta, command)
            case commands.EnqueueSingles() | commands.LeaseSingles() | commands.AckSingles() if (
                command.queue in self.partitioned
            ):
                return Refused("partitioned")
            case DefineQueue() | commands.DeleteQueue() if is_partition(self, command.queue):
                return Refused("partition")
            case commands.DefineQueueWithMetadata():
                return define_with_metadata(self, meta, command)
            case commands.SetArchiveMode() | commands.ForgetArchive():
                return change_archive(self, meta, command)
            case commands.KeepLogs():
                return keep_logs(self, command)
            case commands.SendSignal() | commands.DeleteSignal() | commands.CopySignals():
                return self._apply_to_signal(meta, command)
            case commands.CheckAttempts():
                return check_attempts(self, command)
            case commands.SaveReplayState():
                return TOO_EARLY if self.version < command.since else replies.ReplayStateSaved(command.value)
            case commands.PauseQueue():
                return pause_by_operator(self, meta, command)
            case commands.DefineQueueWithOptions():
                return define_with_options(self, meta, command)
            case commands.DeclareSettings():
                return declare(self, meta, command)
            case commands.RaiseLimits():
                return raise_limits(self, meta, command)
        partitioned = self.partitioned.get(command.queue)
        queue = self.queues.get(command.queue)
        if partitioned is not None:
            return apply_to_partitioned(self, meta, command, partitioned)
        if isinstance(command, DefineQueue):
            return define_queue(self, meta, command, queue)
        if queue is None and getattr(command, "auto_create", False):
            queue = create_queue(self, meta, command.queue, QueueSettings())
        return UNKNOWN_QUEUE if queue is None else self.apply_to_queue(meta, command, queue)

    def _refuse_early_variant(self, command: Any) -> Reply:
        queue = getattr(command, "queue", None)
        return UNKNOWN_QUEUE if queue is not None and queue not in self.queues else TOO_EARLY

    def _apply_to_signal(
        self, meta: Meta, command: commands.SendSignal | commands.DeleteSignal | commands.CopySignals
    ) -> Reply:
        if self.version < command.since:
            return TOO_EARLY
        key = self.partitioned[command.queue].keys[0] if command.queue in self.partitioned else command.queue
        queue = self.queues.get(key)
        queue = queue.partitions[0] if queue is not None and queue.partitions else queue
        if isinstance(command, commands.DeleteSignal):
            return replies.SignalDeleted(existed=False) if queue is None else delete_signal(command, queue)
        if isinstance(command, commands.CopySignals):
            return UNKNOWN_QUEUE if queue is None else copy_signals(self, meta, command, queue)
        return send_signal(self, meta, command, queue or create_queue(self, meta, key, QueueSettings()))

    def apply_to_queue(self, meta: Meta, command: Any, queue: Queue) -> Reply:
        match command:
            case Enqueue():
                is_from_producer = not isinstance(command, commands.EnqueueAccepted)
                refusal = check_new_messages(self, command.parts, queue, is_from_producer=is_from_producer)
                return refusal or store_with_options(self, meta, command, queue)
            case commands.EnqueueSingles():
                return coalesced.enqueue_one_by_one(self, meta, command, queue)
            case commands.LeaseSingles():
                return coalesced.lease_singles(self, meta, command, queue)
            case commands.AckSingles():
                return coalesced.ack_singles(self, meta, command, queue)
            case Lease():
                return lease_messages(self, meta, command, queue)
            case Ack() | Nack() | commands.Release() | Reject():
                return settle_messages(self, meta, command, queue)
            case Extend():
                return extend_leases(self, meta, command, queue)
            case commands.PauseGroup():
                return pause_group(self, meta, command, queue)
            case commands.SkipFailed():
                return strict_order.skip_failed(self, command, queue)
            case commands.DeleteQueue():
                return delete_queue(self, queue)
            case commands.PurgeQueue():
                return purge_queue(self, command, queue)
            case commands.DeleteMessage() | commands.CancelMessage():
                return remove_message(self, meta, command, queue)
            case commands.EditMessage():
                return edit_message(self, meta, command, queue)
            case commands.RescheduleMessage():
                return reschedule_message(self, meta, command)
            case commands.ManageMessages():
                return manage_messages(self, meta, command, queue)
            case Redrive():
                return start_redrive(self, meta, command, queue)
            case commands.CancelRedrive():
                if queue.redrive is None:
                    return Refused("unknown_redrive")
                if queue.redrive.due_ms is not None:
                    queue.redrive.end("cancelled", meta.wall_ms)
                return queue.redrive.info()
        raise AssertionError(command)

    def due(self, meta: Meta) -> bool:
        """Return whether any timer is due at the times in `meta`."""
        return bool(due_by_lease_time(self, meta) or due_by_wall_time(self, meta))

    def next_due(self) -> tuple[int | None, int | None]:
        """Return when the next timer is due on each of the two clocks: (monotonic lease clock, wall clock).

        A value is None if that clock has no timer.
        """
        for_ever = Meta(0, 0, 0, 1 << 63, 1 << 63)
        leases, others = (
            [due[0][0] for due in found]
            for found in (due_by_lease_time(self, for_ever), due_by_wall_time(self, for_ever))
        )
        return min(leases, default=None), min(others, default=None)

    def deliveries(self, leased: Leased) -> list[Message | None]:
        """Return the messages of a lease reply, in the order of the lease.

        For a retried request, a message that the lease no longer holds is replaced by None.
        """
        if not leased.repeated:
            return list(self.last_leased) if leased.ranges else []
        found = [queue for queue in self.queues.values() if queue.number == leased.queue_number]
        lease = found[0].leases.get(leased.lease_id) if found else None
        if lease is None:
            return [None] * sum(taken.count for taken in leased.ranges)
        return [slot.message if slot.state == "held" else None for slot in lease]
