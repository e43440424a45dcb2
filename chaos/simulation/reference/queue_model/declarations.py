"""Reference model of the settings that the code of workers declares.

The state machine implements this in `declarations.py` and `declared_settings.py` of `queues/features/`.
"""

from fractions import Fraction
from typing import Final

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY, UNKNOWN_QUEUE
from raftq.queues.commands import DeclareSettings, DefineQueueWithOptions, QueueSettings
from raftq.queues.replies import Refused, Reply
from raftq.replication.state_machine import Meta

_PREFIX: Final = "raftq.worker.declared."
_NEEDED: Final = "raftq.worker.needed."
_PER_GROUP: Final = "max_leased_per_group"
_HOLDS_MS: Final = 30_000
_RENEWAL_MS: Final = 10_000
_WINDOW_MS: Final = 1_000


def declare(model: ModelState, meta: Meta, command: DeclareSettings) -> Reply:
    key = command.queue
    if model.version < command.since:
        return TOO_EARLY if key in model.queues else UNKNOWN_QUEUE
    queue = model.queues.get(model.partitioned[key].keys[0] if key in model.partitioned else key)
    if queue is None:
        return UNKNOWN_QUEUE
    if queue.partitions and key not in model.partitioned:
        return Refused("partition")

    window_ms = queue.options.get("rate_ms", _WINDOW_MS)
    limit = 1 if command.strict_order else command.max_leased_per_group
    wanted_and_actual = {
        "fair": ([int(command.fair)], [queue.options.get("fair")]),
        "strict_order": ([int(command.strict_order)], [queue.options.get("strict_order")]),
        "max_leased": ([command.max_leased], [queue.options.get("max_leased")]),
        "rate": ([command.rate, command.rate_ms], [queue.options.get("rate"), window_ms]),
        _PER_GROUP: ([limit], [queue.settings.max_leased_per_group]),
    }

    notes = {}
    changes: dict[str, int | None] = {}
    for name, (wanted, actual) in wanted_and_actual.items():
        held = _declared(model, key, name, _HOLDS_MS)
        is_set = actual[0] is not None
        if not wanted[0] or (command.only_protects and not is_set):
            continue

        is_outdone = is_set and held is not None and _looseness(held) < _looseness(wanted)
        is_against_order = name == _PER_GROUP and limit != 1 and "strict_order" in queue.options
        moves_window = name == "rate" and is_set and "group_rate" in queue.options and command.rate_ms != window_ms
        is_against_window = moves_window and _looseness([queue.options["rate"], window_ms]) < _looseness(wanted)
        if command.only_protects or is_outdone or is_against_order or is_against_window:
            if not _is_needed(model, key, name, _RENEWAL_MS):
                notes[_NEEDED + name] = str(meta.lease_ms)
            continue

        if _declared(model, key, name, _RENEWAL_MS) != wanted:
            notes[_PREFIX + name] = " ".join(map(str, [*wanted, meta.lease_ms]))
        if actual != wanted and (not is_set or actual == _declared(model, key, name, None)):
            changes |= zip([name, "rate_ms"], wanted, strict=False)

    if "group_rate" in queue.options and changes.get("rate_ms", window_ms) != window_ms:
        return INVALID

    only = [_PER_GROUP] if _PER_GROUP in changes else []
    settings = QueueSettings(max_leased_per_group=changes.pop(_PER_GROUP, None))
    reply = model.dispatch(meta, DefineQueueWithOptions(key, settings, False, only, options=changes))
    if not isinstance(reply, Refused):
        model.metadata[key] = dict(sorted((model.metadata.get(key, {}) | notes).items()))
    return reply


def held_group_limit(model: ModelState, key: str) -> int | None:
    """Return the limit per group that the queue keeps for a running worker."""
    held = _kept(model, key, _PER_GROUP)
    return None if held is None else held[0]


def with_held_options(
    model: ModelState, command: DefineQueueWithOptions, options: dict[str, int]
) -> dict[str, int] | None:
    """Add the declared options that the command would remove. Return None if that changes the groups' rate limit."""
    result = dict(options)
    for name in "fair", "strict_order", "max_leased":
        if held := _kept(model, command.queue, name):
            result.setdefault(name, held[0])

    if held := _kept(model, command.queue, "rate"):
        count, window_ms = held
        is_operators_window = command.options.get("rate_ms") is not None or {"rate", "rate_ms"} <= options.keys()
        if result.setdefault("rate", count) == count and not is_operators_window:
            result["rate_ms"] = window_ms

    if "group_rate" in options and result.get("rate_ms", _WINDOW_MS) != options.get("rate_ms", _WINDOW_MS):
        return None
    return dict(sorted(result.items()))


def _kept(model: ModelState, key: str, name: str) -> list[int] | None:
    """Return the value that a setting gets if a definition removes it."""
    if (held := _declared(model, key, name, _HOLDS_MS)) or not _is_needed(model, key, name, _HOLDS_MS):
        return held

    queue = model.queues[model.partitioned[key].keys[0] if key in model.partitioned else key]
    if name == "rate":
        return [queue.options["rate"], queue.options.get("rate_ms", _WINDOW_MS)]
    return [queue.settings.max_leased_per_group or 0] if name == _PER_GROUP else [queue.options[name]]


def _is_needed(model: ModelState, key: str, name: str, age_ms_max: int) -> bool:
    note = model.metadata.get(key, {}).get(_NEEDED + name)
    return note is not None and model.lease_ms - int(note) < age_ms_max


def _declared(model: ModelState, key: str, name: str, age_ms_max: int | None) -> list[int] | None:
    """Return the declared value, unless its last renewal is `age_ms_max` or longer ago."""
    note = model.metadata.get(key, {}).get(_PREFIX + name)
    if note is None:
        return None

    *value, renewed_ms = map(int, note.split())
    return value if age_ms_max is None or model.lease_ms - renewed_ms < age_ms_max else None


def _looseness(value: list[int]) -> tuple[Fraction, int]:
    return Fraction(*value), value[0]
