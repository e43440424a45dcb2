"""Create a data folder in the current format that contains every command: `python -m tests.storage.formats`.

It writes `v<machine version>.tar.xz` next to this file: the environment of node n1 of cluster c1, a backup of it, and
everything that can be read from it. From then on, `tests/storage/test_formats.py` opens it. A released folder is never
created again. A new command or field needs a few lines in `Story`, and a new machine version, which gets a folder of
its own. `real_node.py` records the data of a released version instead.
"""

import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import lmdb
import msgspec

from raftq.node import identity
from raftq.queues import commands, message_format
from raftq.queues.commands import (
    DEAD_LETTERS,
    VERSION_MAX,
    Ack,
    AckSingles,
    AckWithResults,
    AppliedOption,
    Attempt,
    Backoff,
    CancelBatch,
    CancelMessage,
    CancelMessageBy,
    CancelMessages,
    CancelRedrive,
    CheckAttempts,
    CheckedSlots,
    CloseBatch,
    Command,
    CreateBatch,
    CreateToken,
    DefineQueue,
    DefineQueueWithInitialOptions,
    DefineQueueWithMetadata,
    DefineQueueWithOptions,
    DefineSchedule,
    DefineScheduleWithRepeat,
    DefineTopic,
    DefineTopicWithMetadata,
    DeleteMessage,
    DeleteQueue,
    DeleteSchedule,
    DeleteSignal,
    DeleteTopic,
    DeliveredMessage,
    EditMessage,
    Enqueue,
    EnqueuePart,
    EnqueueSingles,
    EnqueueWithOptions,
    ExpectNightlyBackups,
    Expire,
    ExpireTimers,
    Extend,
    ExtendAndReport,
    ExtendLate,
    ExtendWithReason,
    FollowUp,
    ForgetArchive,
    Grant,
    Guarded,
    InBatch,
    Lease,
    LeaseBy,
    LeaseGroups,
    LeaseGroupsBy,
    LeaseSingles,
    LiftQuarantine,
    ManageMessages,
    MessageOption,
    MoveMessages,
    Nack,
    NackToTail,
    NackWithReason,
    NackWithTraceback,
    PauseGroup,
    PauseQueue,
    PauseQueueBy,
    PauseSchedule,
    Publish,
    PublishStripped,
    PublishWithOptions,
    PurgeQueue,
    PurgeQueueAndIds,
    QueueSettings,
    RecordBackup,
    Redrive,
    Reject,
    RejectWithTraceback,
    Release,
    ReleaseAndPause,
    ReleaseLater,
    ReleaseWithReason,
    RequestKey,
    RestartRetention,
    ResumeSchedule,
    RevokeToken,
    SaveReplayState,
    Schedule,
    SendSignal,
    SetArchiveMode,
    SkipFailed,
    SkipIds,
    Slots,
    Subscribe,
    SubscribeDurable,
    Transact,
    Unsubscribe,
    Waits,
)
from raftq.queues.features.batches.follow_ups import SendCondition
from raftq.queues.features.message_ttl import Expires
from raftq.queues.features.queue_moves import SHORT_STEP_MESSAGES_MAX
from raftq.queues.features.replace_keys import FirstEnqueue
from raftq.queues.features.signals import SignalCopy
from raftq.queues.features.unique_jobs import PREFIXES, HoldsId
from raftq.queues.machine import Machine
from raftq.queues.records import SentLog
from raftq.queues.repeated_requests import sdk_request_id
from raftq.queues.replicated_machine import QueueMachine
from raftq.queues.versions import RELEASES
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.commands import Incarnate, SetVersion, TakeDigest, Void
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica_config import ReplicaConfig
from raftq.requests import DIED_ALONE, NOT_STARTED, STARTED_ONCE
from raftq.storage import digest, snapshot
from raftq.storage.environment import Environment
from raftq.storage.write_overlay import Overlay
from tests.queues.publish_helpers import matched
from tests.storage.formats import views
from tests.support import recordings

CLUSTER, NODE, ADDRESS = "c1", "n1", "127.0.0.1:27701"
JOBS, DEAD, KEPT, GONE = "default/jobs", "default/dead", "default/kept", "default/gone"
ORDERS, INVOICES, RED = "other/orders", "other/invoices", "default/red"
GROUPED, PARTED = "default/grouped", "default/parted"
WORK = "default/work"
EVENTS, OLD_EVENTS = "default/events", "default/old"
#: 2026-01-01. The clock of the data starts then.
WALL: Final = 1_767_225_600.0
MINUTE_MS: Final = 60_000
MONTH_MS: Final = 30 * 24 * 60 * MINUTE_MS


class Clock:
    """Starts at `WALL`, and can be moved forward."""

    def __init__(self) -> None:
        self._begun = time.monotonic()
        #: Seconds.
        self.ahead = 0.0

    def monotonic(self) -> float:
        return time.monotonic() - self._begun + self.ahead

    def wall(self) -> float:
        return WALL + self.monotonic()


