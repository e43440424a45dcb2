"""Warns of jobs with a `group` in a queue whose settings give groups no effect."""

from collections.abc import Mapping
from typing import Any

from raftq.client.log import Log

_GROUP_SETTINGS = ("max_leased_per_group", "group_rate_limit", "fair")

_log = Log("raftq.worker")


def warn_unless_used(queue: str, settings: Mapping[str, Any]) -> None:
    """settings: those of the queue, or empty if they are unknown."""
    if settings and not any(map(settings.get, _GROUP_SETTINGS)):
        _log.warning_once(
            f"jobs of {queue} have a group, but the queue neither orders nor limits groups, so the jobs of a group run "
            "in parallel. To run them in order, give the task a queue of its own, and strict_order=True"
        )
