"""Queue options: optional integer settings, such as rate limits, stored separately from `QueueSettings`.

`QueueSettings` is a released record and cannot get new fields, so newer settings are options.

Owns the table OPTIONS_TABLE. Features consult the options at each lease and ack, so they are also kept in memory.
"""

from collections.abc import Mapping
from typing import NamedTuple, override

from msgspec.structs import replace

from raftq.queues import queue_lifecycle, versions
from raftq.queues.command_base import TOO_EARLY, Effect, Refused, handles, ready_effects
from raftq.queues.features import declarations, partitions
from raftq.queues.features.metadata import (
    DefineQueueWithMetadata,
    NamedValueTable,
    QueueDefinedWithMetadata,
    apply_changes,
    define_with_metadata,
    exists,
)
from raftq.queues.hooks import Feature, SettingsCommand
from raftq.queues.keys import table
from raftq.queues.queue_lifecycle import DefineQueue, QueueDefined
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: Table: queue key -> the queue's options by name, see `OPTIONS`.
OPTIONS_TABLE = table(b"O")

RATE_MS = declarations.RATE_MS


class QueueOption(NamedTuple):
    """The declaration of a queue option. The state machine and the API derive its validation and conversion from it."""

    #: Name of the setting in the API. A name that ends in `_seconds` is stored in milliseconds.
    setting: str
    minimum: int
    maximum: int
    #: The value that the API shows for a queue without the option, in the stored unit. The default False makes the
    #: option a boolean, which is stored as 1 when it is on.
    default: int | None = None
    #: `since` is the first machine version that supports the option. A new option needs a version that is not released
    #: yet. `feature_name` names the feature, in the plural, in the error that an older cluster returns.
    since: int = versions.QUEUE_OPTIONS
    feature_name: str = "Results and rate limits"
    #: Whether a change of the value calls `Feature.on_limits_change` and wakes long polls. The rate limits do not need
    #: this flag: they are compared together, as a `RateLimit`.
    affects_leases: bool = False
    #: The refusal text for a partitioned queue, if such a queue cannot have the option.
    partition_refusal: str | None = None
    #: Whether a definition that omits the setting keeps it. Older programs cannot name it, and must not switch it off.
    survives_definitions: bool = False


_NO_RATE_LIMIT = "rate_limit: a queue with partitions cannot have one. Use a queue without partitions"
#: All queue options, by their stored names.
OPTIONS = {
    #: Serve message groups round robin, see `groups.fair_queues`.
    "fair": QueueOption(
        "fair",
        1,
        1,
        default=False,
        since=versions.FAIR_QUEUES,
        feature_name="Fair queues",
        affects_leases=True,
        partition_refusal="fair: a queue with partitions cannot be fair. Use a queue without partitions",
    ),
    #: How long the queue retains the outcomes and results of finished messages.
    "result_ms": QueueOption("result_seconds", 1000, 30 * 24 * 3_600_000),
    #: Maximum number of messages leased in any window of `rate_ms`: for the whole queue, and for each group.
    "rate": QueueOption("rate_limit", 1, 1_000_000, partition_refusal=_NO_RATE_LIMIT),
    "group_rate": QueueOption("group_rate_limit", 1, 1_000_000, partition_refusal=_NO_RATE_LIMIT),
    "rate_ms": QueueOption("rate_seconds", 100, 3_600_000, default=RATE_MS),
    #: Maximum number of messages that are leased at once, see `lease_limits`.
    "max_leased": QueueOption(
        "max_leased",
        1,
        1_000_000,
        since=versions.MAX_LEASED,
        feature_name="Queues with max_leased",
        affects_leases=True,
    ),
    #: Stop a group at a failure, see `groups.strict_order`.
    "strict_order": QueueOption(
        "strict_order",
        1,
        1,
        default=False,
        since=versions.STRICT_ORDER,
        feature_name="Queues with strict_order",
        survives_definitions=True,
    ),
}
#: Used in place of an unknown option. Its maximum is below its minimum, so validation refuses every value.
_UNKNOWN = QueueOption("", 0, -1)
#: Refusal text for a per-group rate limit on a queue without `max_leased_per_group`.
GROUP_RATE_NEEDS_GROUPS = "group_rate_limit: needs max_leased_per_group, with which group keys count"
SHARED_WINDOW = "rate_seconds: group_rate_limit needs the same value as the rate_limit that a worker's code declares"
#: Refusal texts for the settings that would change the order of a strict group.
STRICT_NEEDS_LIMIT = "max_leased_per_group: must be 1 in a queue with strict_order"
STRICT_WITHOUT_DELAY = "delay_seconds: must be 0 in a queue with strict_order"


