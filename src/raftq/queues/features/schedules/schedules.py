"""Schedules in the state machine: the commands that define and delete a schedule, and `Tick`, which enqueues its
message.

The state machine knows neither cron nor time zones. The leader calculates the time of the first tick, and with each
tick the time of the next. A `Tick` carries its due time, and takes effect only if that is the schedule's next tick. So
ticks are idempotent, even if several leaders propose the same one.

Owns the tables SCHEDULE, TICK, REPEAT_LIMIT and SCHEDULE_PAUSE. Invariants: a schedule has a timer in TICK exactly
while it has a next tick. A schedule that has reached its repeat limit has none. A schedule with a record in
SCHEDULE_PAUSE is paused.
"""

from itertools import islice
from typing import Literal

import msgspec

from raftq.queues import keys, message_format, records, versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, Reply, handles
from raftq.queues.enqueue import Enqueue, Enqueued, count_per_part, enqueue
from raftq.queues.enqueue_part import EnqueuePart
from raftq.queues.features import partition_routing
from raftq.queues.features.accepted_work import EnqueuePlainAccepted
from raftq.queues.features.groups import order_checks
from raftq.queues.features.pauses import Pause
from raftq.queues.features.topics import publishing, topics
from raftq.queues.features.topics.publishing import Publish, Published
from raftq.queues.features.topics.topics import TopicKey, Topics
from raftq.queues.hooks import Feature
from raftq.queues.keys import table
from raftq.queues.reads import Reads
from raftq.queues.records import QueueKey
from raftq.queues.state import State
from raftq.queues.timer_index import TimerIndex
from raftq.replication.state_machine import Meta

#: Table of schedules: schedule key -> ScheduleRecord.
SCHEDULE = table(b"y")
#: Timers for the next tick of each schedule: (wall_ms, the schedule's key in SCHEDULE) -> (empty).
TICK = table(b"Y")
#: Schedule key -> RepeatLimitRecord, for schedules that stop after a number of ticks.
REPEAT_LIMIT = table(b"8")
#: Schedule key -> Pause: an operator paused the schedule, and redefining it does not resume it.
SCHEDULE_PAUSE = table(b"\x93")


#: Maximum number of schedules in a cluster. The leader must be able to tick all of them at once, as at midnight.
SCHEDULES_MAX = 10_000
#: Maximum value of a schedule's `repeat`, the number of ticks after which it stops.
REPEAT_MAX = 1_000_000_000
#: Maximum size of a schedule's message in its stored encoding.
SCHEDULE_BYTES_MAX = message_format.BLOB_BYTES_MAX
#: Namespace and name of a schedule, like a queue key: `default/reports`.
ScheduleKey = str


class Schedule(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False, frozen=True):
    """The definition of a schedule: when it ticks, and which message it sends where."""

    #: Cron expression with five fields, evaluated in `time_zone` (an IANA name). None: the schedule has an interval
    #: instead.
    cron: str | None
    time_zone: str
    #: Milliseconds between two ticks, at least 1. None: the schedule has a cron expression instead.
    interval_ms: int | None
    #: The queue or topic that receives the message, in the schedule's namespace. Exactly one of the two is set.
    queue: QueueKey | None
    topic: TopicKey | None
    #: The message that each tick sends, as an `EnqueuePart` with exactly one message.
    part: EnqueuePart
    #: How to treat ticks that were missed, usually because the cluster was down: skip them, or tick once for all.
    missed: Literal["skip", "one"] = "one"
    paused: bool = False

    @property
    def times(self) -> tuple[str | None, str, int | None]:
        """The fields that determine when the schedule ticks."""
        return self.cron, self.time_zone, self.interval_ms


#: Names of the attributes that a tick adds to the schedule's message.
TICK_ATTRIBUTES = ("schedule", "tick", "tick_at_ms")


class DefineSchedule(QueueCommand, tag=24):
    """Create the schedule, or change an existing one, which keeps its tick counters."""

    schedule: ScheduleKey
    definition: Schedule
    #: Wall time of the next tick. None: never. Ignored if the schedule exists and its times did not change.
    next_ms: int | None


class DefineScheduleWithRepeat(DefineSchedule, tag=49):
    """Like `DefineSchedule`, for a schedule that stops after `repeat` ticks.

    Redefining it with the same `repeat` does not restart the count, so a program may define its schedules at each
    start.
    """

    since = versions.SCHEDULE_REPEATS

    repeat: int = 1


class DeleteSchedule(QueueCommand, tag=25):
    passes_quarantine = True
    schedule: ScheduleKey


