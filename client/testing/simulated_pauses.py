"""The pauses of queues and groups in the simulated cluster of a `Recorder`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from raftq.client.pauses import warn_of_unpaused_group
from raftq.client.testing.recorded_message import RecordedMessage


class SimulatedPauses:
    """In each method, `group` is a group key, or None for the whole queue. Times are simulated.

    settings: queue name -> the settings that the program has defined.
    """

    def __init__(self, settings: Mapping[str, dict[str, Any]]) -> None:
        self._settings = settings
        #: (queue, group) -> end of the pause.
        self._until_seconds: dict[tuple[str | None, str | None], float] = {}

    def until_seconds(self, message: RecordedMessage) -> float:
        """Return the time until which a pause keeps the message waiting."""
        if self._settings.get(message.queue or "", {}).get("paused"):
            return math.inf
        return max(self._until_seconds.get((message.queue, group), 0.0) for group in (None, message.group))

    def extend(self, queue: str, group: str | None, until_seconds: float) -> bool:
        """Start or lengthen a pause, as a worker does. Return False if the queue cannot pause a group."""
        if group is not None and not self._can_pause_groups(queue):
            warn_of_unpaused_group(queue, "the queue has no max_leased_per_group")
            return False
        self._until_seconds[queue, group] = max(self._until_seconds.get((queue, group), 0.0), until_seconds)
        return True

    def replace(self, queue: str, group: str | None, until_seconds: float) -> None:
        """Replace or lift a pause, as an operator does. Raises ValueError if the queue cannot pause a group."""
        if group is not None and not self._can_pause_groups(queue):
            raise ValueError("group: only a queue with max_leased_per_group can pause one group")
        self._until_seconds[queue, group] = until_seconds
        if group is None:
            self._settings.get(queue, {}).pop("paused", None)

    def _can_pause_groups(self, queue: str) -> bool:
        """A queue that the program has not defined is assumed to have the limit."""
        return queue not in self._settings or bool(self._settings[queue].get("max_leased_per_group"))
