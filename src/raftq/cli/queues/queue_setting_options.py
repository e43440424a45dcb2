"""The options for queue settings, shared by `raftq queues create` and `raftq queues set`.

The node validates their ranges.
"""

import re
from collections.abc import Callable
from typing import Any, NamedTuple

import click

from raftq.common import units

#: The option value that resets a setting to its default.
DEFAULT = "default"
#: Highest backoff factor accepted in FIRST:FACTOR without a MAX. A higher number was probably meant as the maximum.
_FACTOR_WITHOUT_CAP_MAX = 10


def _parse_queue(text: str) -> str:
    """Parse the name of a dead-letter queue.

    Raises ValueError for words such as `none`, which were probably meant to remove the setting.
    """
    if text.lower() in ("none", "null", "no", "off"):
        raise ValueError(f"{text!r} would be a queue with that name: write another name")
    return text


def _parse_yes_no(text: str) -> bool:
    if text not in ("yes", "no"):
        raise ValueError(f"{text!r} is unclear: write yes or no")
    return text == "yes"


def _parse_backoff(text: str) -> dict[str, float]:
    """Parse FIRST[:FACTOR[:MAX]].

    Raises ValueError, also if the factor looks like part of a time or like a maximum, as in 1:30 and 1:60.
    """
    first, *rest = text.split(":", 2)
    backoff = {"initial_seconds": units.seconds(first)}
    if rest:
        backoff["factor"] = units.number(rest[0])
    if len(rest) == 2:
        backoff["max_seconds"] = units.seconds(rest[1])
    elif rest and (backoff["factor"] > _FACTOR_WITHOUT_CAP_MAX or re.fullmatch(r"0\d", rest[0])):
        forms = f"{first}:2:{rest[0]} for a maximum, {first}:{rest[0]}:1h for a factor of {backoff['factor']:g}"
        raise ValueError(f"{text!r} is ambiguous: write {forms}")
    return backoff


class _Setting(NamedTuple):
    metavar: str
    #: Converts the option's text to the value for the API. Raises ValueError.
    parse: Callable[[str], Any]
    help: str

    def convert(self, raw: str) -> Any:
        try:
            value = raw if raw == DEFAULT else self.parse(raw)
            if isinstance(value, int) and abs(value) >= 1 << 63:
                raise ValueError(f"{raw!r} is too large: write a smaller number")
            return value
        except ValueError as error:
            raise click.BadParameter(f"{error}, or {DEFAULT}") from None


#: The CLI option of each queue setting, by the setting's field name in the API.
SETTINGS = {
    "lease_seconds": _Setting("DURATION", units.seconds, "Default length of a lease (the visibility timeout).  [30s]"),
    "delay_seconds": _Setting("DURATION", units.seconds, "Default delay of a new message.  [0]"),
    "dead_letter_queue": _Setting(
        "QUEUE", _parse_queue, "Queue that receives failed and expired messages.  [QUEUE.dead, only for failed ones]"
    ),
    "max_failures": _Setting(
        "NUMBER",
        units.integer,
        "Dead-letter a message when it has failed this many times.  [20 with --dead-letter-queue]",
    ),
    "backoff": _Setting(
        "FIRST[:FACTOR[:MAX]]",
        _parse_backoff,
        "Delay after a nack. With 1s:2:5m, it starts at 1 s and doubles with each failure, up to 5 minutes.  [0]",
    ),
    "retention_seconds": _Setting(
        "DURATION", units.seconds, "Dead-letter or discard a message that has waited this long.  [no limit]"
    ),
    "dedup_window_seconds": _Setting("DURATION", units.seconds, "How long a dedup id is remembered.  [5m]"),
    "max_messages": _Setting("NUMBER", units.integer, "Maximum number of messages in the queue.  [no limit]"),
    "max_bytes": _Setting("SIZE", units.size, "Maximum size of all messages in the queue.  [no limit]"),
    "max_leased": _Setting(
        "NUMBER", units.integer, "Maximum number of leased messages, for all workers together.  [no limit]"
    ),
    "max_leased_per_group": _Setting(
        "NUMBER",
        units.integer,
        "Maximum number of leased messages of one group key. For an order, use --strict-order.  [no limit]",
    ),
    "strict_order": _Setting(
        "yes|no", _parse_yes_no, "Run each group in order, and stop it when one of its jobs fails for good.  [no]"
    ),
    "fair": _Setting(
        "yes|no", _parse_yes_no, "Serve the groups round robin, so that a large group does not delay the others.  [no]"
    ),
    "rate_limit": _Setting(
        "NUMBER",
        units.integer,
        "Maximum number of messages that all workers together may lease within --rate-seconds.  [no limit]",
    ),
    "group_rate_limit": _Setting(
        "NUMBER", units.integer, "Like --rate-limit, but for each group key separately.  [no limit]"
    ),
    "rate_seconds": _Setting("DURATION", units.seconds, "Time window of the rate limits.  [1s]"),
    "result_seconds": _Setting(
        "DURATION", units.seconds, "How long the results and failure reasons of finished messages are stored.  [0]"
    ),
}


def settings_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for name, setting in reversed(SETTINGS.items()):
        flag = f"--{name.replace('_', '-')}"
        command = click.option(flag, name, type=setting.convert, metavar=setting.metavar, help=setting.help)(command)
    return command


def to_api_settings(settings: dict[str, Any]) -> dict[str, Any]:
    """Convert the options that the user gave to API fields. The value `default` becomes None."""
    return {name: None if value == DEFAULT else value for name, value in settings.items() if value is not None}