class Story:
    """The commands, one in each entry."""

    def __init__(self, replica: RaftReplica, clock: Clock) -> None:
        self._replica, self._clock = replica, clock

    async def tell(self) -> None:
        await self._do(SetVersion(VERSION_MAX))
        await self._queues()
        await self._settled()
        await self._dead()
        await self._topics()
        await self._transacted()
        await self._removed()
        await self._managed()
        await self._redriven()
        await self._grouped()
        await self._partitioned()
        await self._scheduled()
        await self._tokens()
        await self._repeatable()
        await self._left()
        await self._held_by_workers()
        await self._ended()
        await self._failed_elsewhere()
        await self._within_rates()
        await self._continued()
        await self._with_options()
        await self._within_max_leased()
        await self._lasting()
        await self._in_batches()
        await self._backlog()
        await self._failed_chains()
        await self._fair()
        await self._extended_late()
        await self._checked_receipts()
        await self._aged()
        await self._paused()
        await self._paused_for_a_time()
        await self._quarantined()
        await self._archived()
        await self._moved()
        await self._coalesced()
        await self._coalesced_jobs()
        await self._cancelled_batch()
        await self._failed_fast()
        await self._outage()
        await self._tracebacks()
        await self._kept_lone_attempt()
        await self._expiry_reason()
        await self._single_starts()
        await self._withdrawn_starts()
        await self._full_dead_letters()
        await self._paused_groups()
        await self._stopped_groups()
        await self._moved_pause_and_signal()
        await self._revoked_attempts()
        await self._backups()
        await self._rescheduled()
        await self._dropped_result()
        await self._deployed()
        await self._declared()
        await self._linked_steps()
        await self._purged_chains()
        await self._cancelled_step()
        await self._named()
        await self._large()
        await self._do(SkipIds())
        await self._do(RestartRetention())
        sent = await self._do(
            Enqueue("default/edited", [EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"1")]))])
        )
        edit = sent.queue_number, 0, 1, "default/edited", message_format.pack_message(b"2", group=b"ada"), 3
        await self._do(EditMessage("default/edited", *edit, True, RequestKey("edit-1", 60 * MINUTE_MS)))
        waiting = message_format.pack_message(b"1", extension=message_format.Extension(wait_for="paid"))
        parts = [EnqueuePart(0, 60 * MINUTE_MS, message_format.pack([waiting]))]
        for queue in "default/waiting", "default/signalled":
            sent = await self._do(
                EnqueueWithOptions(queue, parts, options=[AppliedOption(msgspec.Raw(commands.encode(Waits())))])
            )
            await self._do(commands.ManageMessages(queue, "redrive", [(sent.queue_number, 0, 1)], "default/edited"))
        await self._do(
            SendSignal("default/signalled", "paid", b"false", 60 * MINUTE_MS, RequestKey("s-1", 60 * MINUTE_MS))
        )
        await self._do(DeleteSignal("default/waiting", "paid"))
        early = SignalCopy("early", b"1", 10**13, 1, True)
        await self._do(commands.CopySignals("default/signalled", [early], 1, True, "default/waiting"))
        await self._do(commands.MoveMessages("default/signalled", "default/signalled-moved"))
        restored = [AppliedOption(_raw(Waits())), AppliedOption(_raw(commands.RestoredWait("default/waiting")))]
        await self._do(EnqueueWithOptions("default/restored-wait", parts, options=restored))
        await self._do(
            commands.MoveSkippingSignals(
                "default/signalled", "default/restored-wait", RequestKey("m-2", 60 * MINUTE_MS)
            )
        )
        sent_parts = [EnqueuePart(0, None, message_format.pack([message_format.pack_message(b"1")]))]
        for attempt in 1, 1, 2:
            request = RequestKey(sdk_request_id("sqs 1", "content", attempt), 5 * MINUTE_MS)
            await self._do(Enqueue("default/forked", sent_parts, request))
        await self._matched_publish()
        await self._retried_deletions()
        await self._copies()
        await self._repairs()
        await self._compressed_bodies()
        await self._do(CreateBatch("default/monthly", [], MONTH_MS, MONTH_MS))
        await self._do(commands.CloseBatch("default/monthly"))
        await self._do(TakeDigest())

    async def _compressed_bodies(self) -> None:
        """A block with plain and compressed messages, and one with an outline."""
        for part in _part("small", "large " * 200, "small", group=b"ada"), _part("outlined " * 3_700):
            part.blob = message_format.compress_blob(part.blob)
            await self._do(Enqueue("default/compressed", [part]))

    async def _copies(self) -> None:
        """Copies with each outcome, and a moved message that keeps its first enqueue time."""
        name = "default/repaired"
        part = msgspec.structs.replace(_part("copy"), replace_keys=["price"], dedup_ids=["order"])
        await self._do(DefineQueue(name, QueueSettings()))
        copies = (1, "old", 5), (1, "old", 5), (2, "old", 4), (3, "old", 6), (4, "", 10**12), (5, "", 0)
        for index, (original, clock, at_ms) in enumerate(copies):
            origins = [commands.Origin(bytes([original]) * 24, FirstEnqueue(clock, at_ms), has_successor=not at_ms)]
            kind = commands.EnqueuePlainCopies if clock else commands.EnqueueCopies
            request = RequestKey(f"copy-{index}", 60 * MINUTE_MS)
            options = [AppliedOption(_raw(commands.CopiedProgress(b"1")))]
            await self._do(kind(name, [part], request, False, options, origins))
        await self._do(commands.MoveMessages(name, "default/repaired-moved"))

    async def _repairs(self) -> None:
        """A copy that replaces an older copy from its source, and a copy from another source that takes its key."""
        name = "default/restored"
        part = msgspec.structs.replace(_part("copy"), replace_keys=["price"], dedup_ids=["order"])
        await self._do(DefineQueue(name, QueueSettings()))
        for index, source in enumerate([name, name, "default/other"], 1):
            origin = commands.Origin(bytes([index]) * 24, FirstEnqueue("old", 10**13 + index * 60 * MINUTE_MS))
            original = commands.Original(10**13, (1, 0, 1), 5)
            request = RequestKey(f"repair-{index}", 60 * MINUTE_MS)
            await self._do(commands.EnqueueRepair(name, [part], request, False, [], [origin], source, True, [original]))

    async def _rescheduled(self) -> None:
        """A delayed message that has another due time than its two neighbours."""
        name = "default/reminders"
        sent = await self._do(Enqueue(name, [_part("a", "b", "c", delay_ms=MONTH_MS)]))
        position = sent.queue_number, 0, 2
        request = RequestKey("reschedule-1", 60 * MINUTE_MS)
        await self._do(commands.RescheduleMessage(name, position, name, position, MONTH_MS // 2, request))

    async def _dropped_result(self) -> None:
        """An outcome that says that its result is missing."""
        name = "default/reports"
        await self._do(DefineQueueWithOptions(name, QueueSettings(), options={"result_ms": MONTH_MS}))
        await self._do(Enqueue(name, [_part("a")]))
        number, lease = await self._lease(name, 1)
        request = RequestKey("dropped-1", 60 * MINUTE_MS)
        await self._do(commands.AckDroppedResults(name, number, [Slots(lease, [0])], request))

    async def _linked_steps(self) -> None:
        """Chains with stored outcomes: one has sent its next step, and a batch waits for the other's dead letter."""
        name = "default/linked"
        settings = QueueSettings(dead_letter_queue="default/linked-dead")
        await self._do(DefineQueueWithOptions(name, settings, options={"result_ms": MONTH_MS}))
        await self._do(CreateBatch(name, [], MONTH_MS, 0))
        task = _part("ship", attributes=b'{"kind":"ship","raftq_keeps_result":true}')
        chain = InBatch(None, [FollowUp(name, task, [_raw(InBatch(name))])])
        await self._do(EnqueueWithOptions(name, [_part("a", "b")], options=[AppliedOption(_raw(chain))]))
        number, lease = await self._lease(name, 2)
        await self._do(Ack(name, number, [Slots(lease, [0])]))
        await self._do(Reject(name, number, [Slots(lease, [1])]))

    async def _purged_chains(self) -> None:
        """A purged step, whose error callback is dropped, and the copy of a dead letter with its next step."""
        refund = FollowUp("default/refunds", _part("refund"), [_raw(SendCondition("failed"))])
        chain = AppliedOption(_raw(InBatch(None, [refund])))
        await self._do(EnqueueWithOptions("default/purged-steps", [_part("charge")], options=[chain]))
        await self._do(commands.PurgeQueue("default/purged-steps"))

        dead_step = AppliedOption(_raw(commands.DeadStep(None, [FollowUp("default/parcels", _part("ship"))])))
        await self._do(EnqueueWithOptions("default/dead-steps", [_part("charge")], options=[dead_step]))

    async def _cancelled_step(self) -> None:
        """A unique step that is cancelled, loses its id to a new job, and is acked. Only its error callback is sent."""
        name = "default/cancelled-steps"
        await self._do(DefineQueueWithOptions(name, QueueSettings(), options={"result_ms": MONTH_MS}))
        then = [FollowUp(name, _part("ship")), FollowUp(name, _part("refund"), [_raw(SendCondition("failed"))])]
        options = [AppliedOption(_raw(InBatch(None, then))), AppliedOption(_raw(HoldsId()))]
        charge = EnqueueWithOptions(name, [_part("charge", dedup_ids=[f"{PREFIXES['done']}ada"])], options=options)
        await self._do(charge)

        number, lease = await self._lease(name, 1)
        await self._do(CancelMessageBy(name, number, 0, 1, "ops"))
        await self._do(charge)
        await self._do(Ack(name, number, [Slots(lease, [0])]))

    async def _named(self) -> None:
        """Jobs with external ids: one is acked, one is an edited copy, and one is a dropped duplicate."""
        name = "default/named"
        await self._do(DefineQueueWithOptions(name, QueueSettings(), options={"result_ms": MONTH_MS}))
        parts = [_part("export", attributes=b'{"kind":"export","raftq_id":"row %d"}' % row) for row in range(4)]
        parts[1].dedup_ids = parts[2].dedup_ids = ["once"]
        await self._do(Enqueue(name, parts[:3]))
        number, lease = await self._lease(name, 1)
        await self._do(Ack(name, number, [Slots(lease, [0])]))
        await self._do(EditMessage(name, number, 0, 2, name, message_format.unpack(parts[3].blob)[0], 0))

    async def _deployed(self) -> None:
        """Limits that a worker has raised, and a delayed job that was offered to another release."""
        name = "default/deployed"
        await self._do(DefineQueue(name, commands.QueueSettings(dead_letter_queue="default/deployed-dead")))
        await self._do(commands.RaiseLimits(name, 32, MONTH_MS))
        sent = await self._do(Enqueue(name, [_part("a", "b")]))
        leased = await self._do(commands.Lease(name, 2))
        await self._do(
            commands.ReleaseLater(name, sent.queue_number, [commands.Slots(leased.lease_id, [0, 1])], delay_ms=MONTH_MS)
        )
        [first, _], _ = self._replica.stale().peek(name, "delayed", 2)
        offer = commands.Offer((sent.queue_number, first.priority, first.number), first.deliveries, first.due_ms)
        request = RequestKey("unfit-1", 60 * MINUTE_MS)
        assert (await self._do(commands.LeaseUnfit(name, 2, MONTH_MS, request, worker="new", offers=[offer]))).ranges
        await self._do(commands.LeaseUnfit(name, 1, None, request, 100, settle=True, replay_only=True))
        await self._do(DefineQueue(f"{name}-groups", QueueSettings(max_leased_per_group=1)))
        await self._do(commands.LeaseUnfit(f"{name}-groups", 1, None, request, groups=["ada"]))

    async def _declared(self) -> None:
        """Settings that workers have declared, for queues that had a backlog."""
        for name in "default/declared-order", "default/declared-limits":
            await self._do(DefineQueue(name, QueueSettings()))
            messages = [message_format.pack_message(b"1", group=group) for group in (b"ada", b"", b"bob", b"ada")]
            await self._do(Enqueue(name, [commands.EnqueuePart(0, None, message_format.pack(messages))]))

        await self._do(commands.DeclareSettings("default/declared-order", strict_order=True, fair=True))
        limits = {"max_leased": 5, "max_leased_per_group": 2, "rate": 100, "rate_ms": 65_000}
        await self._do(commands.DeclareSettings("default/declared-limits", **limits))
        await self._do(commands.DeclareSettings("default/declared-limits", max_leased=9, only_protects=True))

    async def _retried_deletions(self) -> None:
        """Cached replies that have outlived their queue, topic, subscription and schedule."""
        name, request = "default/short-lived", RequestKey("d-1", 5 * MINUTE_MS)
        schedule = Schedule(None, "UTC", 60 * MINUTE_MS, name, None, _part("tick"), paused=True)
        await self._do(DefineTopic(name))
        await self._do(Subscribe(name, name))
        await self._do(DefineSchedule(name, schedule, None))
        await self._do(commands.Redrive(name, "default/forked"))
        await self._do(commands.RunSchedule(name, Enqueue(name, [_part("run")], request)))
        await self._do(PurgeQueue(name, request))
        for command in (
            CancelRedrive(name),
            DeleteSchedule(name),
            commands.Unsubscribe(name, name),
            commands.DeleteTopic(name),
            commands.DeleteQueue(name),
        ):
            await self._do(commands.once(command, request))

    async def _do(self, command: Command) -> Any:
        return (await self._replica.propose(command)).reply

    async def _pass(self, seconds: float) -> None:
        """Let time pass, and everything that is due by then take effect."""
        self._clock.ahead += seconds
        await asyncio.sleep(0.5)

    async def _lease(self, queue: str, count: int, lease_ms: int | None = None) -> tuple[int, int]:
        """Return the queue number and the lease id."""
        leased = await self._do(Lease(queue, count, lease_ms))
        assert sum(taken.count for taken in leased.ranges) == count, leased
        return leased.queue_number, leased.lease_id

    async def _queues(self) -> None:
        settings = QueueSettings(
            lease_ms=10 * MINUTE_MS,
            dead_letter_queue=DEAD,
            max_failures=2,
            backoff=Backoff(1_000, 2_000, MINUTE_MS),
            max_messages=1_000,
            max_bytes=1_000_000,
        )
        await self._do(DefineQueue(JOBS, settings))
        await self._do(DefineQueue(JOBS, QueueSettings(max_messages=900), create=False, only=["max_messages"]))
        await self._do(DefineQueue(KEPT, QueueSettings(retention_ms=5 * MINUTE_MS, dead_letter_queue=DEAD)))
        await self._do(DefineQueueWithMetadata(RED, QueueSettings(), metadata={"tag.team": "red", "Policy": "{}"}))
        await self._do(
            DefineQueueWithMetadata(RED, QueueSettings(), create=False, only=["paused"], metadata={"Policy": None})
        )
        for only_new in (False, True):
            await self._do(DefineQueueWithMetadata("default/noted", QueueSettings(), partitions=2, only_new=only_new))
        await self._do(DefineQueue(INVOICES, QueueSettings(paused=True, delay_ms=100, dedup_window_ms=MINUTE_MS)))
        await self._do(Enqueue(JOBS, [_part("leased when the cluster was restored")]))
        await self._lease(JOBS, 1)
        await self._do(Incarnate())
        number, lease = await self._lease(JOBS, 1)
        await self._do(Ack(JOBS, number, [Slots(lease, [0])]))

    async def _settled(self) -> None:
        """Messages in line, returned, removed from the middle of a batch, and settled twice by one request."""
        await self._do(
            Enqueue(JOBS, [_part(*(f"job {at}" for at in range(40)))], RequestKey("enqueue-1", 60 * MINUTE_MS))
        )
        number, lease = await self._lease(JOBS, 30)
        await self._do(Ack(JOBS, number, [Slots(lease, [*range(10), 12, 14])], RequestKey("ack-1", 60 * MINUTE_MS)))
        await self._do(Nack(JOBS, number, [Slots(lease, [15])], 0))
        await self._do(Nack(JOBS, number, [Slots(lease, [16])], 365 * 24 * 60 * MINUTE_MS))
        again = RequestKey("nack-1", 60 * MINUTE_MS)
        await self._do(NackWithReason(JOBS, number, [Slots(lease, [21])], MINUTE_MS, again, "no answer"))
        await self._do(Release(JOBS, number, [Slots(lease, [17, 18])]))
        await self._do(Extend(JOBS, number, [Slots(lease, [19, 20])], 20 * MINUTE_MS))

    async def _dead(self) -> None:
        """Dead letters by reject, by nacks, by expired leases and by age."""
        await self._do(Enqueue(JOBS, [_part("rejected", "nacked", "left", priority=9, attributes=b'{"kind":"bad"}')]))
        number, lease = await self._lease(JOBS, 3, 1_000)
        await self._do(Reject(JOBS, number, [Slots(lease, [0])], "it cannot be read"))
        await self._do(Nack(JOBS, number, [Slots(lease, [1])]))
        await self._pass(2)
        number, lease = await self._lease(JOBS, 2, 1_000)
        await self._do(NackWithReason(JOBS, number, [Slots(lease, [0])], reason="no answer"))
        await self._do(Enqueue(KEPT, [_part("old", attributes=b'{"kind":"old"}')]))
        await self._pass(6 * 60)

    async def _topics(self) -> None:
        await self._do(DefineTopic(EVENTS))
        await self._do(DefineTopic(OLD_EVENTS))
        await self._do(Subscribe(EVENTS, RED, b'{"color":["red",{"prefix":"dark-"}]}'))
        await self._do(Subscribe(EVENTS, JOBS))
        await self._do(Subscribe(EVENTS, GONE))
        await self._do(Unsubscribe(EVENTS, GONE))
        both = [_part("red", attributes=b'{"color":"red"}'), _part("blue", attributes=b'{"color":"blue"}')]
        both = [msgspec.structs.replace(part, request_indexes=[at]) for at, part in enumerate(both)]
        await self._do(Publish(EVENTS, both, RequestKey("publish-1", 60 * MINUTE_MS)))
        await self._do(DeleteTopic(OLD_EVENTS))
        await self._do(DefineTopicWithMetadata(EVENTS, 3, metadata={"DisplayName": "Events", "Policy": "{}"}))
        await self._do(DefineTopicWithMetadata(EVENTS, metadata={"Policy": None}, create=False))
        await self._do(Subscribe(EVENTS, JOBS, b'{"color":[{"suffix":"lue"},{"anything_but":{"prefix":"b"}}]}'))
        await self._do(PublishStripped(EVENTS, both, RequestKey("publish-2", 60 * MINUTE_MS), "tag.team", "color"))
        with_ids = [msgspec.structs.replace(part, dedup_ids=[f"event-{at}"]) for at, part in enumerate(both)]
        await self._do(PublishStripped(EVENTS, with_ids, None, "sns.events.fifo", "color"))
        await self._do(Subscribe(EVENTS, JOBS, b'{"$or":[{"color":["blue"]},{"$body":{"text":[{"prefix":"cut"}]}}]}'))
        await self._do(Publish(EVENTS, [_part(r'{"text":"cut \ud83d"}')]))

    async def _transacted(self) -> None:
        await self._do(Enqueue(ORDERS, [_part("order 1", "order 2", "order 3")]))
        number, lease = await self._lease(ORDERS, 2, 10 * MINUTE_MS)
        settled = Ack(ORDERS, number, [Slots(lease, [0])])
        made = Enqueue(INVOICES, [_part("invoice 1", dedup_ids=["invoice-1"])])
        await self._do(Transact("other", [settled, made], RequestKey("transact-1", 60 * MINUTE_MS)))

    async def _removed(self) -> None:
        """Purged, deleted and replaced messages."""
        await self._do(Enqueue(RED, [_part("purged")]))
        await self._do(PurgeQueue(RED, RequestKey("purge-1", 60 * MINUTE_MS)))
        await self._do(Enqueue(RED, [_part("forgotten", dedup_ids=["red-1"])]))
        await self._do(PurgeQueueAndIds(RED, RequestKey("purge-2", 60 * MINUTE_MS)))
        await self._do(Enqueue(GONE, [_part("deleted with its queue")]))
        await self._do(SetArchiveMode(GONE, "no-bodies"))  # the mode outlives the queue
        await self._do(DeleteQueue(GONE))
        made = await self._do(Enqueue(RED, [_part("one", "two", "three", attributes=b'{"color":"red"}', delay_ms=0)]))
        [(priority, first, _)] = made.spans
        await self._do(DeleteMessage(RED, made.queue_number, priority, first + 1))
        for body in ("replaced", "newest"):
            await self._do(Enqueue(RED, [_part(body, replace_keys=["state"])]))

    async def _managed(self) -> None:
        """Chosen messages that are deleted, made ready and redriven."""
        made = await self._do(Enqueue(RED, [_part("deleted", "ready", "redriven", delay_ms=MINUTE_MS)]))
        [(priority, first, _)] = made.spans
        places = [(made.queue_number, priority, first + at) for at in range(3)]
        await self._do(ManageMessages(RED, "delete", places[:1]))
        await self._do(ManageMessages(RED, "make_ready", places[1:2]))
        await self._do(ManageMessages(RED, "redrive", places[2:], KEPT, RequestKey("manage-1", 60 * MINUTE_MS)))

    async def _redriven(self) -> None:
        """One cancelled redrive, one that ended, and one that is running."""
        await self._do(Redrive(DEAD, per_second=1, limit=3, redrives_max=2))
        await self._do(CancelRedrive(DEAD))
        await self._do(Redrive(DEAD, filter=b'{"kind":["bad"]}', limit=1, request=RequestKey("redrive-1", MINUTE_MS)))
        await self._pass(1)
        await self._do(Redrive(RED, target=KEPT, per_second=1))

    async def _grouped(self) -> None:
        """Messages with group keys: leased, blocked and returned; and one without a group key."""
        await self._do(DefineQueue(GROUPED, QueueSettings(lease_ms=10 * MINUTE_MS, max_leased_per_group=1)))
        for group in (b"customer 1", b"customer 2", b"customer 1", b""):
            await self._do(Enqueue(GROUPED, [_part("first", "second", group=group)]))
        await self._lease(GROUPED, 1)
        number, lease = await self._lease(GROUPED, 1)
        await self._do(Release(GROUPED, number, [Slots(lease, [0])]))
        again = RequestKey("groups-1", 60 * MINUTE_MS)
        whole = LeaseGroups(GROUPED, 2, 10 * MINUTE_MS, again, max_bytes=1_000, groups=["customer 2"])
        leased = await self._do(whole)
        assert sum(taken.count for taken in leased.ranges) == 2, leased
        await self._do(msgspec.structs.replace(whole, replay_only=True))
        await self._do(LeaseGroups(GROUPED, 1, settle=True))
        await self._do(Release(GROUPED, leased.queue_number, [Slots(leased.lease_id, [0])]))

    async def _partitioned(self) -> None:
        """Messages placed by group key and in turn, leased by the name."""
        await self._do(DefineQueue(PARTED, QueueSettings(lease_ms=10 * MINUTE_MS), partitions=3))
        for group in (b"customer 1", b"customer 2", b"", b""):
            await self._do(
                Enqueue(PARTED, [_part("first", "second", group=group)], RequestKey(f"{group!r}", MINUTE_MS))
            )
        leased = await self._do(Lease(PARTED, 2))
        await self._do(Ack(PARTED, leased.queue_number, [Slots(leased.lease_id, [0])]))

    async def _scheduled(self) -> None:
        """One schedule that has ticked, a paused one and a deleted one."""
        hourly = Schedule(None, "UTC", 60 * MINUTE_MS, ORDERS, None, _part("every hour"), "skip")
        daily = Schedule("0 6 * * *", "Europe/Berlin", None, None, EVENTS, _part("every day"), paused=True)
        await self._do(DefineSchedule("other/hourly", hourly, int(WALL * 1000)))
        await self._do(DefineSchedule("default/daily", daily, None))
        await self._do(DefineSchedule("default/gone", daily, None))
        await self._do(DeleteSchedule("default/gone"))
        await self._pass(0)

    async def _tokens(self) -> None:
        """A token for all namespaces, one that expires, a first one, and a revoked first one."""
        expires_ms = int(WALL * 1000) + 365 * 24 * 60 * MINUTE_MS
        grants = [Grant("produce", "orders.*"), Grant("consume", "jobs"), Grant("admin", "*"), Grant("read", "*")]
        await self._do(CreateToken("0000000000aa", b"\xaa" * 32, "all", "*", grants))
        await self._do(CreateToken("0000000000bb", b"\xbb" * 32, "worker", "default", grants[:1], expires_ms))
        for token in ("0000000000cc", "0000000000dd"):
            await self._do(CreateToken(token, b"\xcc" * 32, "first", "*", grants[2:3], first=True))
        await self._do(RevokeToken("0000000000dd"))

    async def _repeatable(self) -> None:
        """Fields that the other commands leave at their defaults."""
        again = RequestKey("again", 60 * MINUTE_MS)
        every = Schedule(None, "UTC", MINUTE_MS, JOBS, None, _part("every minute"))
        await self._do(DefineSchedule("default/minutely", every, int((WALL + self._clock.ahead) * 1000)))
        await self._pass(1)
        await self._do(DefineSchedule("default/minutely", msgspec.structs.replace(every, paused=True), None))
        await self._do(
            DefineScheduleWithRepeat("default/thrice", every, int((WALL + self._clock.ahead) * 1000), repeat=3)
        )
        await self._do(DefineTopic(EVENTS, partitions=2))
        await self._do(Enqueue(GROUPED, [_part(*"abcdef", group=b"customer 3")], auto_create=False))
        leased = await self._do(Lease(GROUPED, 1, request=again, max_bytes=1_000, groups=["customer 3"]))
        held = [Slots(leased.lease_id, [0])]
        await self._do(Lease(GROUPED, 1, request=again, replay_only=True))
        await self._do(Extend(GROUPED, leased.queue_number, held, MINUTE_MS, again))
        await self._do(Nack(GROUPED, leased.queue_number, held, 0, again))
        for settle in (Release, Reject):
            leased = await self._do(Lease(GROUPED, 1))
            await self._do(settle(GROUPED, leased.queue_number, [Slots(leased.lease_id, [0])], request=again))
        await self._do(Lease(GROUPED, 1, settle=True))
        await self._do(ExpireTimers(1))
        await self._do(Expire(7))

    async def _left(self) -> None:
        """Messages that stay: delayed, leased, with group keys, dedup ids and replace keys, in all priorities."""
        for priority in range(10):
            await self._do(Enqueue(ORDERS, [_part(f"of priority {priority}", priority=priority)]))
        await self._do(Enqueue(ORDERS, [_part("later", delay_ms=365 * 24 * 60 * MINUTE_MS), _part("x" * 5_000)]))
        await self._do(Enqueue(ORDERS, [_part("of a group", group=b"customer 7")]))
        await self._do(Enqueue(ORDERS, [_part("newest", replace_keys=["state"])]))
        await self._lease(ORDERS, 3, 10 * MINUTE_MS)

    async def _held_by_workers(self) -> None:
        """Leases that name their worker."""
        for kind, customer in ((LeaseBy, "customer 8"), (LeaseGroupsBy, "customer 9")):
            await self._do(Enqueue(GROUPED, [_part("first", "second", group=customer.encode())]))
            again = RequestKey(customer, 60 * MINUTE_MS)
            command = kind(GROUPED, 2, 10 * MINUTE_MS, again, 100_000, groups=[customer], worker="wörker 1")
            leased = await self._do(command)
            await self._do(msgspec.structs.replace(command, replay_only=True))
            await self._do(Extend(GROUPED, leased.queue_number, [Slots(leased.lease_id, [0])], 10 * MINUTE_MS))
            await self._do(kind(GROUPED, 1, settle=True))

    async def _ended(self) -> None:
        """Queues that keep how messages ended: acked with results, dead, redriven and cancelled; and work that goes
        on."""
        settings = QueueSettings(lease_ms=10 * MINUTE_MS, dead_letter_queue="default/failed", max_failures=1)
        await self._do(DefineQueueWithOptions(WORK, settings, options={"result_ms": MINUTE_MS}))
        await self._do(DefineQueueWithOptions(WORK, settings, create=False, only=[], options={"result_ms": MONTH_MS}))
        await self._do(
            DefineQueueWithOptions("default/works", settings, partitions=2, options={"result_ms": MINUTE_MS})
        )
        await self._do(Enqueue(WORK, [_part(*(f"work {at}" for at in range(12)), sender="shop")]))
        number, lease = await self._lease(WORK, 10)
        again = RequestKey("work-1", 60 * MINUTE_MS)
        with_results = AckWithResults(WORK, number, [Slots(lease, [0, 1])], again, [[b'{"total":3}', b""]])
        await self._do(with_results)
        one_more = AckWithResults(WORK, number, [Slots(lease, [2])], results=[[b'"%b"' % (b"r" * 5_000)]])
        await self._do(Transact("default", [one_more, Ack(WORK, number, [Slots(lease, [3])])]))
        await self._do(NackWithReason(WORK, number, [Slots(lease, [4, 5])], reason="no answer"))
        await self._do(Reject(WORK, number, [Slots(lease, [6])], "it cannot be read"))
        failed = await self._do(Lease("default/failed", 1))
        await self._do(Release("default/failed", failed.queue_number, [Slots(failed.lease_id, [0])]))
        await self._do(ManageMessages("default/failed", "redrive", [(failed.queue_number, 0, 1)]))
        held = [Slots(lease, [7, 8])]
        await self._do(ExtendAndReport(WORK, number, held, 20 * MINUTE_MS, again, b'{"done":5}'))
        for place in (9, 12):  # one is leased, one waits
            await self._do(CancelMessage(WORK, number, 0, place))
        for place in (10, 11):
            await self._do(CancelMessageBy(WORK, number, 0, place, "ops"))
        await self._do(ExtendAndReport(WORK, number, held))

    async def _failed_elsewhere(self) -> None:
        """An outcome whose error arose in another queue."""
        settings = QueueSettings(dead_letter_queue="default/strayed")
        await self._do(DefineQueueWithOptions("default/strays", settings, options={"result_ms": MONTH_MS}))
        await self._do(Enqueue("default/strays", [_part("stray")]))
        for queue in "default/strays", "default/strayed":
            number, lease = await self._lease(queue, 1)
            await self._do(Reject(queue, number, [Slots(lease, [0])], f"it failed in {queue}"))

    async def _within_rates(self) -> None:
        """A queue with rate limits, whose window has leases of two group keys. One of them is at its limit."""
        settings = QueueSettings(lease_ms=10 * MINUTE_MS, max_leased_per_group=5)
        options = {"rate": 9, "group_rate": 2, "rate_ms": 60 * MINUTE_MS}
        await self._do(DefineQueueWithOptions("default/slow", settings, options=options))
        for group, count in ((b"customer 1", 4), (b"customer 2", 1)):
            await self._do(Enqueue("default/slow", [_part(*"abcd"[:count], group=group)]))
        await self._lease("default/slow", 3)

    async def _within_max_leased(self) -> None:
        """Two partitions share a limit, so the second lease gets only one of its partition's messages."""
        await self._do(DefineQueueWithOptions("default/few", QueueSettings(), partitions=2, options={"max_leased": 3}))
        for partition, count in (("default/few.0", 2), ("default/few.1", 1)):
            await self._do(Enqueue(partition, [_part("a", "b")]))
            leased = await self._do(commands.Lease(partition, 2, 60 * MINUTE_MS))
            assert leased.ranges[0].count == count, leased
        await self._do(DefineQueueWithOptions("default/few", QueueSettings(), False, [], options={"max_leased": 9}))

    async def _continued(self) -> None:
        """A message that returns in a year, and a dead letter with the progress of its work."""
        await self._do(DefineQueue("default/later", QueueSettings(dead_letter_queue="default/failed")))
        await self._do(Enqueue("default/later", [_part("renew", "import")]))
        number, lease = await self._lease("default/later", 2)
        renewed, imported = [Slots(lease, [0])], [Slots(lease, [1])]
        again = RequestKey("later-1", 60 * MINUTE_MS)
        await self._do(ReleaseLater("default/later", number, renewed, again, 366 * 24 * 60 * MINUTE_MS))
        await self._do(ExtendAndReport("default/later", number, imported, progress=b'{"rows":500}'))
        await self._do(Reject("default/later", number, imported))

    async def _with_options(self) -> None:
        """Messages that expire, and that hold their dedup ids."""
        await self._do(DefineTopic("default/offers"))
        await self._do(Subscribe("default/offers", "default/offered"))
        options = [AppliedOption(_raw(option)) for option in (Expires(MINUTE_MS), HoldsId())]
        for until in PREFIXES.values():
            parts = [msgspec.structs.replace(_part("a", "b", "a"), dedup_ids=[f"{until}1", None, f"{until}1"])]
            again = RequestKey(f"offers-{until}", 60 * MINUTE_MS)
            await self._do(EnqueueWithOptions("default/offered", parts, again, False, options))
            await self._do(PublishWithOptions("default/offers", parts, again, "tag.team", "color", options))
        await self._lease("default/offered", 1)

    async def _lasting(self) -> None:
        """A subscription whose queue is missing, and messages that go to its dead-letter queue."""
        topic, missing = "default/news", "default/missing"
        await self._do(DefineTopic(topic))
        await self._do(DefineQueue("default/undelivered", QueueSettings()))
        notes: dict[str, str | None] = {DEAD_LETTERS: "default/undelivered", "sns.news": "raw"}
        filtered = b'{"$or":[{"color":["red"]},{"$body":{"size":[{"numeric":[">",1]}]}}]}'
        await self._do(SubscribeDurable(topic, missing, filtered, notes))
        await self._do(
            SubscribeDurable(topic, missing, metadata={"sns.news": None}, create=False, replaces_filter=False)
        )
        many = b'{"size":[%b]}' % b",".join(b"%d" % size for size in range(150))
        await self._do(SubscribeDurable(topic, "default/undelivered", many, {"sns.news": "raw"}))
        await self._do(PublishWithOptions(topic, [_part("a", "b")], filter_attributes={1: b'{"color":["red","blue"]}'}))

    async def _matched_publish(self) -> None:
        """A publish that carries its matches, from a FIFO topic into a queue whose dedup ids count within a group."""
        name = "default/ledger.fifo"
        accepts = b'{"$or":[{"color":["red"]},{"$body":{"n":[1]}}]}'
        metadata = {"DeduplicationScope": "messageGroup"}
        await self._do(commands.DefineQueueWithMetadata(name, QueueSettings(), metadata=metadata))
        await self._do(DefineTopic(name))
        await self._do(Subscribe(name, name, accepts))
        request = RequestKey("ledger", 5 * MINUTE_MS)
        options = [AppliedOption(_raw(Expires(60 * MINUTE_MS)))]
        seen = {0: b'{"color":"red"}', 1: b'{"color":"blue"}'}
        parts = [_part("a", "b", dedup_ids="ab")]
        await self._do(
            matched(PublishWithOptions(name, parts, request, "sns.ledger.fifo", "x", options, seen), accepts)
        )

    async def _in_batches(self) -> None:
        """One batch with parts and a dead letter, one that has ended and keeps results, and one that has failed."""
        dead = QueueSettings(lease_ms=10 * MINUTE_MS, dead_letter_queue="default/failed", max_failures=1)
        await self._do(DefineQueue("default/parts", dead))
        summary = FollowUp("default/summary", _part("summary"), [_raw(Expires(60 * MINUTE_MS))])
        for name, open_ms, dead_ends in (("done", MINUTE_MS, False), ("open", MONTH_MS, False), ("failed", 1, True)):
            await self._do(CreateBatch(f"default/{name}", [summary], open_ms, 60 * MINUTE_MS, dead_ends))
        chained = FollowUp("default/next", _part("null"), [_raw(InBatch("default/open"))], takes_result=True)
        for option in (InBatch("default/done"), InBatch("default/open", [chained]), InBatch(None, [chained])):
            await self._do(
                EnqueueWithOptions(
                    "default/parts", [_part("a", "b", "c")], options=[AppliedOption(_raw(option), [0, 1])]
                )
            )
        number, lease = await self._lease("default/parts", 5)
        acked, results = [Slots(lease, [0, 1, 3])], [[b'{"rows":3}', b"", b"7"]]
        await self._do(AckWithResults("default/parts", number, acked, results=results))
        await self._do(Reject("default/parts", number, [Slots(lease, [4])]))
        await self._do(CloseBatch("default/done"))
        await self._pass(0)

    async def _backlog(self) -> None:
        """One ack ends so many chains that a later step sends the last messages."""
        chain = InBatch(None, [FollowUp("default/followers", _part("next"))] * 10)
        await self._do(DefineQueueWithOptions("default/chains", QueueSettings(), options={"result_ms": MONTH_MS}))
        await self._do(
            EnqueueWithOptions("default/chains", [_part(*["first"] * 22)], options=[AppliedOption(_raw(chain))])
        )
        number, lease = await self._lease("default/chains", 22)
        await self._do(Ack("default/chains", number, [Slots(lease, list(range(22)))]))
        await self._pass(0)
        await self._do(PurgeQueue("default/followers"))
        await self._pass(0)

    async def _failed_chains(self) -> None:
        """Chains with a failure message after their second step: one continues, one stops, and one waits."""
        apology = FollowUp("default/apologies", _part("sorry"), [_raw(SendCondition("failed"))])
        chain = InBatch(None, [FollowUp("default/parcels", _part("ship"), [_raw(InBatch(None, [apology]))])])
        await self._do(
            EnqueueWithOptions("default/charges", [_part("a", "b", "c")], options=[AppliedOption(_raw(chain))])
        )
        number, lease = await self._lease("default/charges", 2)
        await self._do(Ack("default/charges", number, [Slots(lease, [0])]))
        await self._do(Reject("default/charges", number, [Slots(lease, [1])]))

    async def _fair(self) -> None:
        """A queue whose groups take turns, with a message behind others, and one that becomes fair later."""
        settings, fair = QueueSettings(lease_ms=10 * MINUTE_MS), {"fair": 1}
        await self._do(DefineQueueWithInitialOptions("default/fair", settings, options=fair))
        await self._do(DefineQueueWithInitialOptions("default/fair", settings, False, ["paused"], options=fair))
        await self._do(
            DefineQueueWithInitialOptions("default/rated", settings, partitions=2, only_new=True, options={"rate": 9})
        )
        for group, count in ((b"customer 1", 6), (b"customer 2", 2), (b"", 1)):
            await self._do(Enqueue("default/fair", [_part(*"abcdef"[:count], group=group)]))
        number, lease = await self._lease("default/fair", 3)
        again = RequestKey("fair-1", 60 * MINUTE_MS)
        await self._do(NackToTail("default/fair", number, [Slots(lease, [0])], 0, again))
        await self._do(Release("default/fair", number, [Slots(lease, [1])]))
        await self._do(Enqueue("default/line", [_part("first", "second", group=b"customer 1")]))
        await self._do(DefineQueueWithOptions("default/line", settings, options=fair))

    async def _aged(self) -> None:
        """Messages whose delay has ended, ahead of an older one that was released."""
        await self._do(DefineQueue("default/reminders", QueueSettings(retention_ms=MONTH_MS)))
        later = msgspec.structs.replace(_part("first", "second"), delay_ms=1_000)
        await self._do(Enqueue("default/reminders", [later, _part("at once")]))
        number, lease = await self._lease("default/reminders", 1)
        await self._do(Release("default/reminders", number, [Slots(lease, [0])]))
        await self._pass(2)

    async def _paused(self) -> None:
        """A queue and a schedule that stay paused when they are defined again, and others that were resumed."""
        await self._do(PauseQueue("default/refunds", QueueSettings(paused=True), partitions=2))
        await self._do(DefineQueue("default/refunds", QueueSettings(), False, ["paused"]))
        await self._do(DefineQueue("default/payouts", QueueSettings()))
        await self._do(PauseQueue("default/payouts", QueueSettings(paused=True), False, ["paused"]))
        await self._do(DefineQueue("default/payouts", QueueSettings(max_failures=5)))
        monthly = Schedule(None, "UTC", MONTH_MS, JOBS, None, _part("every month"))
        next_ms = int((WALL + self._clock.ahead) * 1000) + MONTH_MS
        for name in ("default/billing", "default/resumed"):
            await self._do(DefineSchedule(name, monthly, next_ms))
            await self._do(PauseSchedule(name))
            await self._do(DefineSchedule(name, monthly, next_ms))
        await self._do(ResumeSchedule("default/resumed", monthly.times, next_ms))

    async def _paused_for_a_time(self) -> None:
        """Queues that an operator and a worker have paused for a time, and others whose pause is over."""
        paused = QueueSettings(paused=True)
        await self._do(PauseQueueBy("default/exports", paused, by="ops", duration_ms=MONTH_MS))
        await self._do(PauseQueueBy("default/shards", paused, partitions=2, duration_ms=1_000))
        await self._do(PauseQueueBy("default/payouts", paused, False, ["paused"], by="ops"))
        for name, pause_ms in (("crm", 60 * MINUTE_MS), ("mail", 1_000)):
            await self._do(Enqueue(f"default/{name}", [_part("throttled")]))
            leased = await self._do(LeaseBy(f"default/{name}", 1, worker="worker 1"))
            held, again = [Slots(leased.lease_id, [0])], RequestKey("pause-1", 60 * MINUTE_MS)
            await self._do(ReleaseAndPause(f"default/{name}", leased.queue_number, held, again, 500, pause_ms))
        await self._pass(2)

    async def _paused_groups(self) -> None:
        """Groups that an operator and a worker have paused, and a group whose pause is over."""
        name = "default/customers"
        await self._do(DefineQueue(name, QueueSettings(max_leased_per_group=4)))
        for group in (b"acme", b"initech", b"globex"):
            await self._do(Enqueue(name, [_part("first", "second", group=group)]))
        leased = await self._do(LeaseBy(name, 1, worker="worker 1"))
        held = [Slots(leased.lease_id, [0])]
        await self._do(PauseGroup(name, "acme", "extend", 60 * MINUTE_MS, "", leased.queue_number, held))
        await self._do(PauseGroup(name, "initech", "pause", by="ops"))
        await self._do(PauseGroup(name, "globex", "pause", 1_000, "ops"))
        await self._pass(2)

    async def _stopped_groups(self) -> None:
        """A group that has stopped, one whose failed job has returned to its place, and one that has skipped it."""
        name = "default/ledger"
        settings = QueueSettings(dead_letter_queue="default/ledger.failed")
        await self._do(DefineQueueWithOptions(name, settings, options={"strict_order": 1}))
        for group in (b"returned", b"stopped", b"skipped"):
            await self._do(Enqueue(name, [_part("order", "pay", group=group)]))
        number, lease = await self._lease(name, 3, MINUTE_MS)
        await self._do(Reject(name, number, [Slots(lease, [0, 1, 2])]))
        await self._do(Redrive("default/ledger.failed", limit=1))
        await self._do(SkipFailed(name, "skipped", failed=(number, 0, 99)))  # no such stop
        await self._do(SkipFailed(name, "skipped"))
        await self._pass(2)

    async def _checked_receipts(self) -> None:
        """Acks with both forms of the check, and one whose check names another message.

        The check is written out, because the receipts that workers hold must stay valid after an upgrade.
        """
        await self._do(Enqueue("default/checked", [_part("first", "second", "third")]))
        number, lease = await self._lease("default/checked", 3, 10 * MINUTE_MS)
        receipts = [CheckedSlots(lease, [0], 8_986_625), CheckedSlots(lease, [1], [2]), CheckedSlots(lease, [2], [4])]
        assert (await self._do(Ack("default/checked", number, receipts))).results == [b"\0", b"\0", b"\1"]

    async def _moved(self) -> None:
        """A quarantined queue whose messages were all moved, and one whose move has a message left."""
        await self._do(Enqueue("default/rescued", [_part("ready", "leased"), _part("delayed", delay_ms=MONTH_MS)]))
        await self._lease("default/rescued", 1, 10 * MINUTE_MS)
        await self._do(Enqueue("default/leaving", [_part(*map(str, range(SHORT_STEP_MESSAGES_MAX + 1)))]))
        for name in ("rescued", "leaving"):
            index = (await self._replica.propose(Expire())).index + 1
            await self._do(Void(index, f"queue default/{name}", "KeyError", "leases.py:7", "0.5.0"))
            await self._do(MoveMessages(f"default/{name}", "default/refuge", RequestKey("move-1", 60 * MINUTE_MS)))
        await self._pass(1)

    async def _quarantined(self) -> None:
        """A quarantined queue with a parked timer and a holding queue, and a queue whose quarantine was lifted after
        a lease had expired.
        """
        await self._do(Enqueue("default/mended", [_part("interrupted")]))
        await self._lease("default/mended", 1, 5_000)
        await self._do(DefineQueue("default/feeder", QueueSettings(dead_letter_queue="default/broken")))
        await self._do(Enqueue("default/feeder", [_part("diverted")]))
        for name in ("broken", "mended"):
            await self._do(Enqueue(f"default/{name}", [_part("parked", delay_ms=5_000)]))
            # The `Void` names its own entry, so that it voids no command.
            index = (await self._replica.propose(Expire())).index + 1
            await self._do(Void(index, f"queue default/{name}", "KeyError", "leases.py:7", "0.5.0"))
        number, lease = await self._lease("default/feeder", 1)
        await self._do(Reject("default/feeder", number, [Slots(lease, [0])]))
        await self._pass(6)
        await self._do(LiftQuarantine("queue default/mended"))
        await self._pass(1)

    async def _archived(self) -> None:
        """A queue whose archive was off for a while, the erased archive of a deleted queue, and a replay."""
        await self._do(DefineQueue("default/cards", QueueSettings()))
        await self._do(SetArchiveMode("default/cards", "off"))
        await self._do(SetArchiveMode("default/cards", "no-bodies"))
        await self._do(ForgetArchive("default/old-cards"))
        await self._do(commands.KeepLogs("default/cards", [SentLog((1, 0, 1), 2, 1500, "a line\n")]))
        copied = [AppliedOption(_raw(commands.CopiedProgress(b"50")))]
        await self._do(EnqueueWithOptions("default/cards", [_part("a")], options=copied))
        await self._do(SaveReplayState.numbered("cards", 1, b"progress"))

    async def _revoked_attempts(self) -> None:
        """A first attempt, a repetition, and the attempt that this repetition has revoked."""
        for attempt in (Attempt(0, 7, 0), Attempt(0, 8, 1), Attempt(0, 8, 0)):
            await self._do(Guarded([attempt], Enqueue("default/attempts", [_part("a")])))
        await self._do(CheckAttempts([Attempt(0, 9, 2)]))

    async def _backups(self) -> None:
        await self._do(CreateToken("0000000000ba", b"\xba" * 32, "nightly", "*", [Grant("backup", "*")]))
        await self._do(ExpectNightlyBackups(["n1", "n2"]))
        await self._do(RecordBackup("n1"))

    async def _large(self) -> None:
        """A message that is large enough to have an outline."""
        await self._do(Enqueue("default/large", [_part("x" * 33_000, group=b"a")]))

    async def _outage(self) -> None:
        """A unique job that fails without using a retry, after a second message has taken its id."""
        name, part = "default/outage", _part("a", dedup_ids=[PREFIXES["leased"] + "a"])
        await self._do(Enqueue(name, [part]))
        leased = await self._do(Lease(name, 1))
        await self._do(Enqueue(name, [part]))
        held = [Slots(leased.lease_id, [0])]
        await self._do(
            ReleaseWithReason(name, leased.queue_number, held, RequestKey("r-1", MINUTE_MS), MINUTE_MS, "503")
        )

    async def _kept_lone_attempt(self) -> None:
        name = "default/poison"
        await self._do(Enqueue(name, [_part("a")]))
        for reason in (DIED_ALONE + "poison", ""):
            leased = await self._do(Lease(name, 1))
            held = name, leased.queue_number, [Slots(leased.lease_id, [0])]
            await self._do(ExtendWithReason(*held, 100, reason=reason))
            await self._pass(0.2)

    async def _expiry_reason(self) -> None:
        name = "default/suspects"
        await self._do(Enqueue(name, [_part("a")]))
        leased = await self._do(Lease(name, 1))
        held = name, leased.queue_number, [Slots(leased.lease_id, [0])]
        await self._do(ExtendWithReason(*held, 20 * MINUTE_MS, RequestKey("x-1", MINUTE_MS), b"5", "ran alone"))

    async def _single_starts(self) -> None:
        """Two jobs that must not start again, of which one is released, and the copy of such a job."""
        name = "default/payments"
        await self._do(Enqueue(name, [_part("released", "running")]))
        leased = await self._do(Lease(name, 2))
        queue = name, leased.queue_number
        await self._do(ExtendWithReason(*queue, [Slots(leased.lease_id, [0, 1])], 20 * MINUTE_MS, reason=STARTED_ONCE))
        await self._do(commands.Release(*queue, [Slots(leased.lease_id, [0])]))

        origins = [commands.Origin(bytes([9]) * 24, FirstEnqueue("old", 5))]
        originals = [commands.Original(10**13, (1, 0, 1), 5)]
        options = [AppliedOption(_raw(commands.CopiedProgress(b"1")))]
        copy = name, [_part("copy")], RequestKey("started", MINUTE_MS), False, options, origins, name, True, originals
        await self._do(commands.EnqueueStartedRepair(*copy, [0]))

    async def _moved_pause_and_signal(self) -> None:
        """A paused group whose job waits, moves, and gets the signal of its former queue at its timeout."""
        name = "default/payouts"
        await self._do(DefineQueue(name, QueueSettings(max_leased_per_group=1)))
        await self._do(PauseGroup(name, "ada", "pause"))
        waiting = message_format.pack_message(b"1", group=b"ada", extension=message_format.Extension(wait_for="paid"))
        parts = [EnqueuePart(0, 1_000, message_format.pack([waiting]))]
        await self._do(EnqueueWithOptions(name, parts, options=[AppliedOption(_raw(Waits()))]))

        await self._do(MoveMessages(name, f"{name}-moved"))
        await self._do(SendSignal(name, "paid", b"true", 60 * MINUTE_MS))
        await self._pass(2)

    async def _withdrawn_starts(self) -> None:
        """Two jobs whose starts are recorded and withdrawn. One is released, and the other is recorded again."""
        name = "default/refunds"
        await self._do(Enqueue(name, [_part("released", "running")]))
        leased = await self._do(Lease(name, 2))
        queue = name, leased.queue_number
        for reason, slots in (STARTED_ONCE, [0, 1]), (NOT_STARTED, [0, 1]), (STARTED_ONCE, [1]):
            await self._do(ExtendWithReason(*queue, [Slots(leased.lease_id, slots)], 20 * MINUTE_MS, reason=reason))
        await self._do(commands.Release(*queue, [Slots(leased.lease_id, [0])]))

    async def _full_dead_letters(self) -> None:
        """A queue that refuses its producer, and takes what running jobs send."""
        name = "default/uploads"
        await self._do(DefineQueue(f"{name}.dead", QueueSettings(max_bytes=1)))
        await self._do(Enqueue(name, [_part("failed")]))
        leased = await self._do(Lease(name, 1))
        await self._do(commands.Reject(name, leased.queue_number, [Slots(leased.lease_id, [0])]))

        await self._do(commands.Transact("default", [Enqueue(name, [_part("refused")])]))
        for kind in Enqueue, commands.EnqueueWithOptions:
            retry = kind(name, [_part("retry")], RequestKey("retry", MINUTE_MS), auto_create=False)
            await self._do(commands.as_accepted(retry))

    async def _tracebacks(self) -> None:
        """Two dead letters that say where their jobs failed."""
        name = "default/crashes"
        await self._do(DefineQueue(name, QueueSettings(dead_letter_queue=f"{name}.dead", max_failures=1)))
        await self._do(Enqueue(name, [_part("a", "b")]))
        leased = await self._do(Lease(name, 2))
        first, second = ((name, leased.queue_number, [Slots(leased.lease_id, [slot])]) for slot in (0, 1))
        traceback = 'File "a.py", line 1, in f'
        await self._do(NackWithTraceback(*first, MINUTE_MS, RequestKey("t-1", MINUTE_MS), "503", traceback))
        await self._do(RejectWithTraceback(*second, "400", RequestKey("t-2", MINUTE_MS), traceback))

    async def _coalesced(self) -> None:
        """Single enqueues that share a command, with and without request ids and dedup ids."""
        await self._do(DefineQueue("default/clicks", QueueSettings()))
        await self._do(EnqueueSingles("default/clicks", _part("a", "b", "c"), ["c-1", "", "c-2"], 5 * MINUTE_MS))
        await self._do(EnqueueSingles("default/clicks", _part("d", "e", dedup_ids="xx"), ["c-3", "c-4"], MONTH_MS))

    async def _coalesced_jobs(self) -> None:
        """Single leases and acks that share a command. Two leases leave only a bit, and one stays open."""
        name, ids = "default/clicks", ["j-1", "", "j-2"]
        leased = await self._do(LeaseSingles(name, 3, MONTH_MS, request_ids=ids, keep_ms=MINUTE_MS, workers=ids))
        receipts = [Slots(lease.lease_id, [0]) for lease in leased.replies[:2]]
        await self._do(AckSingles(name, leased.queue_number, receipts, None, ids[:2], MINUTE_MS))
        request = RequestKey("j-3", MINUTE_MS)  # the inherited options are refused
        await self._do(LeaseSingles(name, 1, None, request, 1, True, ["a"], True, [""], 0, [""]))
        await self._do(AckSingles(name, leased.queue_number, receipts, request, ["", ""]))

    async def _cancelled_batch(self) -> None:
        """A cancelled batch whose parts the leader and a lease remove, and a token that may cancel it."""
        await self._do(CreateToken("0000000000ee", b"\xee" * 32, "web", "default", [Grant("cancel", "stopped")]))
        await self._do(CreateBatch("default/stopped", [], MONTH_MS, 0))
        in_batch = [AppliedOption(_raw(InBatch("default/stopped")))]
        await self._do(EnqueueWithOptions("default/chunks", [_part("a", "b")], options=in_batch))
        named = [_part("c", "d", "e", dedup_ids="cde")]
        added = await self._do(EnqueueWithOptions("default/chunks", named, options=in_batch))
        await self._do(CancelBatch("default/stopped", "web"))
        await self._do(CancelMessages("default/chunks", *added.messages()[0][:3], "web", 2))
        # With a request id, the lease enters the log even if the leader has already removed the other parts.
        await self._do(Lease("default/chunks", 1, request=RequestKey("chunks-1", 60 * MINUTE_MS)))

    async def _failed_fast(self) -> None:
        """A batch that a step before a part has cancelled, and a batch that waits for its first failure."""
        name = "default/pages"
        callback = FollowUp("default/alerts", _part("failed"), [_raw(SendCondition("failed"))])
        await self._do(commands.CreateFailFastBatch("default/book", [callback], MONTH_MS, MONTH_MS))
        await self._do(commands.CreateFailFastBatch("default/sequel", [], MONTH_MS, 0, dead_letter_ends_part=False))

        parse = FollowUp(name, _part("parse"), [_raw(InBatch("default/book"))])
        await self._do(
            EnqueueWithOptions(name, [_part("fetch")], options=[AppliedOption(_raw(InBatch(None, [parse])))])
        )
        leased = await self._do(Lease(name, 1))
        await self._do(commands.Reject(name, leased.queue_number, [Slots(leased.lease_id, [0])], "not found"))

    async def _extended_late(self) -> None:
        """A lease that has expired and continues, for one of its messages."""
        await self._do(Enqueue("default/uploads", [_part("first", "second")]))
        number, lease = await self._lease("default/uploads", 2, 1_000)
        await self._pass(2)
        again, second = RequestKey("late-1", 60 * MINUTE_MS), DeliveredMessage(priority=0, number=2, deliveries=1)
        given = ExtendLate(
            "default/uploads", number, [Slots(lease, [1])], 10 * MINUTE_MS, again, [[second]], "worker 1"
        )
        assert (await self._do(given)).results == [b"\0"]


def _raw(option: MessageOption) -> msgspec.Raw:
    return msgspec.Raw(commands.encode(option))


def _part(
    *bodies: str,
    priority: int = 0,
    delay_ms: int | None = None,
    attributes: bytes = b"",
    group: bytes = b"",
    dedup_ids: Iterable[str] | None = None,
    replace_keys: Iterable[str] | None = None,
    sender: str | None = None,
) -> EnqueuePart:
    messages = [
        message_format.pack_message(msgspec.json.encode(body), attributes=attributes, group=group) for body in bodies
    ]
    messages = messages if sender is None else message_format.with_sender(messages, sender)
    ids, replaced = (None if given is None else list(given) for given in (dedup_ids, replace_keys))
    return EnqueuePart(priority, delay_ms, message_format.pack(messages), None, ids, replaced)


async def make(folder: Path) -> None:
    """Create the data folder as a stopped node leaves it."""
    environment = Environment(folder)
    owner = identity.record_start(environment, CLUSTER, NODE)
    config = ReplicaConfig(
        node_id=NODE,
        cluster_id=CLUSTER,
        node_uuid=owner.node_uuid,
        boot=owner.boot,
        members={NODE: ADDRESS},
        peer_listen="127.0.0.1:0",
        peer_address=ADDRESS,
        api_url="http://127.0.0.1:7701",
        version="0",
        disk_reserve_bytes=0,
    )
    clock, failed = Clock(), list[BaseException]()
    dependencies = Dependencies(monotonic=clock.monotonic, wall=clock.wall)
    replica = RaftReplica(config, environment, QueueMachine, on_fatal=failed.append, dependencies=dependencies)
    await replica.start()
    while not replica.status().ready:
        await asyncio.sleep(0.01)
    await Story(replica, clock).tell()
    await replica.stop()
    environment.close()
    assert not failed, failed


def described(folder: Path) -> dict[str, Any]:
    """Return everything that can be read from a data folder."""
    environment = Environment(folder)
    overlay = Overlay(environment)
    machine = Machine(overlay)
    index, found = digest.digest(environment)
    views_ = views.of_view(machine.view())
    overlay.close()
    environment.close()
    return {"index": index, "digest": found, "version": machine.version, "views": views_}


def main() -> None:
    if VERSION_MAX in RELEASES.values():
        sys.exit(f"machine version {VERSION_MAX} is released, so its folder never changes: see queues/versions.py")
    name = f"v{VERSION_MAX}"
    formats = Path(__file__).parent
    if archive := recordings.archives(formats).get(name):
        sys.exit(f"{archive} exists. To record the rules of this unreleased version again, delete that file first.")

    with tempfile.TemporaryDirectory(prefix="raftq-formats-") as folder:
        data = Path(folder) / NODE
        asyncio.run(make(data))
        target = Path(folder) / name
        target.mkdir()
        environment = Environment(data)
        snapshot.write(environment, target / views.BACKUP, CLUSTER)
        environment.close()
        raw = lmdb.open(str(data), readonly=True, max_dbs=3)
        raw.copy(str(target), compact=True)
        raw.close()
        shutil.copytree(data / "log.1", target / "log.1")
        views.write_expected(target, described(data))
        archive = recordings.pack(target, formats, name)
    print(f"{archive}: {archive.stat().st_size} bytes")


if __name__ == "__main__":
    main()
