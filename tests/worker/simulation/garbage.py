"""A model of the garbage collector, for the real `Collector`: each failure is collected, within the budget of time."""

import asyncio
import math

from raftq.worker.failed_frames import Collector

#: The duration of a collection, which only the collector's clock shows.
COLLECTION_SECONDS = 0.01
#: From the manual: collections take at most 5% of the time.
INTERVAL_SECONDS = COLLECTION_SECONDS / 0.05


class Garbage:
    """The garbage of one worker."""

    def __init__(self, process):
        self._process = process
        self.collector = Collector(self._now, self._collect)
        self._spent_seconds, self._collected_at = 0.0, -math.inf
        #: The last job that has failed in the worker's own process since the last collection.
        self.failed_job = None

    def _now(self):
        return self._process.time() + self._spent_seconds

    def _collect(self):
        seconds = self._now() - self._collected_at
        self._process.world.check(seconds > INTERVAL_SECONDS - 1e-6, "collects-too-often", seconds)
        self._collected_at = self._now()
        self._spent_seconds += COLLECTION_SECONDS
        self.failed_job = None


class CollectorOfCurrentProcess:
    def paused_seconds(self):
        return 0.0  # the clock of the event loop does not show the collections

    def __getattr__(self, name):
        return getattr(asyncio.get_running_loop().garbage.collector, name)
