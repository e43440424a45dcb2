"""Decides how many starts a worker records ahead, and of which tasks. Everything here runs in the background thread.

A worker that waited for each record would start only one task in the time of a write. But a crash leaves the tasks that
were recorded ahead as dead letters that never ran. So their number follows the worker's rate: slow tasks need none.
"""

import asyncio
from collections import deque
from typing import Final

from raftq.client.consuming.delivery import Delivery

#: A record that no task has used for this long is withdrawn.
UNUSED_SECONDS: Final = 0.5
#: A worker records as many tasks ahead as it starts during this many requests.
_REQUESTS: Final = 8
#: The period over which the starts are counted.
_RATE_SECONDS: Final = 0.5


class Lookahead:
    def __init__(self) -> None:
        #: The names of the tasks that have started without `acks_late`. A message does not show that option.
        self._names: set[object] = set()
        self._start_times: deque[float] = deque()
        #: The durations of the last requests. The shorter one counts, so that a failover has no effect.
        self._request_seconds = deque([0.0], maxlen=2)

    def on_start(self, task: Delivery) -> None:
        self._start_times.append(asyncio.get_running_loop().time())
        if (name := task.attributes.get("task")) is not None:
            self._names.add(name)

    def on_response(self, request_seconds: float) -> None:
        self._request_seconds.append(request_seconds)

    def includes(self, task: Delivery) -> bool:
        """A task that has failed may have to run alone, and is released until then."""
        return not task.failures and task.attributes.get("task") in self._names

    def goal(self) -> int:
        """Return how many unused records there should be."""
        if not self._start_times:
            return 0

        now = asyncio.get_running_loop().time()
        while self._start_times and self._start_times[0] < now - _RATE_SECONDS:
            self._start_times.popleft()

        seconds = min(_REQUESTS * min(self._request_seconds), UNUSED_SECONDS)
        return int(len(self._start_times) / _RATE_SECONDS * seconds)
