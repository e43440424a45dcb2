"""`Prober`: shortens the pause of a relay that is in use, with cheap queries for new rows between its polls.

A relay probes after it has sent rows. It stops when it has sent none for a while, or when a probe finds a row that the
relay then does not send. That row was for another relay, or another relay was faster. So few of a database's relays
probe, and a row that stays causes no busy loop.
"""

import math
import os
import threading
import time

from raftq.outbox.interfaces import Outbox

#: How long a relay probes after it has sent rows.
PROBING_SECONDS = 60.0
#: The pause before each probe. It is at least PAUSE_FACTOR times as long as the previous probe took, so that a slow or
#: distant database gets fewer probes.
PAUSE_SECONDS = 0.01
PAUSE_FACTOR = 3.0
#: The value 0 turns the probes off. This is no parameter of the URL, since Django's relay has none.
PROBES_VARIABLE = "RAFTQ_OUTBOX_PROBES"


class Prober:
    """Only the relay's thread uses it."""

    def __init__(self, outbox: Outbox, is_stopping: threading.Event) -> None:
        self._outbox = outbox
        self._is_stopping = is_stopping
        self._is_enabled = os.environ.get(PROBES_VARIABLE) != "0"
        #: Monotonic times: the end of probing, and the earliest start of the next probe.
        self._active_until = -math.inf
        self._earliest_probe = -math.inf

    def on_rows_sent(self) -> None:
        if self._is_enabled:
            self._active_until = time.monotonic() + PROBING_SECONDS

    def pause(self, seconds: float) -> None:
        """Wait for this long, or until a probe finds a row or fails. The next poll reports an error that persists."""
        deadline = time.monotonic() + seconds
        try:
            is_poll_due = time.monotonic() < self._active_until and self._probe_until(deadline)
        except Exception:  # the relay must keep running as long as its worker
            self._outbox.close()
            self._outbox.deployment.on_disconnect()
            is_poll_due = True

        if is_poll_due:
            self._active_until = -math.inf  # unless that poll sends rows
        else:
            self._is_stopping.wait(max(deadline - time.monotonic(), 0.0))

    def _probe_until(self, deadline: float) -> bool:
        """Return True as soon as a probe finds a row, and False when no further probe can start before the deadline."""
        finds_nothing = self._outbox.probe()
        if finds_nothing is None:
            return False

        while True:
            now = time.monotonic()
            start = max(now + PAUSE_SECONDS, self._earliest_probe)
            if start >= deadline or self._is_stopping.wait(start - now):
                return False

            began = time.monotonic()
            is_empty = finds_nothing()
            ended = time.monotonic()
            self._earliest_probe = ended + PAUSE_FACTOR * (ended - began)
            if not is_empty:
                return True
