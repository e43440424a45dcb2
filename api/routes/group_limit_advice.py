"""Explains how to remove `max_leased_per_group` from a queue with messages: by moving them to a new queue."""

from collections.abc import Iterator, Mapping
from typing import Any

from raftq.requests import NAME_CHARACTERS_MAX

#: These fields of a queue's description are no options of `raftq queues create`.
_NOT_OPTIONS = ("name", "paused", "pause", "stats")
_SUFFIX = "-unlimited"


def move_advice(wanted: Mapping[str, Any], defaults: Mapping[str, Any], archive_mode: str) -> str:
    """Return the commands that move the messages to a new queue with the `wanted` settings.

    `wanted` and `defaults` are descriptions of a queue, as in a response.
    """
    name = wanted["name"]
    new = name[: NAME_CHARACTERS_MAX - len(_SUFFIX)] + _SUFFIX
    options = " ".join(_options({**wanted, "archive": archive_mode}, {**defaults, "archive": "on"}))

    def command(words: str, queue: str, options: str = "") -> str:
        arguments = f"{options} -- {queue}" if queue.startswith("-") else f"{queue} {options}"
        return f"`raftq {words} {arguments.strip()}`"

    return (
        f"To keep the messages, move them to a new queue. Run {command('queues create', new, options)} and "
        f"{command('queues pause', name)}. When no message is leased, run {command('move', name, f'--to {new}')}. "
        f"Then switch producers, signals, subscriptions, schedules and workers to {new}, and repeat the move for "
        "the messages and signals that arrived meanwhile."
    )


def _options(wanted: Mapping[str, Any], defaults: Mapping[str, Any]) -> Iterator[str]:
    for name, value in wanted.items():
        if name not in _NOT_OPTIONS and value is not None and value != defaults.get(name):
            yield f"--{name.replace('_', '-')} {_format(value)}"


def _format(value: object) -> str:
    if isinstance(value, Mapping):  # a backoff
        return ":".join(_format(value[name]) for name in ("initial_seconds", "factor", "max_seconds"))
    if isinstance(value, float):
        return f"{value:.3f}".rstrip("0").rstrip(".")
    return "yes" if value is True else str(value)
