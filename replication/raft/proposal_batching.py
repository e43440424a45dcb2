"""Waits while commands keep coming, so that they go on together."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

#: Commands are gathered for at most this part of the time that an answer takes, and this long.
_LATENCY_FRACTION = 0.5
_SECONDS_MAX = 0.01


class ProposalBatcher:
    """While each pass of the event loop brings more commands, they wait: an entry is more work than a command."""

    def __init__(self, clock: Callable[[], float], count: Callable[[], int], on_done: Callable[[], None]) -> None:
        """`clock` returns monotonic seconds, `count` how many commands wait. `end` is called when no more come."""
        self._clock, self._count, self._on_done = clock, count, on_done
        self.active = False
        #: Number of commands at the last look, and when gathering ends.
        self._seen, self._until = 0, 0.0

    def begin(self, latency: float) -> None:
        """`took`: how many seconds the last answer took."""
        if not self.active:
            self.active = True
            self._seen = 0
            self._until = self._clock() + min(latency * _LATENCY_FRACTION, _SECONDS_MAX)
            asyncio.get_running_loop().call_soon(self._poll)

    def _poll(self) -> None:
        count = self._count()
        if count != self._seen and self._clock() < self._until:
            self._seen = count
            asyncio.get_running_loop().call_soon(self._poll)
            return
        self.active = False
        self._on_done()