class Tick(QueueCommand, tag=26):
    """Enqueue or publish the message of a schedule.

    The leader proposes this command for the schedules that `Machine.schedules_due` returns. It has no effect unless
    `due_ms` is the time of the schedule's next tick.
    """

    schedule: ScheduleKey
    #: The time of the schedule's next tick, as the leader saw it. All times in this command are wall time.
    due_ms: int
    #: Time of the tick after this one. None: the schedule never ticks again.
    next_ms: int | None
    #: Scheduled time of the tick whose message is sent. None: all ticks before `next_ms` were missed and are skipped.
    at_ms: int | None
    #: Number of missed ticks from `due_ms` on that are skipped.
    skipped: int = 0


class ScheduleState(msgspec.Struct, array_like=True, gc=False):
    """The tick counters and tick times of a schedule. All times are wall time."""

    #: Time of the next tick. None: the schedule is paused, or has no more ticks.
    next_ms: int | None = None
    #: Scheduled time of the last tick that was applied or failed.
    last_ms: int | None = None
    #: Number of ticks that enqueued or published a message.
    ticks: int = 0
    #: Number of ticks that were missed, or that sent nothing because the message of an earlier tick still holds the
    #: dedup id.
    skipped: int = 0
    #: Number of ticks whose message was refused, for example because the queue was full.
    failed: int = 0
    #: Reason why the last tick failed, or "".
    failure: str = ""

    @property
    def passed(self) -> int:
        """The number of ticks so far, whether sent, skipped or failed. This is also the number of the last tick."""
        return self.ticks + self.skipped + self.failed


class ScheduleDefined(Reply, tag=16):
    created: bool
    #: The schedule's state after the command. For `DeleteSchedule`, its state before the deletion.
    state: ScheduleState


class ScheduleWithRepeatDefined(ScheduleDefined, tag=29):
    #: Number of ticks left until the schedule reaches its repeat limit.
    left: int = 0


class Ticked(Reply, tag=17):
    #: Number of the tick, counted from 1. 0: the tick was applied before, or the schedule does not exist.
    number: int


class RepeatLimitRecord(msgspec.Struct, array_like=True, gc=False, frozen=True):
    repeat: int
    #: The value of `ScheduleState.ticks` at which the schedule stops.
    last: int


class ScheduleChanged(ScheduleDefined, tag=75):
    """A reply that includes the schedule's whole definition.

    It is used when the proposer cannot derive the definition from its own command, for example after a pause.
    """

    definition: Schedule
    repeat_limit: RepeatLimitRecord | None


class ScheduleRecord(msgspec.Struct, array_like=True, gc=False):
    key: str
    definition: Schedule
    created_index: int
    state: ScheduleState


decode_schedule = msgspec.msgpack.Decoder(ScheduleRecord).decode
decode_repeat_limit = msgspec.msgpack.Decoder(RepeatLimitRecord).decode


class Schedules(Feature):
    def __init__(self, state: State) -> None:
        self._txn = state.txn
        self._cluster = state.cluster
        self.ticks = TimerIndex(state.txn, TICK)

    def find(self, key: str) -> ScheduleRecord | None:
        value = self._txn.get(schedule_key(key))
        return None if value is None else decode_schedule(value)

    def try_count_new(self) -> bool:
        """Add a new schedule to the cluster's count, before it is stored.

        Return False if there are SCHEDULES_MAX already.
        """
        if self._cluster.schedules >= SCHEDULES_MAX:
            return False
        self._cluster.schedules += 1
        return True

    def repeat_limit(self, key: str) -> RepeatLimitRecord | None:
        """Return the schedule's repeat limit, or None if it repeats forever."""
        value = self._txn.get(repeat_limit_key(key))
        return None if value is None else decode_repeat_limit(value)

    def set_repeat_limit(self, schedule: ScheduleRecord, repeat: int | None) -> None:
        """Let the schedule stop after `repeat` more ticks, unless it already has this same limit.

        None removes the limit.
        """
        existing = self.repeat_limit(schedule.key)
        if repeat is None and existing is not None:
            self._txn.delete(repeat_limit_key(schedule.key))
        elif repeat is not None and (existing is None or existing.repeat != repeat):
            self._txn.put(
                repeat_limit_key(schedule.key), records.encode(RepeatLimitRecord(repeat, schedule.state.ticks + repeat))
            )

    def put_pause(self, key: str) -> None:
        """Record that an operator has paused the schedule, so that the pause survives redefinitions."""
        self._txn.put(SCHEDULE_PAUSE + key.encode(), records.encode(Pause()))

    def has_pause(self, key: str) -> bool:
        """Return whether an operator has paused the schedule."""
        return self._txn.get(SCHEDULE_PAUSE + key.encode()) is not None

    def delete_pause(self, key: str) -> None:
        if self.has_pause(key):
            self._txn.delete(SCHEDULE_PAUSE + key.encode())

    def put(self, schedule: ScheduleRecord, next_ms: int | None) -> None:
        """Store the schedule, and set the timer of its next tick to `next_ms` unless it has reached its
        repeat limit.
        """
        repeat_limit = self.repeat_limit(schedule.key)
        if repeat_limit is not None and schedule.state.ticks >= repeat_limit.last:
            next_ms = None
        key = schedule_key(schedule.key)
        self._remove_timer(key, schedule)
        schedule.state.next_ms = next_ms
        if next_ms is not None:
            self.ticks.add(next_ms, key)
        self._txn.put(key, records.encode(schedule))

    def delete(self, schedule: ScheduleRecord) -> None:
        key = schedule_key(schedule.key)
        self._remove_timer(key, schedule)
        self._txn.delete(key)
        self.set_repeat_limit(schedule, None)
        self.delete_pause(schedule.key)
        self._cluster.schedules -= 1

    def _remove_timer(self, key: bytes, schedule: ScheduleRecord) -> None:
        if schedule.state.next_ms is not None:
            self.ticks.remove(schedule.state.next_ms, key)

    def next_ms(self) -> int | None:
        """Return the wall time of the earliest next tick over all schedules."""
        return self.ticks.earliest()

    def due(self, now_ms: int, limit: int) -> list[ScheduleRecord]:
        """Return up to `limit` schedules that have a tick due at the wall time `now_ms`, earliest first."""
        earliest = self.ticks.earliest()
        if earliest is None or earliest > now_ms:
            return []
        end = keys.timer_key(TICK, min(now_ms, keys.MS_MAX) + 1)
        found = [keys.parse_timer_key(key)[1] for key, _ in islice(self._txn.scan(keys.timer_key(TICK, 0), end), limit)]
        return [decode_schedule(value) for value in map(self._txn.get, found) if value is not None]


