"""The reference model: a simple, slow implementation of the queues, with which tests and the simulator compare the
state machine.

It has one object for each message and one list for each lease (see `queue_state`), stores nothing twice, and computes
every result by a scan. It has no tables, blocks, log entries or restarts, so it cannot share a bug in these with the
state machine. From `queues/` it uses the formats and the fixed limits, but no logic. Machine versions matter little
here: they differ in how tables are stored and in which commands are refused.

Each part of `Model` names the files of `queues/` that implement the same behaviour. The model's refusals have only a
reason, so pass real replies through `strip_details` before comparing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from raftq.chaos.simulation.reference import message_history_audit, queue_state
from raftq.chaos.simulation.reference.batch_model import Batch, Batches
from raftq.chaos.simulation.reference.message_options import ExpiringMessages, HeldDedupId, MessageOptions
from raftq.chaos.simulation.reference.queue_state import Message, Partitioned, Queue, RedriveState, Slot, Topic, size_of
from raftq.queues import commands, message_format, replies, retries
from raftq.queues.commands import (
    Ack,
    DefineQueue,
    Enqueue,
    EnqueuePart,
    Extend,
    InBatch,
    Lease,
    Nack,
    QueueSettings,
    Redrive,
    Reject,
)
from raftq.queues.expiry import OVERDUE_COST
from raftq.queues.features import message_options, redrives, tokens
from raftq.queues.features.batches.follow_up_backlog import FOLLOW_UP_COST
from raftq.queues.features.message_history import Cancel, Move
from raftq.queues.features.message_ttl import RECORD_COST, RECORD_COST_VERSION
from raftq.queues.features.queue_options import OPTIONS, OPTIONS_SINCE, RATE_MS
from raftq.queues.features.schedules.schedules import DUPLICATES_SKIPPED_VERSION, RepeatLimitRecord
from raftq.queues.features.topics import filters, publishing
from raftq.queues.features.unique_jobs import HELD_PREFIX
from raftq.queues.replies import DONE, GONE, Enqueued, Leased, OperationFailure, QueueDefined, Refused, Reply, Settled
from raftq.queues.reply_cache import SHARED_MS_MAX, SHARED_VERSION
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest
from raftq.replication.state_machine import Meta

#: Base commands that share their reply cache entries with the commands that extend them.
_BASE_COMMANDS: Final = (Ack, Nack, Extend, commands.Publish, commands.PurgeQueue, commands.LeaseGroups, Lease)
#: Settling command -> the outcome that it records in the message history.
_OUTCOMES: Final = {Ack: "acked", Nack: "failed", commands.Release: "released", Reject: "rejected"}
_TOO_EARLY: Final = Refused("conflict")
_UNKNOWN_QUEUE: Final = Refused("unknown_queue")
_INVALID: Final = Refused("invalid")


def strip_details(reply: Reply) -> Reply:
    """Return the reply with only the reason of each refusal, without the detail text, which the model
    does not produce.
    """
    if isinstance(reply, Refused):
        return msgspec.structs.replace(reply, detail="")
    if isinstance(reply, replies.Transacted):
        obstacles = [msgspec.structs.replace(obstacle, detail="") for obstacle in reply.failures]
        return msgspec.structs.replace(reply, failures=obstacles)
    if isinstance(reply, replies.ScheduleDefined):
        return msgspec.structs.replace(reply, state=strip_failure_details(reply.state))
    return reply


def strip_failure_details(state: replies.ScheduleState) -> replies.ScheduleState:
    """Return a schedule's state with only the reason of its last failure, without the detail text."""
    return msgspec.structs.replace(state, failure=state.failure.partition(":")[0])


