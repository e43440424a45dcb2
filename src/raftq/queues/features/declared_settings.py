"""The `DeclareSettings` command: a queue obeys the strictest value that the code of a running worker declares.

A setting follows the declarations while it is unset, or equals the declared value. Any other value is an operator's.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple, override

from msgspec.structs import replace

from raftq.queues import versions
from raftq.queues.command_base import Effect, QueueCommand, Refused, handles, unknown_queue
from raftq.queues.features import declarations
from raftq.queues.features.declarations import PER_GROUP, Value
from raftq.queues.features.queue_options import (
    RATE_MS,
    DefineQueueWithOptions,
    QueueDefinedWithOptions,
    QueueOptions,
    define_with_options,
    window_conflict,
)
from raftq.queues.hooks import Feature, SettingsCommand
from raftq.queues.reads import Reads
from raftq.queues.records import QueueRecord, QueueSettings
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

#: A renewal that would change nothing else is not written before this time has passed.
RENEWAL_MS: Final = 10_000


class DeclareSettings(QueueCommand, tag=244):
    """Declare or renew what a worker's code needs. 0 and false declare nothing."""

    since = versions.DECLARED_SETTINGS
    feature_name = "Settings that a task declares"
    queue: str
    strict_order: bool = False
    fair: bool = False
    max_leased: int = 0
    max_leased_per_group: int = 0
    rate: int = 0
    rate_ms: int = RATE_MS
    #: For a worker without `admin`: change nothing, and only keep the settings from being removed.
    only_protects: bool = False

    def values(self) -> dict[str, Value]:
        """Return the declared values by the stored name of their setting."""
        values: dict[str, Value] = {
            "strict_order": (int(self.strict_order),),
            "fair": (int(self.fair),),
            "max_leased": (self.max_leased,),
            PER_GROUP: (1 if self.strict_order else self.max_leased_per_group,),
            "rate": (self.rate, self.rate_ms),
        }
        return {name: value for name, value in values.items() if value[0]}


class Plan(NamedTuple):
    """What a `DeclareSettings` does, by the stored names of the settings."""

    #: The declarations that it stores or renews.
    notes: dict[str, Value]
    #: The settings that it changes.
    changes: dict[str, Value]
    #: The settings that it only protects.
    needs: list[str]


class DeclaredSetting(NamedTuple):
    value: Value
    #: The value that the queue has, or None. If it differs, it is an operator's.
    actual: Value | None
    #: Whether a running worker still declares the value.
    holds: bool


class DeclaredSettings(Feature):
    def __init__(self, state: State) -> None:
        self._state = state

    @override
    def before_define(self, queue: QueueRecord, settings: QueueSettings, command: SettingsCommand) -> QueueSettings:
        """Let a removed limit fall back to the declared one. `define_with_options` does the same for the options."""
        limit = queue.settings.max_leased_per_group
        if limit is None or settings.max_leased_per_group is not None:
            return settings

        key = self._state.whole_queue_key(queue.key)
        declared = declarations.fallbacks(self._state, key, {PER_GROUP: (limit,)}).get(PER_GROUP)
        return settings if declared is None else replace(settings, max_leased_per_group=declared[0])


def _is_stricter(value: Value, other: Value) -> bool:
    """Of two rates, the lower average is stricter, and then the smaller burst."""
    if len(value) == 1:
        return value < other

    count, window_ms = value
    other_count, other_window_ms = other
    return (count * other_window_ms, count) < (other_count * window_ms, other_count)


def _actual_values(state: State, key: str) -> dict[str, Value]:
    values = declarations.as_values(state.component(QueueOptions).get(key))
    queue = state.queues.peek(state.first_queue_key(key))
    if queue is not None and queue.settings.max_leased_per_group is not None:
        values[PER_GROUP] = (queue.settings.max_leased_per_group,)
    return values