class DefineQueueWithOptions(DefineQueue, tag=38):
    """Create the queue, or change its settings and its options atomically."""

    since = versions.QUEUE_OPTIONS
    #: Options to change. A value of None removes the option. If both `create` and `only` are set, an existing queue
    #: keeps its options.
    options: dict[str, int | None] = {}


class DefineQueueWithInitialOptions(DefineQueueWithMetadata, tag=47):
    """Create the queue with these options.

    For an existing queue, act like `DefineQueueWithMetadata` and ignore the options.
    """

    since = versions.INITIAL_OPTIONS
    options: dict[str, int] = {}


class QueueDefinedWithOptions(QueueDefined, tag=24):
    #: The queue's options after the command.
    options: dict[str, int] = {}


class RateLimit(NamedTuple):
    """The rate limits of a queue: the maximum number of messages leased in any window of `window_ms`.

    None means no limit.
    """

    window_ms: int
    per_queue: int | None
    per_group: int | None


class QueueOptions(NamedValueTable[int], Feature):
    def __init__(self, state: State) -> None:
        super().__init__(state.txn, OPTIONS_TABLE, int)
        self._hooks = state.hooks
        #: Queue key -> its rate limits, for the queues that have any.
        self.rate_limits: dict[str, RateLimit] = {}
        #: Option name -> queue key -> value, for the queues that have the option. A feature may keep a reference to the
        #: dictionary of its option.
        self.by_name: dict[str, dict[str, int]] = {name: {} for name in OPTIONS}
        for key, value in state.txn.scan(OPTIONS_TABLE, OPTIONS_TABLE + b"\xff"):
            self._index(key[1:].decode(), self._decode(value))

    @override
    def put(self, key: str, values: dict[str, int]) -> None:
        super().put(key, values)
        self._index(key, values)
        self._hooks.by_queue.clear()

    def _index(self, key: str, options: dict[str, int]) -> None:
        for name, by_queue in self.by_name.items():
            if name in options:
                by_queue[key] = options[name]
            else:
                by_queue.pop(key, None)
        limits = RateLimit(options.get("rate_ms", RATE_MS), options.get("rate"), options.get("group_rate"))
        if limits.per_queue is None and limits.per_group is None:
            self.rate_limits.pop(key, None)
        else:
            self.rate_limits[key] = limits

    def lease_rules(self, key: str) -> tuple[RateLimit | int | None, ...]:
        """Return the values of the options that decide which messages of the queue can be leased, for comparison."""
        values = [self.by_name[name].get(key) for name, option in OPTIONS.items() if option.affects_leases]
        return self.rate_limits.get(key), *values

    @override
    def on_queue_delete(self, key: str) -> None:
        if self.get(key):
            self.put(key, {})

    @override
    def validate_settings(
        self, queue: QueueRecord | None, settings: QueueSettings, command: SettingsCommand
    ) -> tuple[str, str] | None:
        """Refuse settings that conflict with the queue's options. `DefineQueueWithOptions` checks this itself."""
        if queue is None or isinstance(command, DefineQueueWithOptions):
            return None

        detail = _conflict(self.get(queue.key), settings)
        return None if detail is None else ("invalid", detail)


def _conflict(options: Mapping[str, int], settings: QueueSettings) -> str | None:
    """Return why a queue cannot have both these options and these settings, or None."""
    if "group_rate" in options and settings.max_leased_per_group is None:
        return GROUP_RATE_NEEDS_GROUPS
    if "strict_order" in options and settings.max_leased_per_group != 1:
        return STRICT_NEEDS_LIMIT
    if "strict_order" in options and settings.delay_ms:
        return STRICT_WITHOUT_DELAY
    return None


def window_conflict(options: Mapping[str, int], declared: Mapping[str, int]) -> Refused | None:
    """Return a refusal if these declared options would change the window of the queue's rate limit per group."""
    window_ms = options.get("rate_ms", RATE_MS)
    if "group_rate" in options and declared.get("rate_ms", window_ms) != window_ms:
        return Refused("invalid", SHARED_WINDOW)
    return None


