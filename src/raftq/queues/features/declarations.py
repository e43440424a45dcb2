"""What the code of workers declares for a queue: one note for each setting, with the time of its last renewal.

A worker whose value is not stored, because it is looser or its token lacks `admin`, renews a second note instead. That
only says that the setting is *needed*, and keeps a definition from removing it.

The time is lease time, which stands still while there is no leader. So no declaration lapses during an outage.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from raftq.queues import versions
from raftq.queues.features.metadata import QueueMetadata
from raftq.queues.state import State

NOTE_PREFIX: Final = "raftq.worker.declared."
NEEDED_PREFIX: Final = "raftq.worker.needed."
#: A declaration that no worker has renewed for this long yields to a looser one, and to the value `default`.
HOLDS_MS: Final = 30_000
#: A declaration with this time of renewal does not hold, whatever the lease time of its cluster is.
NEVER_MS: Final = 10**15 - 1

#: The window of a rate limit that names none.
RATE_MS: Final = 1000
#: The only setting that can be declared and is no queue option.
PER_GROUP: Final = "max_leased_per_group"

#: The value of a setting: one number, or for "rate" the count and the window in milliseconds.
type Value = tuple[int, ...]

#: A note has the numbers of the value, and then the time. `admin` can write any other text into it.
_NO_NUMBER: Final = re.compile(r"[0-9]{1,15}")
_ONE_NUMBER: Final = re.compile(r"([0-9]{1,9}) ([0-9]{1,15})")
_TWO_NUMBERS: Final = re.compile(r"([0-9]{1,9}) ([0-9]{1,9}) ([0-9]{1,15})")
#: The stored name of each setting that can be declared -> the form of its note.
_NOTES: Final = {
    "fair": _ONE_NUMBER,
    "max_leased": _ONE_NUMBER,
    PER_GROUP: _ONE_NUMBER,
    "rate": _TWO_NUMBERS,
    "strict_order": _ONE_NUMBER,
}


class Declaration(NamedTuple):
    value: Value
    renewed_ms: int

    def is_younger_than(self, age_ms: int, lease_ms: int) -> bool:
        """A note that was restored from another cluster can have a time in the future, which counts as old."""
        return 0 <= lease_ms - self.renewed_ms < age_ms

    def holds(self, lease_ms: int) -> bool:
        return self.is_younger_than(HOLDS_MS, lease_ms)


def read(state: State, key: str) -> dict[str, Declaration]:
    """Return the queue's declarations by the stored name of their setting."""
    if state.cluster.version < versions.DECLARED_SETTINGS:
        return {}
    return parse(state.component(QueueMetadata).get(key))


def parse(notes: Mapping[str, str]) -> dict[str, Declaration]:
    found = {}
    for name, form in _NOTES.items():
        if numbers := form.fullmatch(notes.get(NOTE_PREFIX + name, "")):
            *value, renewed_ms = map(int, numbers.groups())
            found[name] = Declaration(tuple(value), renewed_ms)
    return found


def needed(state: State, key: str, lease_ms: int, age_ms: int = HOLDS_MS) -> list[str]:
    """Return the settings that a worker has needed within `age_ms`, without storing its value."""
    if state.cluster.version < versions.DECLARED_SETTINGS:
        return []

    notes = state.component(QueueMetadata).get(key)
    times = {name: int(text) for name in _NOTES if _NO_NUMBER.fullmatch(text := notes.get(NEEDED_PREFIX + name, ""))}
    return [name for name, ms in times.items() if Declaration((), ms).is_younger_than(age_ms, lease_ms)]


def store(state: State, key: str, values: Mapping[str, Value], needs: Iterable[str], lease_ms: int) -> None:
    table = state.component(QueueMetadata)
    notes = as_notes(values, lease_ms) | {NEEDED_PREFIX + name: str(lease_ms) for name in needs}
    table.put(key, dict(sorted((table.get(key) | notes).items())))


def as_notes(values: Mapping[str, Value], lease_ms: int) -> dict[str, str]:
    return {NOTE_PREFIX + name: " ".join(map(str, (*value, lease_ms))) for name, value in values.items()}


def fallbacks(state: State, key: str, present: Mapping[str, Value]) -> dict[str, Value]:
    """Return the values that settings get instead of being removed: a running worker's, or else the present one."""
    lease_ms = state.cluster.lease_ms
    kept = {name: present[name] for name in needed(state, key, lease_ms) if name in present}
    return kept | {name: each.value for name, each in read(state, key).items() if each.holds(lease_ms)}


def as_values(options: Mapping[str, int]) -> dict[str, Value]:
    """Return a queue's options in the form of declared values."""
    values: dict[str, Value] = {name: (value,) for name, value in options.items()}
    if "rate" in options:
        values["rate"] = (options["rate"], options.get("rate_ms", RATE_MS))
    return values


def as_options(values: Mapping[str, Value]) -> dict[str, int]:
    """Return those of the values that are queue options, in that form."""
    options = {name: value[0] for name, value in values.items() if name != PER_GROUP}
    if "rate" in values:
        options["rate_ms"] = values["rate"][1]
    return options


def fallback_options(
    declared: Mapping[str, int], options: Mapping[str, int], given: Mapping[str, int | None]
) -> dict[str, int]:
    """Return the declared options that a definition would remove, and that the queue gets instead.

    `declared` has the `fallbacks`. `options` is what the definition would leave, and `given` is what it names.
    """
    restored = {name: value for name, value in declared.items() if name not in options and name != "rate_ms"}

    if "rate" in declared and given.get("rate_ms") is None:
        loses_only_window = options.get("rate") == declared["rate"] and "rate_ms" not in options
        if "rate" in restored or loses_only_window:
            restored["rate_ms"] = declared["rate_ms"]
    return restored
