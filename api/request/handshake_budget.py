"""Shares the event loop's CPU time between the TLS handshakes of new clients and all other work.

A handshake blocks the event loop, but costs the client nothing, so handshakes must be limited. A fixed number for each
iteration of the loop would starve them on a busy node, whose iterations are long. So other work earns handshakes.
"""

import ssl
import time
from collections.abc import Callable

#: This much other work earns one handshake. A handshake takes 1 to 4 ms, depending on the key and the machine.
_WORK_SECONDS = 0.002
#: The most handshakes that begin together, which limits how long a heartbeat waits for them.
BURST_MAX = 16


class HandshakeBudget:
    def __init__(self, context: ssl.SSLContext, cpu_clock: Callable[[], float] = time.thread_time) -> None:
        """Measure the handshakes of `context` from now on."""
        self._cpu_clock = cpu_clock
        self._taken_at = cpu_clock()
        #: CPU time of the handshakes since `_taken_at`. It earns nothing, or a costly key would make each burst larger.
        self._handshake_seconds = 0.0
        budget = self

        class TimedSSLObject(ssl.SSLObject):
            def do_handshake(self) -> None:
                began = cpu_clock()
                try:
                    super().do_handshake()
                finally:
                    budget._handshake_seconds += cpu_clock() - began

        context.sslobject_class = TimedSSLObject

    def take(self) -> int:
        """Return how many handshakes may begin now: those earned since the last call, and at least one."""
        now = self._cpu_clock()
        work_seconds = now - self._taken_at - self._handshake_seconds
        self._taken_at = now
        self._handshake_seconds = 0.0

        earned = int(work_seconds / _WORK_SECONDS)
        return min(max(earned, 1), BURST_MAX)