def _weight(state: State, command: DefineQueueWithOptions) -> int:
    return 300 if command.options.get("group_rate") else queue_lifecycle.weight(state, command)


@handles(DefineQueueWithOptions, weight=_weight, accepts_partitioned=True)
def define_with_options(
    state: State, meta: Meta, command: DefineQueueWithOptions
) -> tuple[QueueDefinedWithOptions | Refused, list[Effect]]:
    key = command.queue
    table = state.component(QueueOptions)
    keeps = command.create and command.only is not None and exists(state, key)
    options = apply_changes(dict(table.get(key)), {} if keeps else command.options)
    declared = declarations.fallbacks(state, key, declarations.as_values(table.get(key)))
    fallbacks = declarations.fallback_options(declarations.as_options(declared), options, command.options)
    if refusal := window_conflict(options, fallbacks):
        return refusal, []

    options = apply_changes(options, dict(fallbacks))
    omits_limit = command.only is None and command.settings.max_leased_per_group is None
    if omits_limit and "strict_order" in options:
        command = replace(command, settings=replace(command.settings, max_leased_per_group=1))
    refusal = _validate(state, command, options)
    if refusal is not None:
        return refusal, []
    reply, effects = partitions.define(state, meta, command)
    if isinstance(reply, Refused):
        return reply, []
    fair_queues = table.by_name["fair"]
    partitioned = state.partitioned.get(key)
    rules_before = table.lease_rules(key)
    was_fair = key in fair_queues
    partition_keys = [] if partitioned is None else partitioned.queues
    for queue_key in (key, *partition_keys):
        table.put(queue_key, options)
    if table.lease_rules(key) != rules_before:
        reorders = (key in fair_queues) != was_fair
        effects = []
        for queue_key in partition_keys or [key]:
            effects += _change_limits(state, meta, queue_key, len(partition_keys) or 1, reorders=reorders)
    return QueueDefinedWithOptions(reply.queue_number, reply.created, reply.settings, options), effects


@handles(DefineQueueWithInitialOptions, weight=queue_lifecycle.weight, accepts_partitioned=True)
def define_with_initial_options(
    state: State, meta: Meta, command: DefineQueueWithInitialOptions
) -> tuple[QueueDefinedWithMetadata | Refused, list[Effect]]:
    reply, effects = define_with_metadata(state, meta, command)
    if isinstance(reply, QueueDefinedWithMetadata) and reply.created and command.partitions is None:
        state.component(QueueOptions).put(command.queue, command.options)
    return reply, effects


def _validate(state: State, command: DefineQueueWithOptions, options: dict[str, int]) -> Refused | None:
    """Return a refusal if the queue cannot have these options."""
    for name, value in options.items():
        option = OPTIONS.get(name, _UNKNOWN)
        if state.cluster.version < option.since:
            return Refused("conflict", TOO_EARLY)
        if not option.minimum <= value <= option.maximum:
            detail = f"{name}: must be a known option, and from {option.minimum:,} to {option.maximum:,}"
            return Refused("invalid", detail)
    if command.partitions is not None or command.queue in state.partitioned:
        for name in options:
            if (detail_for_partitions := OPTIONS[name].partition_refusal) is not None:
                return Refused("invalid", detail_for_partitions)
    if "group_rate" not in options and "strict_order" not in options:
        return None
    queue = state.queues.get_flushed(state.first_queue_key(command.queue))
    new_settings = queue_lifecycle.new_settings(state, queue, command)
    conflict = _conflict(options, new_settings)
    return None if conflict is None else Refused("invalid", conflict)


def _change_limits(state: State, meta: Meta, key: str, queue_count: int, *, reorders: bool) -> list[Effect]:
    """Notify the features that the queue's limits changed and, with `reorders`, that it became fair or stopped
    being fair.
    """
    queue = state.queues.get_flushed(key)
    assert queue is not None, key
    for feature in state.hooks.features:
        feature.on_limits_change(meta, queue, queue_count)
        if reorders:
            feature.on_order_change(meta, queue)
    state.queues.mark_changed(queue)
    return ready_effects(state, queue, 0)


class OptionReads(Reads):
    """Queries about queue options."""

    __slots__ = ()

    @override
    def options(self, key: str) -> Mapping[str, int]:
        """Return the options of the queue."""
        return self._state.component(QueueOptions).get(key)