def unknown_schedule(key: str) -> Refused:
    return Refused("unknown_schedule", f"there is no schedule {key}")


@handles(DefineSchedule, DefineScheduleWithRepeat)
def define(state: State, meta: Meta, command: DefineSchedule) -> tuple[ScheduleDefined | Refused, list[Effect]]:
    """Create or change the schedule.

    Its next tick stays if its times did not change, and an operator's pause always stays.
    """
    definition = command.definition
    next_ms = command.next_ms
    refusal = _check(state, command)
    if refusal is not None:
        return refusal, []
    schedule = state.component(Schedules).find(command.schedule)
    created = schedule is None
    if schedule is None:
        schedule = ScheduleRecord(command.schedule, definition, meta.index, ScheduleState())
        if not state.component(Schedules).try_count_new():
            return Refused("too_many_schedules", f"there are {SCHEDULES_MAX} schedules already: delete some"), []
    stays_paused = not definition.paused and state.component(Schedules).has_pause(schedule.key)
    if stays_paused:
        definition = msgspec.structs.replace(definition, paused=True)
    if schedule.definition.times == definition.times and schedule.state.next_ms is not None:
        next_ms = schedule.state.next_ms
    schedule.definition = definition
    repeat = command.repeat if isinstance(command, DefineScheduleWithRepeat) else None
    state.component(Schedules).set_repeat_limit(schedule, repeat)
    state.component(Schedules).put(schedule, None if definition.paused else next_ms)
    repeat_limit = state.component(Schedules).repeat_limit(schedule.key)
    if stays_paused:
        return ScheduleChanged(created, schedule.state, definition, repeat_limit), []
    if repeat_limit is None:
        return ScheduleDefined(created, schedule.state), []
    return ScheduleWithRepeatDefined(created, schedule.state, repeat_limit.last - schedule.state.ticks), []


def _check(state: State, command: DefineSchedule) -> Refused | None:
    definition = command.definition
    targets = [key for key in (definition.queue, definition.topic) if key is not None]
    if len(targets) != 1 or targets[0].partition("/")[0] != command.schedule.partition("/")[0]:
        return Refused("invalid", "a schedule needs one queue or topic, in its namespace")
    if (definition.cron is None) == (definition.interval_ms is None) or not is_valid_next_tick(command.next_ms, 0):
        return Refused("invalid", "a schedule needs either cron or an interval, and a time for its next tick")
    if isinstance(command, DefineScheduleWithRepeat) and not 0 < command.repeat <= REPEAT_MAX:
        return Refused("invalid", f"a schedule ends after 1 to {REPEAT_MAX} ticks")
    if count_per_part([definition.part]) != [1] or len(definition.part.blob) > SCHEDULE_BYTES_MAX:
        return Refused("invalid", f"a schedule needs one message of at most {SCHEDULE_BYTES_MAX} bytes")
    if definition.topic is not None and state.component(Topics).find(definition.topic) is None:
        return topics.unknown_topic(definition.topic)
    return None if definition.queue is None else order_checks.check_parts(state, definition.queue, [definition.part])


def is_valid_next_tick(next_ms: int | None, after_ms: int) -> bool:
    return next_ms is None or after_ms < next_ms <= keys.MS_MAX


