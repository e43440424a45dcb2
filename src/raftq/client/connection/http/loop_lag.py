"""Measures the lag of the program's event loop, so that timeouts can allow for it.

In a process that lacks CPU time, attempts time out although their responses have arrived. Each retry then costs a new
connection and a search for the leader, which is several times the work of the request. With fixed timeouts, these
retries alone keep the process overloaded after the original cause has gone.
"""

import asyncio
from contextvars import Context

SAMPLE_SECONDS = 0.25
#: A timer that is less late than this shows no overload.
LAG_SECONDS_MIN = 0.2
#: About as many iterations of the event loop pass until a request on a new connection has its response.
_ITERATIONS = 10
ALLOWANCE_SECONDS_MAX = 20.0
#: Requests come in waves, so an allowance stays in force for this long.
HOLD_SECONDS = 30.0


class LoopLag:
    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._is_sampling = False
        self._allowance_seconds = self._held_until = 0.0

    def allowance_seconds(self) -> float:
        """Return the time to add to the timeout of a request that starts now, and measure the lag again."""
        loop = asyncio.get_running_loop()
        if loop is not self._loop:
            self._loop = loop
            self._is_sampling = False
            self._held_until = 0.0
        if not self._is_sampling:
            self._sample(loop, 0.0)
        return self._allowance_seconds if loop.time() < self._held_until else 0.0

    def _sample(self, loop: asyncio.AbstractEventLoop, previous_lag: float) -> None:
        self._is_sampling = True
        due = loop.time() + SAMPLE_SECONDS
        loop.call_at(due, self._on_timer, loop, due, previous_lag, context=Context())

    def _on_timer(self, loop: asyncio.AbstractEventLoop, due: float, previous_lag: float) -> None:
        self._is_sampling = False
        now = loop.time()
        if (lag := now - due) < LAG_SECONDS_MIN:
            return
        self._sample(loop, lag)
        allowance = min(_ITERATIONS * max(lag, previous_lag), ALLOWANCE_SECONDS_MAX)
        # One late timer is only a blocking call.
        if previous_lag and (allowance >= self._allowance_seconds or now >= self._held_until):
            self._allowance_seconds = allowance
            self._held_until = now + HOLD_SECONDS
