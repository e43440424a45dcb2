"""Refuses the calls that would escape the order, or the limit per group, that their task or handler declares.

A node checks only part of this, and too late: it accepts a message without a group, its queue may not have the setting
yet, and a message in an outbox or in a chain reaches it long after the call.
"""

from raftq.client.models import NextMessage, following
from raftq.worker.options import HandlerOptions

#: `wait_for` comes with a delay, so it stands first.
_REORDERING_OPTIONS = ("wait_for", "priority", "delay_seconds", "eta", "replace_key")


def refuse_disorder(name: str, message: NextMessage, options: HandlerOptions, advice: str) -> None:
    """Raises ValueError. The `options` of the function `name` need groups, and `advice` says how to give one."""
    if not message.group:
        setting = "strict_order" if options.strict_order else "max_leased_per_group"
        raise ValueError(f"{name} has {setting}, so each call needs a group: {advice}")
    if not options.strict_order:
        return

    for option in _REORDERING_OPTIONS:
        if getattr(message, option):
            raise ValueError(describe_reordering(name, option))

    for step in following(message.then):
        if step.when == "failed" and (step.queue, step.group) == (message.queue, message.group):
            raise ValueError(
                f"{name} has strict_order, so a failure stops its group, and an error callback in that group would not "
                "run: give the callback another queue or group"
            )


def describe_reordering(name: str, option: str) -> str:
    return f"{name} has strict_order, and {option} would change the order of a group: leave {option} out"