@handles(DeleteSchedule)
def delete(state: State, _meta: Meta, command: DeleteSchedule) -> tuple[ScheduleDefined | Refused, list[Effect]]:
    schedule = state.component(Schedules).find(command.schedule)
    if schedule is None:
        return unknown_schedule(command.schedule), []
    state.component(Schedules).delete(schedule)
    return ScheduleDefined(created=False, state=schedule.state), []


@handles(Tick)
def tick(state: State, meta: Meta, command: Tick) -> tuple[Ticked | Refused, list[Effect]]:
    schedule = state.component(Schedules).find(command.schedule)
    if schedule is None or schedule.state.next_ms != command.due_ms:
        return Ticked(0), []
    if not is_valid_next_tick(command.next_ms, command.due_ms) or command.skipped < 0:
        return Refused("invalid", "the next tick must be later"), []
    progress = schedule.state
    progress.skipped += command.skipped
    number = progress.passed
    effects = list[Effect]()
    if command.at_ms is not None:
        number += 1
        reply, effects = _enqueue(state, meta, schedule, number, command.at_ms)
        if isinstance(reply, Refused):
            progress.failed += 1
            progress.last_ms = command.at_ms
            # This text is stored in the replicated tables, which must be identical on nodes that run different
            # releases. So never change the text of a refusal that a schedule's enqueue or publish can get.
            progress.failure = f"{reply.reason}: {reply.detail}"
        elif state.cluster.version >= versions.DUPLICATE_TICKS and _is_duplicate(reply):
            progress.skipped += 1
            progress.failure = ""
        else:
            progress.ticks += 1
            progress.last_ms = command.at_ms
            progress.failure = ""
    state.component(Schedules).put(schedule, command.next_ms)
    return Ticked(number), effects


def _enqueue(
    state: State, meta: Meta, schedule: ScheduleRecord, number: int, at_ms: int
) -> tuple[Enqueued | Published | Refused, list[Effect]]:
    definition = schedule.definition
    parts = [_with_tick_attributes(definition.part, schedule.key, number, at_ms)]
    if definition.topic is not None:
        return publishing.publish(state, meta, Publish(definition.topic, parts), is_from_producer=False)
    assert definition.queue is not None, schedule
    key = state.receiver_key(definition.queue)
    apply = partition_routing.enqueue if key in state.partitioned else enqueue
    kind = EnqueuePlainAccepted if state.cluster.version >= versions.FULL_DEAD_LETTERS else Enqueue
    return apply(state, meta, kind(key, parts))


def _is_duplicate(reply: Enqueued | Published) -> bool:
    """Return whether a tick's message was stored nowhere, because its target queues already had its dedup id."""
    if isinstance(reply, Published):
        return any(reply.duplicates) and not any(reply.queues)
    return all(duplicate for *_, duplicate in reply.messages())


def _with_tick_attributes(part: EnqueuePart, key: str, number: int, at_ms: int) -> EnqueuePart:
    """Return the schedule's message with added attributes for the schedule's name, the tick's number and the tick's
    time.
    """
    # Schedule names contain no characters that need escaping in JSON.
    attributes = b'"schedule":"%b","tick":%d,"tick_at_ms":%d' % (key.partition("/")[2].encode(), number, at_ms)
    return msgspec.structs.replace(part, blob=message_format.with_more_attributes(part.blob, attributes))


class ScheduleReads(Reads):
    """The methods of `View` that read schedules."""

    __slots__ = ()

    def schedule(self, key: str) -> ScheduleRecord | None:
        return self._state.component(Schedules).find(key)

    def schedule_repeat_limit(self, key: str) -> RepeatLimitRecord | None:
        """Return the schedule's repeat limit, or None if it repeats forever."""
        return self._state.component(Schedules).repeat_limit(key)

    def schedules(
        self, namespace: str | None, prefix: str = "", limit: int = 100, cursor: str | None = None
    ) -> tuple[list[ScheduleRecord], str | None]:
        """Return a page of schedules sorted by key, and the cursor of the next page (None after the last page)."""
        namespace_prefix = "" if namespace is None else f"{namespace}/"
        low = schedule_key(f"{namespace_prefix}{prefix}")
        high = low + b"\xff"
        if cursor is not None:
            low = max(low, schedule_key(f"{namespace_prefix}{cursor}") + b"\0")
        found = [decode_schedule(value) for _, value in islice(self._state.txn.scan(low, high), limit + 1)]
        if len(found) <= limit:
            return found, None
        return found[:limit], found[limit - 1].key.removeprefix(namespace_prefix)


def repeat_limit_key(key: str) -> bytes:
    return REPEAT_LIMIT + key.encode()


def schedule_key(key: str) -> bytes:
    return SCHEDULE + key.encode()