def _cannot_loosen(name: str, value: Value, actual: Mapping[str, Value]) -> bool:
    """Return whether the value is looser than the queue's, and conflicts with another setting. Its worker can run."""
    if not _is_stricter(actual[name], value):
        return False
    if name == PER_GROUP:
        return "strict_order" in actual
    return name == "rate" and "group_rate" in actual and value[1] != actual[name][1]


def _plan(state: State, command: DeclareSettings, lease_ms: int) -> Plan:
    actual = _actual_values(state, command.queue)
    earlier = declarations.read(state, command.queue)
    recently_needed = declarations.needed(state, command.queue, lease_ms, RENEWAL_MS)
    plan = Plan({}, {}, [])

    for name, value in command.values().items():
        old = earlier.get(name)
        yields_to_worker = old is not None and old.holds(lease_ms) and _is_stricter(old.value, value)
        yields = name in actual and (yields_to_worker or _cannot_loosen(name, value, actual))
        if command.only_protects or yields:
            if name in actual and name not in recently_needed:
                plan.needs.append(name)
            continue

        is_fresh = old is not None and old.value == value and old.is_younger_than(RENEWAL_MS, lease_ms)
        if not is_fresh:
            plan.notes[name] = value

        follows_code = name not in actual or (old is not None and actual[name] == old.value)
        if follows_code and actual.get(name) != value:
            plan.changes[name] = value

    return plan


@handles(DeclareSettings, weight=300, accepts_partitioned=True)
def declare_settings(
    state: State, meta: Meta, command: DeclareSettings
) -> tuple[QueueDefinedWithOptions | Refused, list[Effect]]:
    key = command.queue
    if state.queues.get_flushed(state.first_queue_key(key)) is None:
        return unknown_queue(key), []
    if state.whole_queue_key(key) != key:
        return Refused("partition", "the queue is a partition: change the queue that has all partitions"), []

    notes, changes, needs = _plan(state, command, meta.lease_ms)
    options = declarations.as_options(changes)
    if refusal := window_conflict(state.component(QueueOptions).get(key), options):
        return refusal, []

    definition = DefineQueueWithOptions(key, QueueSettings(), create=False, only=[], options=dict(options))
    if PER_GROUP in changes:
        settings = QueueSettings(max_leased_per_group=changes[PER_GROUP][0])
        definition = replace(definition, settings=settings, only=[PER_GROUP])

    reply, effects = define_with_options(state, meta, definition)
    if (notes or needs) and not isinstance(reply, Refused):
        declarations.store(state, key, notes, needs, meta.lease_ms)
    return reply, effects


class DeclarationReads(Reads):
    """Queries about declarations. `now_ms` is wall time."""

    __slots__ = ()

    def declarations(self, key: str, now_ms: int) -> dict[str, DeclaredSetting]:
        """Return the settings that the code of a worker has declared, by their stored names."""
        actual = _actual_values(self._state, key)
        lease_ms = self._lease_ms_at(now_ms)
        return {
            name: DeclaredSetting(each.value, actual.get(name), each.holds(lease_ms))
            for name, each in declarations.read(self._state, key).items()
        }

    def needed_settings(self, key: str, now_ms: int) -> list[str]:
        """Return the stored names of the settings that a running worker needs, but whose value it has not stored."""
        return declarations.needed(self._state, key, self._lease_ms_at(now_ms))

    def plan_declaration(self, command: DeclareSettings, now_ms: int) -> Plan:
        return _plan(self._state, command, self._lease_ms_at(now_ms))

    def unset_settings(self, command: DeclareSettings) -> list[str]:
        """Return the stored names of the command's settings for which the queue has no value at all."""
        actual = _actual_values(self._state, command.queue)
        return [name for name in command.values() if name not in actual]

    def _lease_ms_at(self, now_ms: int) -> int:
        """Estimate lease time. Both clocks have run alike since the last command, unless there was no leader."""
        cluster = self._state.cluster
        return cluster.lease_ms + max(now_ms - cluster.wall_ms, 0)
