"""Delays proposals briefly while more keep arriving, so that they share one log entry or one frame to the leader."""

import asyncio
from collections.abc import Callable

#: Commands wait for at most this fraction of the last commit latency, and for at most `_SECONDS_MAX`.
_LATENCY_FRACTION = 0.5
_SECONDS_MAX = 0.01


class ProposalBatcher:
    """Delays commands for as long as each event loop iteration brings more of them, up to a deadline.

    Each log entry has a fixed cost that is higher than that of a command, so putting many commands into one is faster.
    """

    def __init__(self, clock: Callable[[], float], count: Callable[[], int], on_done: Callable[[], None]) -> None:
        """`clock` returns monotonic seconds, and `count` the number of waiting commands.

        `on_done` is called when no more arrive.
        """
        self._clock = clock
        self._count = count
        self._on_done = on_done
        self.active = False
        #: Number of waiting commands at the last poll, and the deadline for waiting.
        self._seen = 0
        self._until = 0.0

    def begin(self, latency: float) -> None:
        """Start waiting for more commands, unless already waiting. `latency` is the last commit latency in seconds."""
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
