"""Warns of the settings that a `Recorder` accepts but does not simulate, since a test may then pass by mistake."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from raftq.client.log import Log
from raftq.client.settings import QueueSettings
from raftq.client.testing.recorded_message import NEEDS_A_NODE, RecordedMessage

#: Every other queue setting causes a warning, including one that is added later.
SIMULATED_SETTINGS = (
    "backoff",
    "dead_letter_queue",
    "delay_seconds",
    "max_failures",
    "max_leased",
    "max_leased_per_group",
    "paused",
    "result_seconds",
)
_UNSIMULATED_OPTIONS = ("dedup_id", "expires_seconds", "priority", "replace_key")

_log = Log("raftq.client")


class Unsimulated:
    """Logs each warning once."""

    def __init__(self) -> None:
        self._logged: set[tuple[str, str]] = set()

    def check_settings(self, queue: str, settings: Mapping[str, Any]) -> None:
        defaults = QueueSettings()
        changed = (name for name, value in settings.items() if value not in (None, getattr(defaults, name, None)))
        self.warn((name for name in changed if name not in SIMULATED_SETTINGS), f"the queue {queue}")

    def check_message(self, message: RecordedMessage) -> None:
        self.warn((name for name in _UNSIMULATED_OPTIONS if getattr(message, name)), f"messages in {message.queue}")

    def warn(self, settings: Iterable[str], owner: str) -> None:
        for name in settings:
            if (name, owner) not in self._logged:
                self._logged.add((name, owner))
                _log.warning("the Recorder does not simulate %s of %s: to test that, %s", name, owner, NEEDS_A_NODE)
