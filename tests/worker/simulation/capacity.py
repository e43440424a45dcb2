"""The feature `capacity`: each worker has a capacity function, whose values swing and fail for `CAPACITY_SECONDS`."""

import math
from collections import Counter

from tests.worker.simulation import plan

#: A lower value applies after this time.
APPLIED_SECONDS = 0.2
#: How long a value stays.
STEP_SECONDS = [1.5, 4.0, 15.0]
VALUES = [0, False, 1, 1, 2.5, True, "free", "fails"]
MISCOUNTS_MAX = 4


class Sensor:
    """The capacity function of one worker, and the checks that the worker follows it."""

    def __init__(self, process):
        self._process, self._world = process, process.world
        #: Queue -> its present choice of VALUES, and until when.
        self._steps = {}
        #: Queue -> the number of calls in a row whose `running` was too high.
        self._miscounts = Counter()
        #: Queue -> each change of the number that the function has returned, with its time.
        self._returned = {queue.name: [(0, -math.inf)] for queue in process.world.plan.queues}

    async def capacity(self, queue: str, running: int):
        world, process = self._world, self._process
        # A job may begin or end between the count and this call, but not each time.
        self._miscounts[queue] = self._miscounts[queue] + 1 if running > process.in_function[queue] else 0
        world.check(self._miscounts[queue] < MISCOUNTS_MAX, "wrong-running", running)

        value, until = self._steps.get(queue, (None, 0.0))
        if world.now >= until:
            value = process.random.choice(VALUES)
            self._steps[queue] = value, world.now + process.random.choice(STEP_SECONDS)
        if world.now >= plan.CAPACITY_SECONDS or world.is_probing:
            value = True
        if value == "fails":
            raise OSError("the sensor does not respond")

        value = running + 1 if value == "free" else value
        number = math.inf if value is True else int(value)
        if number != self.allowed(queue):
            world.trace(process.name, "has the capacity", number, "for", queue)
            self._returned[queue].append((number, world.now))
        return value

    def allowed(self, queue, within_seconds=0.0):
        """Return the highest number that has applied at any time in the last seconds."""
        highest = 0
        for number, since in reversed(self._returned[queue]):
            highest = max(highest, number)
            if since <= self._world.now - within_seconds:
                break
        return highest

    def check_start(self, queue):
        features = self._world.features
        continues_list = queue.size and features & {*plan.KINDS, *plan.FAULTS}  # a list is split to its end
        is_lone = "poison" in features or features & plan.LOSES_LEASES  # only 0 keeps a suspect from its turn
        if not (continues_list or features & plan.DELAYS_RESPONSES):
            allowed = self.allowed(queue.name, APPLIED_SECONDS + 0.5 * bool(queue.size))
            running = self._process.running[queue.name]
            self._world.check(running <= allowed or (is_lone and allowed), "over-capacity", (running, allowed))

    def check_lease(self, queue):
        """Called when the node has given this worker a message."""
        is_late = self._world.features & plan.DELAYS_RESPONSES
        self._world.check(is_late or self.allowed(queue.name, APPLIED_SECONDS), "leases-without-capacity", queue.name)
