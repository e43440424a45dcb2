"""Warns where a test may pass by mistake: of settings that a `Recorder` ignores, and of calls that a node refuses."""

from collections.abc import Iterable, Mapping
from typing import Any

from raftq.client.log import Log
from raftq.client.settings import QueueSettings
from raftq.testing.recorded_message import NEEDS_A_NODE, RecordedMessage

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
    "strict_order",
)
_UNSIMULATED_OPTIONS = ("dedup_id", "expires_seconds", "priority", "replace_key")


class Unsimulated:
    """Logs each warning once."""

    def __init__(self) -> None:
        self._log = Log("raftq.client")
        self.refusals: list[str] = []

    def refuse(self, call: str, detail: str) -> None:
        text = f"a node would refuse {call}: {detail}"
        self.refusals.append(text)
        self._log.warning_once(text)

    def warn_unchecked(self, call: str, error: Exception) -> None:
        self._log.warning_once(f"the Recorder could not check {call}, which a node may refuse: {error!r}")

    def check_settings(self, queue: str, settings: Mapping[str, Any]) -> None:
        defaults = QueueSettings()
        changed = (name for name, value in settings.items() if value not in (None, getattr(defaults, name, None)))
        self.warn((name for name in changed if name not in SIMULATED_SETTINGS), f"the queue {queue}")

    def check_message(self, message: RecordedMessage) -> None:
        self.warn((name for name in _UNSIMULATED_OPTIONS if getattr(message, name)), f"messages in {message.queue}")

    def warn(self, settings: Iterable[str], owner: str) -> None:
        for name in settings:
            self._log.warning_once(f"the Recorder does not simulate {name} of {owner}: to test that, {NEEDS_A_NODE}")
