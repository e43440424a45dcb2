"""Maps Celery's priorities, which reach up to 255 on RabbitMQ, to raftq's ten levels."""

import math
from typing import Final

from celery import current_app

from raftq.celery.routing import valid_name
from raftq.client.log import Log

LEVEL_MAX: Final = 9

_log = Log("raftq.celery")


class Priorities:
    def __init__(self, *, is_reversed: bool) -> None:
        self._is_reversed = is_reversed
        #: Queue -> its `x-max-priority`, or 0.
        self._maxima: dict[str, int] = {}

    def declare(self, queue: str, maximum: int | None) -> None:
        self._maxima[queue] = int(maximum or 0)

    def level(self, queue: str, priority: int | None) -> int:
        level = max(int(priority or 0), 0)
        if level and (maximum := self._maximum(queue)) > LEVEL_MAX:
            _log.warning_once(
                f"raftq has the priorities 0 to {LEVEL_MAX}, so neighbouring priorities up to x-max-priority={maximum} "
                f"share a level. To keep them all apart, use 0 to {LEVEL_MAX}, and lower x-max-priority to {LEVEL_MAX}"
            )
            level = math.ceil(level * LEVEL_MAX / maximum)  # rounding up keeps each priority above the default
        elif level > LEVEL_MAX:
            _log.warning_once(
                f"raftq treats priorities above {LEVEL_MAX} as {LEVEL_MAX}. To keep their order, set "
                "task_queue_max_priority or the queue's x-max-priority to the highest one"
            )
        level = min(level, LEVEL_MAX)
        return LEVEL_MAX - level if self._is_reversed else level

    def _maximum(self, queue: str) -> int:
        if queue not in self._maxima:  # a producer does not declare the queues behind an exchange
            for name, known in list(current_app.amqp.queues.items()):
                if valid_name(name) == queue:
                    self.declare(queue, known.max_priority or (known.queue_arguments or {}).get("x-max-priority"))
        return self._maxima.setdefault(queue, 0)
