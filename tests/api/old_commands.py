"""Turns the commands of today's API into the commands that an old release has written to its log.

A node serves only at `VERSION_MIN` or higher. A test of old data starts its fake node below that version, prepares the
data, raises the version, and only then checks how the node serves.
"""

from typing import Any

from msgspec.structs import replace

from raftq.queues import commands, versions
from raftq.queues.command_base import QueueCommand
from raftq.queues.features.schedules.manual_runs import RunSchedule
from raftq.queues.repeated_requests import SDK_MARK


def as_proposed_at(version: int, command: Any) -> Any:
    """Return the command as the release with this machine version would have proposed it."""
    if version >= versions.VERSION_MIN:
        return command

    if isinstance(command, commands.Guarded):
        inner = as_proposed_at(version, command.command)
        return commands.Guarded(command.attempts, inner) if version >= commands.CheckAttempts.since else inner

    while getattr(command, "since", 1) > version:
        command = _predecessor(command)

    if version < versions.RECEIPT_CHECKS and hasattr(command, "leases"):
        command = replace(command, leases=[commands.Slots(lease.lease_id, lease.slots) for lease in command.leases])

    if version < versions.SDK_REQUESTS and (request := getattr(command, "request", None)) is not None:
        command = replace(command, request=commands.RequestKey(request.id.partition(SDK_MARK)[0], request.keep_ms))

    return command


def _predecessor(command: QueueCommand) -> QueueCommand:
    if isinstance(command, RunSchedule):
        return command.send
    assert type(command).__base__ is not QueueCommand, f"no release at this version has written {command}"
    return command.fallback()
