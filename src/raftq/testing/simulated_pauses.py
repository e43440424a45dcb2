"""The pauses of queues and groups, and the stops of groups, in the simulated cluster of a `Recorder`."""

import math
from collections.abc import Mapping
from typing import Any

from raftq.client.pauses import warn_of_unpaused_group
from raftq.testing.simulated_namespaces import Key


class SimulatedPauses:
    """In each method, `group` is a group key, or None for the whole queue. Times are simulated.

    settings: queue -> the settings that the program has defined.
    """

    def __init__(self, settings: Mapping[Key, dict[str, Any]]) -> None:
        self._settings = settings
        #: (queue, group) -> end of the pause.
        self._until_seconds: dict[tuple[Key, str | None], float] = {}
        #: (queue, group) -> the ids of the failed messages at which the group has stopped.
        self._stops: dict[tuple[Key, str | None], set[str]] = {}

    def until_seconds(self, queue: Key, group: str | None) -> float:
        """Return the time until which a pause or a stop keeps the group's messages waiting."""
        if self._settings.get(queue, {}).get("paused") or self._stops.get((queue, group)):
            return math.inf
        return max(self._until_seconds.get((queue, paused), 0.0) for paused in (None, group))

    def extend(self, queue: Key, group: str | None, until_seconds: float) -> bool:
        """Start or lengthen a pause, as a worker does. Return False if the queue cannot pause a group."""
        if group is not None and not self._can_pause_groups(queue):
            warn_of_unpaused_group(queue.name, "the queue has no max_leased_per_group")
            return False
        self._until_seconds[queue, group] = max(self._until_seconds.get((queue, group), 0.0), until_seconds)
        return True

    def replace(self, queue: Key, group: str | None, until_seconds: float) -> None:
        """Replace a pause as an operator does, or lift it with 0. Raises ValueError if no group can be paused."""
        if until_seconds and group is not None and not self._can_pause_groups(queue):
            raise ValueError("group: only a queue with max_leased_per_group can pause one group")
        self._until_seconds[queue, group] = until_seconds
        if group is None:
            self._settings.get(queue, {}).pop("paused", None)

    def on_failure(self, queue: Key, group: str | None, message_id: str) -> None:
        """Called when a message has failed for good."""
        if group is not None and self._settings.get(queue, {}).get("strict_order"):
            self._stops.setdefault((queue, group), set()).add(message_id)

    def skip_failed(self, queue: Key, group: str | None, failed_message: str | None) -> bool:
        """Remove the stop of `failed_message`, or else all stops. Return False if that message has none."""
        stops = self._stops.get((queue, group), set())
        if failed_message is None:
            stops.clear()
        elif failed_message in stops:
            stops.remove(failed_message)
        else:
            return False
        return True

    def _can_pause_groups(self, queue: Key) -> bool:
        """A queue that the program has not defined is assumed to have the limit."""
        return queue not in self._settings or bool(self._settings[queue].get("max_leased_per_group"))