class Model:
    def __init__(self) -> None:
        self.queues: dict[str, Queue] = {}
        self.topics: dict[str, Topic] = {}
        self.partitioned: dict[str, Partitioned] = {}
        self.outcomes = queue_state.Outcomes()
        #: Queue key -> the metadata that clients have stored with the queue.
        self.metadata: dict[str, dict[str, str]] = {}
        #: Schedule key -> (definition, state).
        self.schedules: dict[str, tuple[commands.Schedule, replies.ScheduleState]] = {}
        #: Schedule key -> (total ticks, ticks left), for schedules with a repeat limit.
        self.repeat_limits: dict[str, tuple[int, int]] = {}
        #: Keys of the schedules that an operator has paused.
        self.paused_schedules: set[str] = set()
        #: Token id -> (the command that created the token, wall time and log index of its creation).
        self.tokens: dict[str, tuple[commands.CreateToken, int, int]] = {}
        self.first_tokens: set[str] = set()
        #: The reply cache for transactions, which belong to no single queue.
        self.requests: queue_state.ReplyCache = {}
        self.batches = Batches(self._send_follow_up, lambda: self.version)
        self.message_options = MessageOptions()
        self.last_queue = self.last_lease = self.incarnation = 0
        self.version = 1
        #: Sequence number of a new queue's first message, and the log index after which a requested `SkipIds` takes
        #: effect.
        self.first_number = 1
        self.skip_after: int | None = None
        #: The messages that the most recent lease command delivered.
        self.last_leased: list[Message] = []

    def apply(self, meta: Meta, command: commands.Command) -> tuple[Reply, list[replies.Effect]]:
        for queue in self.queues.values():
            queue.announce_all = False
        before = {
            key: (queue.settings.paused, len(queue.leasable()), queue.first_before_leased())
            for key, queue in self.queues.items()
        }
        return self.reply_to(meta, command), self._effects(before)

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
            if more and not queue.settings.paused and queue.rate_allowance():
                effects.append(replies.QueueReady(key, queue.ready_now()))
        return effects

    def reply_to(self, meta: Meta, command: commands.Command) -> Reply:
        """Apply the command like `apply` and return its reply, but do not compute the effects."""
        if self.skip_after is not None and meta.index > self.skip_after:
            self._skip_ids(meta)
        for queue in self.queues.values():
            queue.now_ms = meta.wall_ms
        reply = self._apply_idempotently(meta, command)
        self.batches.after_command(meta)
        for queue in self.queues.values():
            queue.update_round_robin()
        self.message_options.after_command(self.queues.values())
        return reply

    def _apply_idempotently(self, meta: Meta, command: commands.Command) -> Reply:
        request = getattr(command, "request", None)
        if request is None:
            return self._dispatch(meta, command)
        kind = next((base for base in _BASE_COMMANDS if isinstance(command, base)), type(command))
        request_id = request.id
        if isinstance(command, commands.Transact):
            request_id = f"{command.namespace}\0{request_id}"
        if getattr(command, "queue", "") in self.partitioned and hasattr(command, "queue_number"):
            request_id = f"{command.queue_number}\0{request_id}"
        cached = (self._reply_cache_for(command) or {}).get((kind, request_id))
        if cached is not None and cached.expires_ms > meta.wall_ms:
            repeated = msgspec.structs.replace(cached.reply)
            if isinstance(repeated, Enqueued | Leased | replies.Transacted | replies.Published):
                repeated.repeated = True
            return repeated
        reply = self._dispatch(meta, command)
        cache = self._reply_cache_for(command)
        without_effect = (
            isinstance(reply, Refused)
            or (isinstance(reply, Leased) and not reply.ranges)
            or (isinstance(reply, replies.Transacted) and reply.failures)
        )
        if cache is not None and not without_effect:
            is_shared = self.version >= SHARED_VERSION and request.keep_ms <= SHARED_MS_MAX
            cache[kind, request_id] = queue_state.CachedReply(meta.wall_ms + request.keep_ms, reply, is_shared)
        return reply

    def _reply_cache_for(self, command: Any) -> queue_state.ReplyCache | None:
        """Return the reply cache of the queue, topic or cluster that the command addresses, or None if that does not
        exist.
        """
        if isinstance(command, commands.Transact):
            return self.requests
        if isinstance(command, commands.Publish):
            topic = self.topics.get(command.topic)
            return None if topic is None else topic.requests
        owner = self.partitioned.get(command.queue) or self.queues.get(command.queue)
        return None if owner is None else owner.requests

    def _dispatch(self, meta: Meta, command: Any) -> Reply:
        match command:
            case TakeDigest():
                return replies.DigestTaken(meta.index)
            case SetVersion():
                before, self.version = self.version, max(self.version, command.version)
                self.outcomes.records_history = self.version >= 10
                self.outcomes.dead_letter_stays_dead = self.version >= 11
                return replies.VersionSet(self.version, changed=self.version > before)
            case Incarnate():
                return self._incarnate(meta)
            case commands.SkipIds():
                if self.version < command.since:
                    return _TOO_EARLY
                self.skip_after = meta.index
                return replies.IdSkipRequested()
            case commands.Expire():
                return self._expire(meta, command.limit)
            case commands.Transact():
                return self._transact_partitioned(meta, command)
            case commands.DefineTopic() | commands.DeleteTopic() | commands.Subscribe() | commands.Unsubscribe():
                return self._apply_to_topic(meta, command)
            case commands.Publish():
                topic = self.topics.get(command.topic)
                if self.version < command.since:
                    return _TOO_EARLY
                if refused := self._check_options(command):
                    return refused
                return Refused("unknown_topic") if topic is None else self._publish(meta, command, topic)
            case commands.DefineSchedule() | commands.DeleteSchedule() | commands.Tick():
                return self._apply_to_schedule(meta, command)
            case commands.PauseSchedule() | commands.ResumeSchedule():
                return self._pause_or_resume_schedule(command)
            case commands.CreateToken() | commands.RevokeToken():
                return self._apply_to_token(meta, command)
            case commands.CreateBatch():
                return _TOO_EARLY if self.version < command.since else self.batches.create(meta, command)
            case commands.CloseBatch():
                return _TOO_EARLY if self.version < command.since else self.batches.close(meta, command)
            case commands.EnqueueWithOptions() if refused := self._check_options(command):
                return refused
            case DefineQueue() | commands.DeleteQueue() if self._is_partition(command.queue):
                return Refused("partition")
            case commands.DefineQueueWithMetadata():
                return self._define_with_metadata(meta, command)
            case commands.PauseQueue():
                return self._pause(meta, command)
            case commands.DefineQueueWithOptions():
                return self._define_with_options(meta, command)
        partitioned, queue = self.partitioned.get(command.queue), self.queues.get(command.queue)
        if partitioned is not None:
            return self._apply_to_partitioned(meta, command, partitioned)
        if isinstance(command, DefineQueue):
            return self._define(meta, command, queue)
        if queue is None and getattr(command, "auto_create", False):
            queue = self._create_queue(meta, command.queue, QueueSettings())
        return _UNKNOWN_QUEUE if queue is None else self._apply_to_queue(meta, command, queue)

    def _apply_to_queue(self, meta: Meta, command: Any, queue: Queue) -> Reply:
        match command:
            case Enqueue():
                return self._check_limits(command.parts, queue) or self._store_with_options(meta, command, queue)
            case Lease():
                return self._lease(meta, command, queue)
            case Ack() | Nack() | commands.Release() | Reject():
                return self._settle(meta, command, queue)
            case Extend():
                return self._extend(meta, command, queue)
            case commands.DeleteQueue():
                return self._delete_queue(queue)
            case commands.PurgeQueue():
                return self._purge(command, queue)
            case commands.DeleteMessage() | commands.CancelMessage():
                return self._remove_one(meta, command, queue)
            case commands.ManageMessages():
                return self._manage(meta, command, queue)
            case Redrive():
                return self._redrive(meta, command, queue)
            case commands.CancelRedrive():
                if queue.redrive is None:
                    return Refused("unknown_redrive")
                if queue.redrive.due_ms is not None:
                    queue.redrive.end("cancelled", meta.wall_ms)
                return queue.redrive.info()
        raise AssertionError(command)

    # Commands for restored clusters: features/control_commands.py, features/ids_after_restore.py

    def _incarnate(self, meta: Meta) -> Reply:
        released = 0
        for queue in self.queues.values():
            held = [(lease_id, slot) for lease_id, lease in queue.leases.items() for slot in lease]
            for lease_id, slot in [pair for pair in held if pair[1].state == "held"]:
                self._record_attempt(meta, queue, slot.message, lease_id, "released")
                queue.make_ready(slot.message)
                queue.counts["released"] += 1
                released += 1
            queue.leases.clear()
        self.incarnation += 1
        self.last_lease = max(self.last_lease + 2**32, min(meta.wall_ms, 2**42) * 1024)
        return replies.Incarnated(self.incarnation, released)

    def _skip_ids(self, meta: Meta) -> None:
        by_clock = max(2**32, min(meta.wall_ms, 2**42) * 1024)
        highest = max([self.first_number] + [queue.next_number for queue in self.queues.values()])
        self.first_number = by_clock if by_clock > highest else highest + 2**32
        for queue in self.queues.values():
            queue.next_number = self.first_number
        if self.last_queue <= 499_000_000:
            self.last_queue += 1_000_000
        self.last_lease = max(self.last_lease, by_clock)
        self.skip_after = None

    # Processing of due timers, in bounded steps: expiry.py

    def _expire(self, meta: Meta, limit: int) -> Reply:
        budget, done = limit, replies.Expired(0, 0, 0, more=False)
        bytes_left = retries.MOVED_BYTES_MAX
        for _, queue, which in self._due_by_lease_time(meta):
            if budget <= 0 or bytes_left <= 0:
                break
            if isinstance(which, str):
                moved = queue.windows[which].slide(meta.lease_ms)
                if not queue.windows[which].leased:
                    del queue.windows[which]
                queue.announce_all = queue.announce_all or not which
                budget -= 1 + (moved if which else 0)
                continue
            dead: list[Message] = []
            returned = self._expire_lease(meta, queue, which, budget, dead)
            budget -= max(returned, 1)
            done.leases += returned
            done.dead += len(dead)
            bytes_left -= size_of(dead) if queue.settings.dead_letter_queue else 0
            self._dead_letter(meta, queue, dead, "max_failures")
        while budget > 0 and bytes_left > 0 and (found := self._due_by_wall_time(meta)):
            _, owner, record = min(found, key=lambda due: due[0])
            budget -= 1
            if record is self.batches.backlog:
                budget -= FOLLOW_UP_COST * self.batches.send_next(meta) - 1
            elif isinstance(record, Batch):
                done.records_removed += owner.on_due(meta, record)
            elif isinstance(record, RedriveState):
                scanned, size = self._step_redrive(meta, owner, record, budget + 1)
                budget -= max(scanned - 1, 0)
                bytes_left -= size
            elif isinstance(record, Message) and self.message_options.is_overdue(owner, record, self.version):
                budget -= OVERDUE_COST - 1
                done.dead += 1
                bytes_left -= size_of([record])
                self._dead_letter(meta, owner, [record], "retention")
            elif isinstance(record, Message):
                owner.end_delay(record, record.due_ms, self.version)
                done.delays += 1
            elif isinstance(record, HeldDedupId):
                done.records_removed += self.message_options.check_held_id(owner, record)
            elif isinstance(record, Queue | ExpiringMessages):
                dead = self._select_expired(owner, record, budget + 1, bytes_left)
                budget -= max(len(dead) - 1, 0)
                if isinstance(record, ExpiringMessages) and self.version >= RECORD_COST_VERSION:
                    budget -= RECORD_COST
                done.dead += len(dead)
                bytes_left -= size_of(dead)
                self._dead_letter(meta, owner, dead, "retention")
                if isinstance(record, Queue):
                    record.reschedule_retention_check()
            else:
                del owner[record]
                done.records_removed += 1
        self.batches.expire()
        done.more = self.due(meta)
        return done

    def _delay_ms(self, queue: Queue, message: Message, requested_ms: int | None) -> int:
        """Return the delay of a message that returns from a lease.

        A message past its TTL waits 1 ms, for the next `Expire` to discard it.
        """
        return requested_ms or int(self.message_options.is_overdue(queue, message, self.version))

    def _select_expired(
        self, queue: Queue, which: Queue | ExpiringMessages, count: int, bytes_max: int
    ) -> list[Message]:
        """Return the ready messages that are past the queue's retention or past their TTL, up to `count` and
        `bytes_max`.
        """
        if isinstance(which, ExpiringMessages):
            found = [message for message in queue.in_state("ready") if message in which.messages]
        else:
            found = queue.past_retention()
        taken: list[Message] = []
        for message in found[:count]:
            if taken and size_of([*taken, message]) > bytes_max:
                break
            taken.append(message)
        if isinstance(which, ExpiringMessages) and len(taken) == len(found):
            which.check_ms = None
        return taken

    def _due_by_lease_time(self, meta: Meta) -> list[tuple[Any, Queue, int | str]]:
        """Return the timers that are due by lease time: lease deadlines, and windows of rate limits.

        Each item is (sort key, queue, lease id or group key). The sort key begins with the due time.
        """
        found: list[tuple[Any, Queue, int | str]] = []
        for queue in self.queues.values():
            for group, window in queue.windows.items():
                name = group.encode()
                found.append(((window.slides_ms, 0, queue.first_queue_number, len(name), name), queue, group))
            for lease_id, lease in queue.leases.items():
                ms = min(slot.deadline_ms for slot in lease)
                found.append(((ms, 1, queue.number, lease_id), queue, lease_id))
        return sorted((item for item in found if item[0][0] <= meta.lease_ms), key=lambda item: item[0])

    def _expire_lease(self, meta: Meta, queue: Queue, lease_id: int, limit: int, dead: list[Message]) -> int:
        lease = queue.leases[lease_id]
        passed = [slot for slot in lease if slot.deadline_ms <= meta.lease_ms]
        held = [slot for slot in passed if slot.state == "held"]
        for slot in held[:limit]:
            slot.state = "gone"
            self._record_attempt(meta, queue, slot.message, lease_id, "expired")
            last = _is_last_failure(queue, slot.message)
            slot.message.failures += 1
            slot.message.reason = ""
            queue.counts["expired"] += 1
            if last and not queue.drop(slot.message):
                dead.append(slot.message)
            elif not last:
                _requeue(meta, queue, slot.message, self._delay_ms(queue, slot.message, 0))
        later = [slot.deadline_ms for slot in lease if slot.deadline_ms > meta.lease_ms]
        if len(held) > limit:
            return limit
        if not later:
            del queue.leases[lease_id]
        for slot in passed if later else []:
            slot.deadline_ms = min(later)
        return len(held)

    def _due_by_wall_time(self, meta: Meta) -> list[tuple[Any, Any, Any]]:
        """Return the timers that are due by wall time, as (sort key, owner, record). The sort key begins with the due
        time.

        The record is a batch, a redrive, a delayed message, a queue with messages past retention, a record of
        `message_options`, or a key to delete from its owner, which is then a dict.
        """
        until = meta.wall_ms
        batches = [(ms, batch) for ms, batch in self.batches.due() if ms <= until]
        found: list[tuple[Any, Any, Any]] = [((ms, -3, batch.number), self.batches, batch) for ms, batch in batches]
        found += [((ms, 4), self.batches, self.batches.backlog) for ms, _ in self.batches.backlog[:1] if ms <= until]
        for queue in self.queues.values():
            for dedup_id, (ms, *_) in queue.dedup.items():
                if ms <= until:
                    found.append(((ms, 0, queue.first_queue_number, dedup_id.encode()), queue.dedup, dedup_id))
            if queue.redrive is not None and queue.redrive.due_ms is not None and queue.redrive.due_ms <= until:
                found.append(((queue.redrive.due_ms, -1, queue.number), queue, queue.redrive))
            if queue.retention_check_ms is not None and queue.retention_check_ms <= until:
                found.append(((queue.retention_check_ms, 1, queue.number), queue, queue))
            found += [(order, queue, option) for order, option in self.message_options.due(queue) if order[0] <= until]
            delayed = [(m.due_ms, m) for m in queue.messages if m.state == "delayed" and m.due_ms is not None]
            found += [((ms, 2, queue.number, m.sort_key), queue, m) for ms, m in delayed if ms <= until]
        caches = [(0, self.requests), *((queue.first_queue_number, queue.requests) for queue in self.queues.values())]
        caches += [(topic.number, topic.requests) for topic in self.topics.values()]
        caches += [(name.number, name.requests) for name in self.partitioned.values()]
        for number, requests in caches:
            for (kind, request_id), (ms, _, shares) in requests.items():
                if ms <= until and not shares:
                    order = ms, 3, number, kind.__struct_config__.tag, request_id.encode()  # type: ignore[attr-defined]
                    found.append((order, requests, (kind, request_id)))
        for token, _, _ in self.tokens.values():
            if token.expires_ms is not None and (ms := token.expires_ms + tokens.EXPIRED_KEPT_MS) <= until:
                found.append(((ms, -2, token.id), self.tokens, token.id))
        return found

    def due(self, meta: Meta) -> bool:
        """Return whether any timer is due at the times in `meta`."""
        return bool(self._due_by_lease_time(meta) or self._due_by_wall_time(meta))

    def next_due(self) -> tuple[int | None, int | None]:
        """Return the lease time and the wall time at which the next timer of each clock is due."""
        for_ever = Meta(0, 0, 0, 1 << 63, 1 << 63)
        leases, others = (
            [due[0][0] for due in found]
            for found in (self._due_by_lease_time(for_ever), self._due_by_wall_time(for_ever))
        )
        return min(leases, default=None), min(others, default=None)

    # Leasing and settling: leases.py, retries.py

    def _lease(self, meta: Meta, command: Lease, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        if command.groups is not None and queue.settings.max_leased_per_group is None:
            return _INVALID
        candidates = [m for m in queue.leasable() if command.groups is None or (m.group in command.groups and m.group)]
        uses_round_robin = queue.is_fair and command.groups is None
        candidates = queue.round_robin.order(candidates) if uses_round_robin else candidates
        before_leased = {}
        if isinstance(command, commands.LeaseGroups):
            before_leased = queue.before_leased() if command.groups is None else {}
            candidates = queue.with_groups(candidates, before_leased)
        taken: list[Message] = []
        for message in candidates[: min(command.max, queue.rate_allowance())]:
            if taken and size_of([*taken, message]) > command.max_bytes:
                break
            taken.append(message)
        if not taken or queue.settings.paused or command.replay_only:
            return Leased(queue.number, 0, [], 0)
        self.last_lease += 1
        self.last_leased = taken
        lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
        groups = Counter(message.group for message in taken)
        several = {group for group, count in groups.items() if count > 1}
        whole = isinstance(command, commands.LeaseGroups) and self.version >= 7
        for message in taken:
            message.state, message.position = "leased", None
            message.deliveries += 1
            message.leased_with_group = whole and queue.settings.max_leased_per_group == 1
            message.leased_with_group = message.leased_with_group and message.group in several | before_leased.keys()
        queue.counts["delivered"] += len(taken)
        del groups[""]
        for group, count in [("", len(taken)), *groups.items()]:
            queue.count_leased(group, meta.lease_ms, count)
        queue.round_robin.mark_served(taken if uses_round_robin else [])
        queue.update_round_robin()
        if command.settle:
            for message in taken:
                self._record_attempt(meta, queue, message, 0, "acked")
                queue.end(message, "acked")
                # With auto-ack, the state machine deletes progress and batch membership before the delivery is read.
                message.progress, message.part = b"", None
            queue.counts["acked"] += len(taken)
        else:
            queue.leases[self.last_lease] = [Slot(message, meta.lease_ms + lease_ms) for message in taken]
            if isinstance(command, commands.WorkerLease):
                queue.workers[self.last_lease] = queue_state.Worker(command.worker, meta.wall_ms, meta.wall_ms)
        return Leased(queue.number, self.last_lease, queue_state.ranges(taken), meta.wall_ms + lease_ms)

    def deliveries(self, leased: Leased) -> list[Message | None]:
        """Return the leased messages by slot. For a retried request, a slot that the lease no longer holds is None."""
        if not leased.repeated:
            return list(self.last_leased) if leased.ranges else []
        found = [queue for queue in self.queues.values() if queue.number == leased.queue_number]
        lease = found[0].leases.get(leased.lease_id) if found else None
        if lease is None:
            return [None] * sum(taken.count for taken in leased.ranges)
        return [slot.message if slot.state == "held" else None for slot in lease]

    def _settle(self, meta: Meta, command: Ack | Nack | commands.Release | Reject, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        named = list(_named_slots(command, queue))
        dead_letters = _dead_letters(
            command, queue, {slot for slots in named for slot in slots if slot and slot.state == "held"}
        )
        if size_of(dead_letters) > retries.MOVED_BYTES_MAX:
            return Refused("too_large")
        results: list[bytes] = []
        dead: list[Message] = []
        texts = command.results if isinstance(command, commands.AckWithResults) else []
        for at, slots in enumerate(named):
            good = ("held", "acked") if isinstance(command, Ack) else ("held",)
            results.append(bytes(DONE if slot is not None and slot.state in good else GONE for slot in slots))
            for slot in queue.leases.get(command.leases[at].lease_id, []):
                if slot in slots and slot.state == "held":
                    slot.state = "acked" if isinstance(command, Ack) else "gone"
                    result = texts[at][slots.index(slot)] if texts else b""
                    outcome = next(name for kind, name in _OUTCOMES.items() if isinstance(command, kind))
                    error = getattr(command, "reason", "")
                    self._record_attempt(meta, queue, slot.message, command.leases[at].lease_id, outcome, error)
                    if self._settle_one(meta, command, queue, slot.message, result):
                        dead.append(slot.message)
        reason = "max_failures" if isinstance(command, Nack) else "rejected"
        text = command.reason if isinstance(command, Reject) else ""
        self._dead_letter(meta, queue, dead, f"{reason}: {text}" if text else reason)
        return Settled(results)

    def _record_attempt(
        self, meta: Meta, queue: Queue, message: Message, lease_id: int, outcome: str, error: str = ""
    ) -> None:
        if self.version >= 10:
            message.history.append(
                message_history_audit.make_attempt(outcome, meta.wall_ms, queue.workers.get(lease_id), error)
            )

    def _settle_one(self, meta: Meta, command: Any, queue: Queue, message: Message, result: bytes) -> bool:
        """Settle one message. Return whether the caller must dead-letter it."""
        match command:
            case Ack():
                queue.end(message, "acked", result=result)
                queue.counts["acked"] += 1
                return False
            case Reject():
                queue.counts["rejected"] += 1
                return not queue.drop(message)
            case commands.Release():
                queue.counts["released"] += 1
                _requeue(meta, queue, message, self._delay_ms(queue, message, getattr(command, "delay_ms", 0)))
                return False
        queue.counts["nacked"] += 1
        last = _is_last_failure(queue, message)
        message.failures += 1
        message.reason = getattr(command, "reason", "")
        delay_ms, backoff = command.delay_ms, queue.settings.backoff
        if delay_ms is None and backoff is not None:
            delay_ms = backoff.initial_ms
            for _ in range(message.failures - 1):
                delay_ms = min(delay_ms * backoff.factor_milli // 1000, backoff.max_ms)
            delay_ms = min(delay_ms, backoff.max_ms)
        if queue.drop(message):
            return False
        delay_ms = self._delay_ms(queue, message, delay_ms)
        if isinstance(command, commands.NackToTail) and not last and not delay_ms:
            queue.put_behind(message)
        if not last:
            _requeue(meta, queue, message, delay_ms)
        return last

    def _extend(self, meta: Meta, command: Extend, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        lease_ms = queue.settings.lease_ms if command.lease_ms is None else command.lease_ms
        results, cancelled = [], []
        if isinstance(command, commands.ExtendLate) and command.queue_number == queue.number:
            self._resume_expired_leases(meta, command, queue)
        for named, slots in zip(command.leases, _named_slots(command, queue), strict=True):
            held = [slot for slot in slots if slot is not None and slot.state == "held"]
            results.append(bytes(DONE if slot in held else GONE for slot in slots))
            cancelled.append(bytes(slot is not None and slot in held and slot.message.cancelled for slot in slots))
            for slot in held:
                slot.message.progress = getattr(command, "progress", b"") or slot.message.progress
            # A settled slot is remembered until the deadline of the slot that was extended last.
            for slot in queue.leases[named.lease_id] if held else []:
                if slot in held or slot.state != "held":
                    slot.deadline_ms = meta.lease_ms + lease_ms
            if held and named.lease_id in queue.workers:
                queue.workers[named.lease_id].seen_ms = meta.wall_ms
        if isinstance(command, commands.ExtendAndReport):
            return replies.Extended(results, meta.wall_ms + lease_ms, cancelled if any(map(any, cancelled)) else [])
        return Settled(results, meta.wall_ms + lease_ms)

    def _resume_expired_leases(self, meta: Meta, command: commands.ExtendLate, queue: Queue) -> None:
        """For a late extension, give ready messages back to the expired lease that delivered them last."""
        if queue.settings.max_leased_per_group is not None:
            return
        for named, delivered in zip(command.leases, command.messages, strict=False):
            for at, identity in zip(named.slots, delivered, strict=False):
                ready = [m for m in queue.messages if m.state == "ready" and m.deliveries]
                message = next((m for m in ready if (m.priority, m.number, m.deliveries) == identity), None)
                if message is not None and at >= 0 and 0 < named.lease_id <= self.last_lease:
                    self._resume_lease(meta, command.worker, queue, named.lease_id, at, message)

    def _resume_lease(self, meta: Meta, worker: str, queue: Queue, lease_id: int, at: int, message: Message) -> None:
        lease, unknown = queue.leases.get(lease_id), Message(0, 0, b"", 0)
        if lease is None:
            lease, queue.workers[lease_id] = [], queue_state.Worker(worker, meta.wall_ms, meta.wall_ms)
        if all(slot.state != "held" for slot in lease):
            lease = [Slot(unknown, slot.deadline_ms, slot.state) for slot in lease]
            if lease_id in queue.workers:
                queue.workers[lease_id].name = worker
        lease += [Slot(unknown, meta.lease_ms, "gone") for _ in range(at + 1 - len(lease))]
        if lease[at].message.number not in (0, message.number):
            return
        lease[at] = Slot(message, meta.lease_ms)
        queue.leases[lease_id] = lease
        queue.leases = dict(sorted(queue.leases.items()))
        message.state, message.position = "leased", None
        message.failures, message.reason = max(message.failures - 1, 0), ""

    def _dead_letter(self, meta: Meta, queue: Queue, dead: list[Message], reason: str) -> None:
        """Move the messages to the dead-letter queue in this order, or discard them if there is none.

        They must not be leased.
        """
        key = queue.settings.dead_letter_queue
        for m in dead:
            queue.end(m, "dead", reason, is_dead_letter=key is not None)
            if key is None:
                queue.counts["discarded"] += 1
                continue
            queue.counts["dead_lettered"] += 1
            key = self.partitioned[key].keys[0] if key in self.partitioned else key
            target = self.queues.get(key) or self._create_queue(meta, key, QueueSettings())
            counted = m.failures, m.deliveries, m.enqueued_at_ms, meta.wall_ms
            origin = message_format.DeadLetter(queue.key, queue.number, m.priority, m.number, reason, *counted)
            data = message_format.for_move(m.data, origin, message_format.extension_of(m.data).redriven, m.nack_reason)
            self._add_moved(meta, target, data, (queue, m), origin)

    # Commands on individual messages: features/bulk_actions.py

    def _remove_one(self, meta: Meta, command: commands.DeleteMessage | commands.CancelMessage, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        message_id = command.queue_number, command.priority, command.number
        message = next((message for message in queue.messages if queue.id_of(message) == message_id), None)
        if message is None:
            return Refused("unknown_message")
        leased = message.state == "leased"
        if isinstance(command, commands.CancelMessageBy) and not any(
            isinstance(event, Cancel) for event in message.history
        ):
            message.history.append(Cancel(meta.wall_ms, command.by))
        if isinstance(command, commands.CancelMessage):
            message.cancelled = True
            if not leased:
                queue.drop(message)
            return replies.Cancelled(leased=leased)
        if leased:
            return Refused("leased")
        queue.remove(message, "deleted")
        return replies.MessageDeleted()

    def _manage(self, meta: Meta, command: commands.ManageMessages, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        if self._is_invalid_target(command.target, queue):
            return _INVALID
        named = {queue.id_of(message): message for message in queue.messages}
        found = [named.get(message_id) for message_id in command.messages]
        free = [message for message in found if message is not None and message.state != "leased"]
        if command.action == "redrive" and len(free) > 1 and size_of(free) > retries.MOVED_BYTES_MAX:
            return Refused("too_large")
        return replies.Managed(bytes(self._manage_one(meta, command, queue, message) for message in found))

    def _manage_one(self, meta: Meta, command: commands.ManageMessages, queue: Queue, message: Message | None) -> int:
        if message is None or message.state == "leased":
            return GONE if message is None else replies.LEASED
        if command.action == "make_ready":
            if message.state == "delayed":
                queue.end_delay(message, meta.wall_ms, self.version)
        elif command.action == "delete":
            queue.remove(message, "deleted")
        elif not self._redrive_one(meta, queue, Redrive(queue.key, command.target), message):
            return replies.NO_TARGET
        return DONE

    # Enqueue and deduplication: enqueue.py, dedup.py

    def _check_limits(self, parts: list[EnqueuePart], queue: Queue) -> Refused | None:
        """Return a refusal if the new messages, without duplicates, would exceed the queue's `max_messages` or
        `max_bytes`.
        """
        settings = queue.settings
        sizes, known = list[int](), set[str]()
        for _, part in queue_state.split_into_singles(parts):
            dedup_id = part.dedup_ids[0] if part.dedup_ids else None
            if dedup_id is None or (dedup_id not in known and self._find_duplicate(queue, dedup_id) is None):
                sizes.append(len(message_format.unpack(part.blob)[0]))
            known |= {dedup_id} if dedup_id is not None and self._dedup_applies(queue, dedup_id) else set()
        most = settings.max_messages, settings.max_bytes
        has = len(queue.messages), size_of(queue.messages)
        for limit, before, new in zip(most, has, (len(sizes), sum(sizes)), strict=True):
            if new and limit is not None and before + new > limit:
                return Refused("full")
        return None

    def _store(self, meta: Meta, parts: list[EnqueuePart], queue: Queue) -> Enqueued:
        stored = [
            (position, *self._store_one(meta, queue, part)) for position, part in queue_state.split_into_singles(parts)
        ]
        if len(parts) == 1 and parts[0].dedup_ids is None:
            priority, number, _ = stored[0][1]
            return Enqueued(queue.number, [(priority, number, len(stored))])
        if any(part.request_indexes for part in parts):
            stored.sort()
        positions, numbers = (
            [position_in_queue for _, position_in_queue, _ in stored],
            [number for *_, number in stored],
        )
        return Enqueued(
            queue.number, None, positions, queue_numbers=None if set(numbers) == {queue.number} else numbers
        )

    def _store_one(self, meta: Meta, queue: Queue, part: EnqueuePart) -> tuple[tuple[int, int, bool], int]:
        """Store one message. Return (priority, sequence number, is duplicate) and the queue number, which for a
        duplicate are the original's.
        """
        [data], settings = message_format.unpack(part.blob), queue.settings
        dedup_id = part.dedup_ids[0] if part.dedup_ids else None
        replace_key = part.replace_keys[0] if part.replace_keys else None
        if dedup_id is not None and self._dedup_applies(queue, dedup_id):
            if (first := self._find_duplicate(queue, dedup_id)) is not None:
                queue.counts["duplicates"] += 1
                return (first[0], first[1], True), first[2]
            if not dedup_id.startswith(HELD_PREFIX):
                expires_ms = meta.wall_ms + settings.dedup_window_ms
                queue.dedup[dedup_id] = (expires_ms, part.priority, queue.next_number, queue.number)
        if replace_key is not None:
            queue.replace(replace_key)
        message = Message(part.priority, queue.next_number, data, meta.wall_ms, replace_key=replace_key)
        delay_ms = settings.delay_ms if part.delay_ms is None else part.delay_ms
        if delay_ms > 0:
            message.state, message.due_ms = "delayed", meta.wall_ms + delay_ms
        queue.add(message)
        self.message_options.hold(queue, dedup_id, message)
        return (message.priority, message.number, False), queue.number

    @staticmethod
    def _dedup_applies(queue: Queue, dedup_id: str) -> bool:
        return queue.settings.dedup_window_ms > 0 or dedup_id.startswith(HELD_PREFIX)

    def _find_duplicate(self, queue: Queue, dedup_id: str) -> tuple[int, int, int] | None:
        """Return (priority, sequence number, queue number) of the earlier message with this dedup id, or None."""
        if not dedup_id.startswith(HELD_PREFIX):
            return queue.find_duplicate(dedup_id) if self._dedup_applies(queue, dedup_id) else None
        message = self.message_options.holder(queue, dedup_id)
        return None if message is None else (message.priority, message.number, queue.number)

    def _add_moved(
        self, meta: Meta, queue: Queue, data: bytes, origin: tuple[Queue, Message], move: message_format.DeadLetter
    ) -> None:
        """Add a dead letter or a redriven message to `queue`. `move` records its previous position, and why it left."""
        (before, older), is_redrive = origin, move.reason == redrives.REDRIVEN
        message = Message(older.priority, queue.next_number, data, meta.wall_ms)
        first, message_id = older.original_id or before.id_of(older), queue.id_of(message)
        message.original_id = self.outcomes.record_move(
            before.options.get("result_ms"), first, message_id, meta.wall_ms, is_redrive=is_redrive
        )
        message.part = older.part and older.part.on_move(is_redrive=is_redrive)
        message.progress = older.progress if self.version >= 10 else b""
        message.history = [*older.history, Move(move)] if self.version >= 10 else []
        queue.add(message)

    # Message options and batch workflows: features/message_options.py, features/batches/

    def _check_options(self, command: Enqueue | commands.Publish) -> Refused | None:
        if not isinstance(command, commands.EnqueueWithOptions | commands.PublishWithOptions):
            return None
        if self.version < command.since:
            return _TOO_EARLY
        refusals = (
            self.batches.refusal(option) if isinstance(option, InBatch) else self.message_options.refusal(option)
            for option, _ in _message_options(command)
        )
        return next((refused for refused in refusals if refused is not None), None)

    def _store_with_options(self, meta: Meta, command: Enqueue, queue: Queue) -> Enqueued:
        return self._attach_options_of_reply(command, self._store(meta, command.parts, queue))

    def _attach_options_of_reply(self, command: Any, reply: Enqueued) -> Enqueued:
        self._attach_options(command, reply.messages())
        return reply

    def _attach_options(self, command: Enqueue | commands.Publish, messages: list[tuple[int, int, int, bool]]) -> None:
        """Apply the command's options to its new messages, except those that the same command has replaced.

        `messages` has the form of `Enqueued.messages()`.
        """
        by_id = [(queue.id_of(message), message) for queue in self.queues.values() for message in queue.messages]
        live: dict[tuple[int, ...], Message] = dict(by_id)
        found = [None if duplicate else live.get((queue, *message_id)) for queue, *message_id, duplicate in messages]
        for option, positions in _message_options(command):
            selected = found if positions is None else [found[position] for position in positions]
            new = [message for message in selected if message is not None]
            if isinstance(option, InBatch):
                self.batches.join(option, new)
            else:
                self.message_options.attach(
                    option, {message_id: message for message_id, message in by_id if message in new}
                )

    def _send_follow_up(self, meta: Meta, key: str, part: EnqueuePart) -> Message:
        """Enqueue a follow-up message of a batch or chain.

        Queue limits do not apply, and a missing queue is created.
        """
        partitioned = self.partitioned.get(key)
        if partitioned is not None:
            shares, uses_round_robin = partitioned.split([part], partitioned.next_enqueue_partition)
            [key], partitioned.next_enqueue_partition = (
                shares,
                (partitioned.next_enqueue_partition + uses_round_robin) % len(partitioned.keys),
            )
        queue = self.queues.get(key) or self._create_queue(meta, key, QueueSettings())
        before = len(queue.leasable())
        self._store_one(meta, queue, part)
        queue.announce_all = queue.announce_all or len(queue.leasable()) > before
        return queue.messages[-1]

    # Queue metadata and options: features/metadata.py, features/queue_options.py

    def _define_with_metadata(self, meta: Meta, command: commands.DefineQueueWithMetadata) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        key = command.queue
        before, only = self.metadata.get(key, {}), command.only
        metadata: dict[str, str] | None = before
        if command.only_new and (key in self.queues or key in self.partitioned):
            only = []
        else:
            metadata = _merge_metadata(before, command.metadata)
        if metadata is None:
            return Refused("too_large")
        reply = self._dispatch(meta, DefineQueue(key, command.settings, command.create, only, command.partitions))
        if not isinstance(reply, QueueDefined):
            return reply
        assert reply.settings is not None
        self.metadata[key] = metadata
        if isinstance(command, commands.DefineQueueWithInitialOptions) and reply.created and command.partitions is None:
            self.queues[key].options = command.options
        return replies.QueueDefinedWithMetadata(reply.queue_number, reply.created, reply.settings, metadata)

    def _define_with_options(self, meta: Meta, command: commands.DefineQueueWithOptions) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        key = command.queue
        owner = self.partitioned.get(key) or self.queues.get(key)
        before = {} if owner is None else owner.options
        changes = {} if owner is not None and command.create and command.only is not None else command.options
        options = {name: value for name, value in sorted((before | changes).items()) if value is not None}
        for name, value in options.items():
            if self.version < OPTIONS_SINCE.get(name, 0):
                return _TOO_EARLY
            least, most = OPTIONS.get(name, (0, -1))
            if not least <= value <= most:
                return _INVALID
        if "fair" in options and (command.partitions is not None or key in self.partitioned):
            return _INVALID
        if "rate" in options or "group_rate" in options:
            if command.partitions is not None or key in self.partitioned:
                return _INVALID
            if "group_rate" in options and _new_settings(command, self.queues.get(key)).max_leased_per_group is None:
                return _INVALID
        if owner is not None:
            owner.options = options
        define = DefineQueue(key, command.settings, command.create, command.only, command.partitions)
        reply = self._dispatch(meta, define)
        if not isinstance(reply, QueueDefined):
            if owner is not None:
                owner.options = before
            return reply
        partitioned = self.partitioned.get(key)
        for queue in [self.queues[queue_key] for queue_key in (partitioned.keys if partitioned else [key])]:
            queue.announce_all = _rates(before) != _rates(options) or ("fair" in before) != ("fair" in options)
            queue.options = options
            queue.update_round_robin()
        if partitioned is not None:
            partitioned.options = options
        return replies.QueueDefinedWithOptions(reply.queue_number, reply.created, reply.settings, options)

    # Partitioned queues: features/partitions.py

    def _is_partition(self, key: str) -> bool:
        return key not in self.partitioned and any(key in partitioned.keys for partitioned in self.partitioned.values())

    def _partition_key(self, partitioned: Partitioned, number: int) -> str:
        return next((key for key in partitioned.keys if self.queues[key].number == number), partitioned.keys[0])

    def _apply_to_partitioned(self, meta: Meta, command: Any, partitioned: Partitioned) -> Reply:
        partitions = [self.queues[key] for key in partitioned.keys]
        match command:
            case Redrive() | commands.CancelRedrive() | commands.ManageMessages():
                return Refused("partitioned")
            case DefineQueue():
                return self._define_partitions(command, partitioned, partitions)
            case commands.DeleteQueue():
                count = sum(len(queue.messages) for queue in partitions)
                for queue in partitions:
                    self._delete_queue(queue)
                self._end_subscriptions(command.queue)
                del self.partitioned[command.queue]
                self.metadata.pop(command.queue, None)
                return replies.QueueDeleted(count)
            case commands.PurgeQueue():
                count = sum(len(queue.messages) for queue in partitions)
                purged = [self._purge(command, queue) for queue in partitions]
                return purged[0] if isinstance(purged[0], Refused) else replies.Purged(count)
            case Enqueue():
                return self._enqueue_partitioned(meta, command)
            case Lease():
                for at in range(partitioned.next_lease_partition, partitioned.next_lease_partition + len(partitions)):
                    reply = self._lease(meta, command, partitions[at % len(partitions)])
                    if isinstance(reply, Refused):
                        return reply
                    if isinstance(reply, Leased) and reply.ranges:
                        partitioned.next_lease_partition = (at + 1) % len(partitions)
                        return reply
                return Leased(partitioned.number, 0, [], 0)
        return self._apply_to_queue(meta, command, self.queues[self._partition_key(partitioned, command.queue_number)])

    def _create_partitions(self, meta: Meta, command: DefineQueue, count: int) -> Reply:
        key = command.queue
        if not 1 <= count <= 64:
            return _INVALID
        partitions = [f"{key}.{at}" for at in range(count)]
        if any(
            queue_key in self.queues or (queue_key != key and queue_key in self.partitioned)
            for queue_key in [key, *partitions]
        ):
            return Refused("partitions_fixed")
        if command.settings.dead_letter_queue in [key, *partitions] or _has_invalid_group_limit(command.settings):
            return _INVALID
        self.last_queue += 1
        self.partitioned[key] = Partitioned(self.last_queue, meta.index, partitions)
        for queue_key in partitions:
            self._create_queue(meta, queue_key, command.settings)
        return QueueDefined(self.partitioned[key].number, created=True, settings=command.settings)

    def _define_partitions(self, command: DefineQueue, partitioned: Partitioned, partitions: list[Queue]) -> Reply:
        if command.partitions not in (None, len(partitions)):
            return Refused("partitions_fixed")
        settings = _new_settings(command, partitions[0])
        if settings.dead_letter_queue in [command.queue, *partitioned.keys] or _has_invalid_group_limit(settings):
            return _INVALID
        if any(_toggles_group_limit(queue, settings) for queue in partitions):
            return Refused("not_empty")
        for queue in partitions:
            _apply_settings(queue, settings)
        return QueueDefined(partitioned.number, created=False, settings=settings)

    # Topics and subscriptions: features/topics/

    def _apply_to_topic(self, meta: Meta, command: Any) -> Reply:
        topic = self.topics.get(command.topic)
        match command:
            case commands.DefineTopicWithMetadata():
                return self._define_topic_with_metadata(meta, command, topic)
            case commands.DefineTopic():
                if command.partitions is not None and not 1 <= command.partitions <= 64:
                    return _INVALID
                created = topic is None
                if topic is None:
                    self.last_queue += 1
                    topic = self.topics[command.topic] = Topic(self.last_queue, meta.index)
                if command.partitions is not None:
                    topic.partitions = command.partitions
                return replies.TopicDefined(created, topic.published, topic.partitions)
            case commands.SubscribeDurable() if self.version < command.since:
                return _TOO_EARLY
            case commands.Subscribe():
                same_namespace = command.topic.partition("/")[0] == command.queue.partition("/")[0]
                if not same_namespace or self._filter_needs_newer_version(command.filter):
                    return _INVALID
        if topic is None:
            return Refused("unknown_topic")
        if isinstance(command, commands.DeleteTopic):
            del self.topics[command.topic]
            return replies.TopicDeleted(len(topic.subscriptions))
        if isinstance(command, commands.SubscribeDurable):
            return self._subscribe_durable(meta, command, topic)
        before = topic.subscriptions.pop(command.queue, None)
        if isinstance(command, commands.Unsubscribe):
            topic.durable.pop(command.queue, None)
            return Refused("unknown_subscription") if before is None else replies.TopicDeleted(1)
        if command.queue not in self.queues and command.queue not in self.partitioned:
            if topic.partitions is None:
                self._create_queue(meta, command.queue, QueueSettings())
            else:
                define = DefineQueue(command.queue, QueueSettings())
                reply = self._create_partitions(meta, define, topic.partitions)
                if isinstance(reply, Refused):
                    return reply
        topic.subscriptions[command.queue] = filters.parse(command.filter), before[1] if before else meta.index
        return replies.TopicDefined(created=before is None)

    def _subscribe_durable(self, meta: Meta, command: commands.SubscribeDurable, topic: Topic) -> Reply:
        before = topic.subscriptions.get(command.queue)
        if before is None and not command.create:
            return Refused("unknown_subscription")
        metadata = _merge_metadata(topic.durable.get(command.queue, {}), command.metadata)
        if not metadata:
            return _INVALID
        message_filter, index = before or (None, meta.index)
        if message_filter is None or command.replaces_filter:
            message_filter = filters.parse(command.filter)
        topic.subscriptions[command.queue], topic.durable[command.queue] = (message_filter, index), metadata
        return replies.TopicDefined(created=before is None)

    def _exists(self, key: str) -> bool:
        return key in self.queues or key in self.partitioned

    def _define_topic_with_metadata(
        self, meta: Meta, command: commands.DefineTopicWithMetadata, topic: Topic | None
    ) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        if topic is None and not command.create:
            return Refused("unknown_topic")
        metadata: dict[str, str] | None = {} if topic is None else topic.metadata
        if not (metadata and command.create):
            metadata = _merge_metadata(metadata or {}, command.metadata)
        if metadata is None:
            return Refused("too_large")
        reply = self._apply_to_topic(meta, commands.DefineTopic(command.topic, command.partitions))
        if isinstance(reply, Refused):
            return reply
        self.topics[command.topic].metadata = metadata
        return replies.TopicDefinedWithMetadata(metadata)

    def _publish(self, meta: Meta, command: commands.Publish, topic: Topic) -> Reply:
        """Enqueue into each subscribed queue the messages that its filter matches, each message as a separate
        `EnqueuePart`.
        """
        singles = queue_state.split_into_singles(command.parts)
        #: For each target queue: (queue, indexes of its messages in the request, the messages).
        plan: list[tuple[Queue, list[int], list[EnqueuePart]]] = []
        rotated: list[Partitioned] = []
        copies = 0
        for key, (message_filter, _) in sorted(topic.subscriptions.items()):
            metadata = topic.durable.get(key, {})
            if not self._exists(key):
                key = metadata.get(commands.DEAD_LETTERS, "")
                if not self._exists(key):
                    continue
            matching = [
                (position, part) for position, part in singles if _matches(message_filter, command, position, part)
            ]
            if isinstance(command, commands.PublishStripped) and command.metadata_name in metadata | self.metadata.get(
                key, {}
            ):
                matching = [
                    (position, queue_state.strip_attributes(part, command.attribute)) for position, part in matching
                ]
            partitioned = self.partitioned.get(key)
            shares = {key: matching} if matching else {}
            if partitioned is not None:
                unplaced = [
                    msgspec.structs.replace(part, request_indexes=[at]) for at, (_, part) in enumerate(matching)
                ]
                spread, uses_round_robin = partitioned.split(unplaced, partitioned.next_enqueue_partition)
                shares = {target: [matching[at] for at, _ in share] for target, share in spread.items()}
                rotated += [partitioned] if uses_round_robin else []
            copies += len(singles) * (1 if message_filter.matches_all else 2) + 2 * (len(command.parts) - 1)
            copies += 6 * len([*_message_options(command)])
            for target, share in shares.items():
                plan.append((self.queues[target], [position for position, _ in share], [part for _, part in share]))
                grouped = self.queues[target].settings.max_leased_per_group is not None
                copies += len(share) * (2 * grouped + 10 * (partitioned is not None))
                for _, part in share:
                    [dedup_id], [replace_key] = part.dedup_ids or [None], part.replace_keys or [None]
                    copies += 0 if dedup_id is None else 6 if dedup_id.startswith(HELD_PREFIX) else 1
                    copies += 0 if replace_key is None else 5
        if copies > publishing.COPIES_MAX:
            return Refused("too_large")
        for queue, _, _ in plan:
            whole = [part for target, _, parts in plan if target is queue for part in parts]
            if self._check_limits(whole, queue):
                return Refused("full", queue=queue.key)
        stored, duplicates = [0] * len(singles), [0] * len(singles)
        for queue, positions, parts in plan:
            messages = [(0, 0, 0, True)] * len(singles)
            for position, message in zip(positions, self._store(meta, parts, queue).messages(), strict=True):
                (duplicates if message[-1] else stored)[position] += 1
                messages[position] = message
            self._attach_options(command, messages)
        topic.published += len(singles)
        for partitioned in rotated:
            partitioned.next_enqueue_partition = (partitioned.next_enqueue_partition + 1) % len(partitioned.keys)
        return replies.Published(stored, duplicates if any(duplicates) else [])

    # Creating, changing, purging and deleting queues: definitions.py, features/purges.py

    def _create_queue(self, meta: Meta, key: str, settings: QueueSettings) -> Queue:
        self.last_queue += 1
        number = self.last_queue
        queue = self.queues[key] = Queue(key, number, settings, meta.index, self.outcomes, number, meta.wall_ms)
        queue.next_number = self.first_number
        return queue

    def _define(self, meta: Meta, command: DefineQueue, queue: Queue | None) -> Reply:
        if queue is None and not command.create:
            return _UNKNOWN_QUEUE
        if command.partitions is not None:
            return self._create_partitions(meta, command, command.partitions)
        settings = _new_settings(command, queue)
        if settings.dead_letter_queue == command.queue or _has_invalid_group_limit(settings):
            return _INVALID
        if queue is None:
            queue = self._create_queue(meta, command.queue, settings)
            return QueueDefined(queue.number, created=True, settings=settings)
        if _toggles_group_limit(queue, settings):
            return Refused("not_empty")
        if settings.max_leased_per_group is None and "group_rate" in queue.options:
            return _INVALID
        _apply_settings(queue, settings)
        return QueueDefined(queue.number, created=False, settings=settings)

    def _pause(self, meta: Meta, command: commands.PauseQueue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        reply = self._dispatch(meta, DefineQueue(*msgspec.structs.astuple(command)))
        if isinstance(reply, QueueDefined):
            partitioned = self.partitioned.get(command.queue)
            for key in partitioned.keys if partitioned else [command.queue]:
                self.queues[key].keeps_pause = self.queues[key].settings.paused
        return reply

    def _delete_queue(self, queue: Queue) -> Reply:
        self._orphan_parts(queue)
        del self.queues[queue.key]
        self.metadata.pop(queue.key, None)
        self._forget_outcomes(queue.number)
        self._end_subscriptions(queue.key)
        return replies.QueueDeleted(len(queue.messages))

    def _end_subscriptions(self, key: str) -> None:
        """Remove the subscriptions of a deleted queue, except for durable ones."""
        for topic in self.topics.values():
            if key not in topic.durable:
                topic.subscriptions.pop(key, None)

    def _purge(self, command: commands.PurgeQueue, queue: Queue) -> Reply:
        if self.version < command.since:
            return _TOO_EARLY
        if isinstance(command, commands.PurgeQueueAndIds):
            queue.dedup_from_number = queue.next_number
        count = len(queue.messages)
        if count:
            self._orphan_parts(queue)
            self.last_queue += 1
            self._forget_outcomes(queue.number)
            queue.number = self.last_queue
            queue.messages, queue.leases, queue.retention_check_ms = [], {}, None
            queue.redrive, queue.redrives = None, []
            queue.counts["removed"] += count
        return replies.Purged(count)

    def _orphan_parts(self, queue: Queue) -> None:
        self.batches.orphaned_parts += [message.part for message in queue.messages if message.part is not None]

    def _forget_outcomes(self, number: int) -> None:
        """Stop tracking outcomes under the message ids of this queue number, which are invalid after a
        purge or delete.
        """
        for message in [message for queue in self.queues.values() for message in queue.messages]:
            if message.original_id is not None and message.original_id[0] == number:
                message.original_id = None

    # Redrives of dead letters: features/redrives.py

    def _filter_needs_newer_version(self, message_filter: bytes) -> bool:
        return filters.parse(message_filter).since > self.version

    def _is_invalid_target(self, target: str | None, queue: Queue) -> bool:
        return target == queue.key or (target is not None and target not in self.queues)

    def _redrive(self, meta: Meta, command: Redrive, queue: Queue) -> Reply:
        if queue.redrive is not None and queue.redrive.due_ms is not None:
            return Refused("redrive_runs")
        if self._filter_needs_newer_version(command.filter) or self._is_invalid_target(command.target, queue):
            return _INVALID
        ready = len(queue.in_state("ready"))
        if queue.redrive is not None and self.version >= redrives.HISTORY_VERSION:
            queue.redrives = [queue.redrive.info(), *queue.redrives][: redrives.HISTORY_MAX]
        queue.redrive = RedriveState(command, meta.wall_ms, queue.next_number, ready, meta.wall_ms)
        return queue.redrive.info()

    def _step_redrive(self, meta: Meta, queue: Queue, redrive: RedriveState, scanned_max: int) -> tuple[int, int]:
        """Run one bounded step of a redrive. Return the number of messages scanned, and their size in bytes."""
        command = redrive.command
        if self.version >= 7 and command.target is not None and command.target not in self.queues:
            redrive.end("failed", meta.wall_ms)
            return 0, 0
        moves_max = redrives.SCANNED_MAX if command.per_second is None else max(command.per_second // 10, 1)
        scanned = size = moved = 0
        more = False
        for message in [
            m for m in queue.in_state("ready") if m.sort_key >= redrive.cursor and m.number < redrive.number_max
        ]:
            more = scanned >= min(scanned_max, redrives.SCANNED_MAX) or moved >= moves_max
            more = more or (scanned > 0 and size + len(message.data) > redrives.SCANNED_BYTES_MAX)
            if more:
                break
            scanned += 1
            size += len(message.data)
            redrive.cursor = (message.sort_key[0], message.sort_key[1] + 1)
            moved += self._redrive_one(meta, queue, command, message)
            if command.limit is not None and redrive.moved + moved >= command.limit:
                break
        redrive.moved += moved
        redrive.skipped += scanned - moved
        if not more:
            redrive.end("done", meta.wall_ms)
        else:
            due_ms, per_second = redrive.due_ms or 0, command.per_second
            throttled_ms = max(due_ms + moved * 1000 // per_second, meta.wall_ms - 1_000) if per_second and moved else 0
            redrive.due_ms = throttled_ms or meta.wall_ms + 1
        return scanned, size

    def _redrive_one(self, meta: Meta, queue: Queue, command: Redrive, message: Message) -> bool:
        unpacked = message_format.unpack_message(message.data)
        extension = unpacked.extension
        key = command.target or (extension.dead.queue if extension.dead else None)
        target = self.queues.get(key or "")
        matches = filters.parse(command.filter).matches(unpacked.attributes, unpacked.body)
        exhausted = command.redrives_max is not None and extension.redriven >= command.redrives_max
        if target is None or target is queue or exhausted or not matches:
            return False
        queue.messages.remove(message)
        queue.counts["redriven"] += 1
        data = message_format.for_move(message.data, None, extension.redriven + 1, message.nack_reason)
        counted = message.failures, message.deliveries, message.enqueued_at_ms, meta.wall_ms
        move = message_format.DeadLetter(queue.key, *queue.id_of(message), redrives.REDRIVEN, *counted)
        self._add_moved(meta, target, data, (queue, message), move)
        return True

    # Schedules and their ticks: features/schedules/

    def _apply_to_schedule(self, meta: Meta, command: Any) -> Reply:
        existing = self.schedules.get(command.schedule)
        if isinstance(command, commands.DefineSchedule):
            if self.version < command.since:
                return _TOO_EARLY
            definition = command.definition
            if definition.topic is not None and definition.topic not in self.topics:
                return Refused("unknown_topic")
            stays_paused = command.schedule in self.paused_schedules and not definition.paused
            definition = msgspec.structs.replace(definition, paused=definition.paused or stays_paused)
            before, state = existing or (definition, replies.ScheduleState())
            if state.next_ms is None or (before.cron, before.interval_ms) != (definition.cron, definition.interval_ms):
                state.next_ms = command.next_ms
            repeat = command.repeat if isinstance(command, commands.DefineScheduleWithRepeat) else None
            old_repeat, left = self.repeat_limits.pop(command.schedule, (None, 0))
            if repeat is not None:
                left = left if repeat == old_repeat else repeat
                self.repeat_limits[command.schedule] = repeat, left
            state.next_ms = None if definition.paused or (repeat and not left) else state.next_ms
            self.schedules[command.schedule] = definition, state
            if stays_paused:
                return self._schedule_changed_reply(command.schedule)
            if repeat is not None:
                return replies.ScheduleWithRepeatDefined(existing is None, msgspec.structs.replace(state), left)
            return replies.ScheduleDefined(existing is None, msgspec.structs.replace(state))
        if isinstance(command, commands.DeleteSchedule):
            if existing is None:
                return Refused("unknown_schedule")
            self.repeat_limits.pop(command.schedule, None)
            self.paused_schedules.discard(command.schedule)
            return replies.ScheduleDefined(False, self.schedules.pop(command.schedule)[1])
        if existing is None or existing[1].next_ms != command.due_ms:
            return replies.Ticked(0)
        definition, state = existing
        state.next_ms = command.next_ms
        state.skipped += command.skipped
        if command.at_ms is None:
            return replies.Ticked(state.passed)
        number = state.passed + 1
        tick_attributes = {"schedule": command.schedule.partition("/")[2], "tick": number, "tick_at_ms": command.at_ms}
        enqueued, duplicates = self._total("enqueued"), self._total("duplicates")
        reply = self._enqueue_tick(meta, definition, tick_attributes)
        state.failure = reply.reason if isinstance(reply, Refused) else ""
        sent_nothing = self._total("enqueued") == enqueued and self._total("duplicates") > duplicates
        if sent_nothing and self.version >= DUPLICATES_SKIPPED_VERSION:
            state.skipped += 1
            return replies.Ticked(number)
        state.last_ms = command.at_ms
        state.failed += bool(state.failure)
        state.ticks += not state.failure
        if command.schedule in self.repeat_limits and not state.failure:
            repeat, left = self.repeat_limits[command.schedule]
            self.repeat_limits[command.schedule] = repeat, left - 1
            state.next_ms = state.next_ms if left > 1 else None
        return replies.Ticked(number)

    def _total(self, name: str) -> int:
        return sum(queue.counts[name] for queue in self.queues.values())

    def _pause_or_resume_schedule(self, command: commands.PauseSchedule | commands.ResumeSchedule) -> Reply:
        key = command.schedule
        if self.version < command.since:
            return _TOO_EARLY
        if key not in self.schedules:
            return Refused("unknown_schedule")
        definition, state = self.schedules[key]
        if isinstance(command, commands.PauseSchedule):
            self.paused_schedules.add(key)
            state.next_ms = None
        elif definition.paused:
            if command.times != (definition.cron, definition.time_zone, definition.interval_ms):
                return Refused("conflict")
            self.paused_schedules.discard(key)
            state.next_ms = None if key in self.repeat_limits and not self.repeat_limits[key][1] else command.next_ms
        self.schedules[key] = msgspec.structs.replace(definition, paused=key in self.paused_schedules), state
        return self._schedule_changed_reply(key)

    def _schedule_changed_reply(self, key: str) -> Reply:
        definition, state = self.schedules[key]
        runs = (
            RepeatLimitRecord(self.repeat_limits[key][0], state.ticks + self.repeat_limits[key][1])
            if key in self.repeat_limits
            else None
        )
        return replies.ScheduleChanged(False, msgspec.structs.replace(state), definition, runs)

    def _enqueue_tick(self, meta: Meta, definition: commands.Schedule, tick_attributes: dict[str, Any]) -> Reply:
        [data] = message_format.unpack(definition.part.blob)
        attributes = msgspec.json.encode(
            msgspec.json.decode(message_format.unpack_message(data).attributes or b"{}") | tick_attributes
        )
        part = msgspec.structs.replace(
            definition.part, blob=message_format.pack([message_format.with_attributes(data, attributes)])
        )
        if definition.topic is not None:
            return self._dispatch(meta, commands.Publish(definition.topic, [part]))
        assert definition.queue is not None
        return self._dispatch(meta, Enqueue(definition.queue, [part], auto_create=True))

    # API tokens: features/tokens.py

    def _apply_to_token(self, meta: Meta, command: commands.CreateToken | commands.RevokeToken) -> Reply:
        existing = self.tokens.get(command.id)
        if isinstance(command, commands.RevokeToken):
            if existing is None:
                return Refused("unknown_token")
            del self.tokens[command.id]
            return replies.TokenRevoked(command.id)
        if self.version < (4 if any(grant.scope == "read" for grant in command.grants) else command.since):
            return _TOO_EARLY
        is_repeat = existing is not None and msgspec.structs.replace(existing[0], first=command.first) == command
        if is_repeat or (command.first and command.id in self.first_tokens):
            return replies.TokenCreated(command.id, created=False)
        if existing is not None:
            return Refused("conflict")
        if command.expires_ms is not None and command.expires_ms <= meta.wall_ms:
            return _INVALID
        full = len(self.tokens) >= tokens.TOKENS_MAX
        if full or (command.first and len(self.first_tokens) >= tokens.FIRST_TOKENS_MAX):
            return Refused("conflict")
        self.first_tokens |= {command.id} if command.first else set()
        self.tokens[command.id] = command, meta.wall_ms, meta.index
        return replies.TokenCreated(command.id)

    # Transactions, and enqueues into several partitions at once: features/transactions.py

    def _transact_partitioned(self, meta: Meta, command: commands.Transact) -> Reply:
        """Apply a transaction, after splitting its operations on partitioned queues into operations on their
        partitions.
        """
        operations: list[commands.Operation] = []
        #: For each resulting operation: the index of the original operation and, for an enqueue into a partition, the
        #: indexes of its messages in the original request.
        origins: list[tuple[int, list[int] | None]] = []
        turns = {key: partitioned.next_enqueue_partition for key, partitioned in self.partitioned.items()}
        for at, operation in enumerate(command.operations):
            partitioned = self.partitioned.get(operation.queue)
            if (
                partitioned is not None
                and isinstance(operation, Enqueue)
                and (refused := self._check_options(operation))
            ):
                return replies.Transacted([], [OperationFailure(at, refused.reason)])
            if partitioned is None:
                more: list[tuple[commands.Operation, list[int] | None]] = [(operation, None)]
            elif isinstance(operation, Enqueue):
                shares, uses_round_robin = partitioned.split(operation.parts, turns[operation.queue])
                turns[operation.queue] = (turns[operation.queue] + uses_round_robin) % len(partitioned.keys)
                more = [
                    (Enqueue(key, [part for _, part in share], auto_create=False), [position for position, _ in share])
                    for key, share in shares.items()
                ]
            else:
                key = self._partition_key(partitioned, operation.queue_number)
                more = [(msgspec.structs.replace(operation, queue=key), None)]
            operations += [item for item, _ in more]
            origins += [(at, by_position) for _, by_position in more]
        reply = self._transact(meta, msgspec.structs.replace(command, operations=operations))
        if not isinstance(reply, replies.Transacted):
            return reply
        if reply.failures:
            obstacles: dict[int, OperationFailure] = {}
            for obstacle in reply.failures:
                at = origins[obstacle.operation][0]
                obstacles.setdefault(at, msgspec.structs.replace(obstacle, operation=at))
            return replies.Transacted([], list(obstacles.values()))
        for key, partitioned in self.partitioned.items():
            partitioned.next_enqueue_partition = turns[key]
        enqueued: dict[int, Enqueued] = {}
        by_position: dict[int, list[tuple[int, tuple[int, int, int, bool]]]] = {}
        of_enqueues = [
            item for item, operation in zip(origins, operations, strict=True) if isinstance(operation, Enqueue)
        ]
        for (at, positions), item in zip(of_enqueues, reply.enqueued, strict=True):
            enqueued[at] = item
            if positions is not None:
                by_position.setdefault(at, []).extend(zip(positions, item.messages(), strict=True))
        for at, unordered in by_position.items():
            ordered = [message for _, message in sorted(unordered)]
            number = self.partitioned[command.operations[at].queue].number
            numbers = [message[0] for message in ordered]
            joined = Enqueued(number, None, [message[1:] for message in ordered], queue_numbers=numbers)
            enqueued[at] = self._attach_options_of_reply(command.operations[at], joined)
        return replies.Transacted(list(enqueued.values()))

    def _enqueue_partitioned(self, meta: Meta, command: Enqueue) -> Reply:
        """Enqueue into a partitioned queue, as a transaction over its partitions."""
        reply = self._transact_partitioned(meta, commands.Transact(command.queue.partition("/")[0], [command]))
        assert isinstance(reply, replies.Transacted)
        return Refused(reply.failures[0].reason) if reply.failures else reply.enqueued[0]

    def _transact(self, meta: Meta, command: commands.Transact) -> Reply:
        if any(not operation.queue.startswith(f"{command.namespace}/") for operation in command.operations):
            return _INVALID
        if obstacles := self._operation_failures(command) or self._full_queue_failures(command):
            return replies.Transacted([], obstacles)
        enqueues = [operation for operation in command.operations if isinstance(operation, Enqueue)]
        for key in [enqueue.queue for enqueue in enqueues]:
            if key not in self.queues:
                self._create_queue(meta, key, QueueSettings())
        done = replies.Transacted([])
        for operation in command.operations:
            queue = self.queues[operation.queue]
            if isinstance(operation, Enqueue):
                done.enqueued.append(self._store_with_options(meta, operation, queue))
            else:
                settled = self._settle(meta, operation, queue)
                assert isinstance(settled, Settled)
                assert not any(map(any, settled.results))
        return done

    def _operation_failures(self, command: commands.Transact) -> list[OperationFailure]:
        failures: list[OperationFailure] = []
        named: set[Slot] = set()
        dead: list[Message] = []
        created: set[str] = set()
        for at, operation in enumerate(command.operations):
            queue = self.queues.get(operation.queue)
            if self.version < operation.since:
                failures.append(OperationFailure(at, "conflict"))
            elif isinstance(operation, Enqueue):
                if refused := self._check_options(operation):
                    failures.append(OperationFailure(at, refused.reason))
                    continue
                created |= {operation.queue} if operation.auto_create else set()
                if queue is None and operation.queue not in created:
                    failures.append(OperationFailure(at, "unknown_queue"))
            elif queue is None:
                failures.append(OperationFailure(at, "unknown_queue"))
            else:
                results, held = [], set()
                for slots in _named_slots(operation, queue):
                    results.append(bytearray())
                    for slot in slots:
                        is_held = slot is not None and slot.state == "held" and slot not in named
                        results[-1].append(DONE if is_held else GONE)
                        if slot is not None and is_held:
                            named.add(slot)
                            held.add(slot)
                if any(map(any, results)):
                    failures.append(OperationFailure(at, "gone", "", [bytes(result) for result in results]))
                    continue
                dead += _dead_letters(operation, queue, held)
                if isinstance(operation, Nack | Reject) and size_of(dead) > retries.MOVED_BYTES_MAX:
                    failures.append(OperationFailure(at, "too_large"))
        return failures

    def _full_queue_failures(self, command: commands.Transact) -> list[OperationFailure]:
        enqueues = [
            (at, operation) for at, operation in enumerate(command.operations) if isinstance(operation, Enqueue)
        ]
        failures = []
        for at, enqueue in enqueues:
            together = [
                part for _, operation in enqueues if operation.queue == enqueue.queue for part in operation.parts
            ]
            queue = self.queues.get(enqueue.queue)
            if queue is not None and self._check_limits(together, queue):
                failures.append(OperationFailure(at, "full"))
        return failures


def _named_slots(command: Ack | Nack | commands.Release | Reject | Extend, queue: Queue) -> Iterator[list[Slot | None]]:
    """For each lease in the command, yield the slots that the command names. An unknown lease or slot gives None."""
    for named in command.leases:
        lease = queue.leases.get(named.lease_id, []) if command.queue_number == queue.number else []
        yield [lease[at] if 0 <= at < len(lease) else None for at in named.slots]


def _requeue(meta: Meta, queue: Queue, message: Message, delay_ms: int | None) -> None:
    """Make a message ready or delayed after its lease, or remove it if it was cancelled or replaced."""
    if not delay_ms:
        queue.make_ready(message)
    elif not queue.drop(message):
        message.state, message.due_ms = "delayed", meta.wall_ms + delay_ms


def _message_options(command: Any) -> Iterator[tuple[commands.MessageOption, list[int] | None]]:
    """Yield each message option of an enqueue or publish, with the request indexes of the messages that it applies to
    (None: all).
    """
    for chosen in (
        command.options if isinstance(command, commands.EnqueueWithOptions | commands.PublishWithOptions) else ()
    ):
        yield message_options.decode(chosen.option), chosen.request_indexes


def _matches(message_filter: filters.Filter, command: commands.Publish, position: int, part: EnqueuePart) -> bool:
    message = message_format.unpack_message(message_format.unpack(part.blob)[0])
    attributes = filters.parse_attributes(message.attributes)
    if isinstance(command, commands.PublishWithOptions):
        attributes |= filters.parse_attributes(command.filter_attributes.get(position, b""))
    return message_filter.matches_parsed(attributes, filters.parse_body(message.body))


def _is_last_failure(queue: Queue, message: Message) -> bool:
    settings = queue.settings
    most = settings.max_failures or (20 if settings.dead_letter_queue else None)
    return most is not None and message.failures + 1 >= most


def _dead_letters(command: Any, queue: Queue, held: set[Slot]) -> list[Message]:
    """Return the messages in the slots `held` that the command would move to the dead-letter queue."""
    if queue.settings.dead_letter_queue is None or not isinstance(command, Nack | Reject):
        return []
    return [slot.message for slot in held if isinstance(command, Reject) or _is_last_failure(queue, slot.message)]


def _merge_metadata(before: dict[str, str], changes: dict[str, str | None]) -> dict[str, str] | None:
    """Return the metadata after applying `changes`, or None if the result is too large."""
    merged = {name: text for name, text in sorted((before | changes).items()) if text is not None}
    return merged if len(msgspec.msgpack.encode(merged)) <= 64 * 1024 else None


def _rates(options: dict[str, int]) -> Any:
    """Return the rate limits in these queue options, for comparison. `rate_ms` is ignored unless a rate is set."""
    limited = options.get("rate"), options.get("group_rate")
    return limited, options.get("rate_ms", RATE_MS) if any(limited) else None


def _new_settings(command: DefineQueue, queue: Queue | None) -> QueueSettings:
    if queue is not None and queue.keeps_pause and command.only is None:
        return msgspec.structs.replace(command.settings, paused=True)
    """Return the settings that the queue will have after the command."""
    if queue is None or command.only is None:
        return command.settings
    changes = {name: getattr(command.settings, name) for name in command.only}
    return msgspec.structs.replace(queue.settings, **changes)


def _has_invalid_group_limit(settings: QueueSettings) -> bool:
    return settings.max_leased_per_group not in (None, *range(1, 1_001))


def _toggles_group_limit(queue: Queue, settings: QueueSettings) -> bool:
    """Return whether the new settings would turn `max_leased_per_group` on or off for a queue that has messages."""
    limited = queue.settings.max_leased_per_group is None, settings.max_leased_per_group is None
    return limited[0] != limited[1] and bool(queue.messages)


def _apply_settings(queue: Queue, settings: QueueSettings) -> None:
    old_retention_ms, queue.settings = queue.settings.retention_ms, settings
    queue.keeps_pause = queue.keeps_pause and settings.paused
    if settings.retention_ms != old_retention_ms:
        queue.reschedule_retention_check()
