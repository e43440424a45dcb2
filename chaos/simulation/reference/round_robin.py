"""Reference model of the round-robin order in which a fair queue serves its groups.

The real state machine implements this in `queues/features/groups/fair_rotation.py`.
"""

from collections import Counter
from typing import Any


class RoundRobin:
    def __init__(self) -> None:
        #: Priority -> the groups that have a leasable message, in round-robin order. The first group is served next.
        self.rings: dict[int, list[str]] = {}

    def update(self, leasable: list[Any]) -> None:
        """Update the rotations after the leasable messages have changed: new groups join at the end, and groups without
        messages leave.
        """
        rings = {}
        for priority in {message.priority for message in leasable}:
            groups = dict.fromkeys(message.group for message in leasable if message.priority == priority)
            stay = [group for group in self.rings.get(priority, ()) if group in groups]
            rings[priority] = stay + [group for group in groups if group not in stay]
        self.rings = rings

    def order(self, leasable: list[Any]) -> list[Any]:
        """Return the messages in the order in which they are leased: the first of each group, then the second of each,
        and so on.
        """
        leasable = sorted(leasable, key=lambda message: message.position or message.place or message.number)
        counts = Counter[tuple[int, str]]()
        sort_keys = []
        for index, message in enumerate(leasable):
            counts[message.priority, message.group] += 1
            rank = self.rings[message.priority].index(message.group)
            sort_keys.append((-message.priority, counts[message.priority, message.group], rank, index))
        return [leasable[index] for *_, index in sorted(sort_keys)]

    def mark_served(self, leased: list[Any]) -> None:
        """For each leased message in turn, move its group to the end of the rotation."""
        for message in leased:
            ring = self.rings.get(message.priority, [])
            if message.group in ring:
                ring.remove(message.group)
                ring.append(message.group)
