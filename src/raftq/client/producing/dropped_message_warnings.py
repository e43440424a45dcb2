"""Logs warnings about messages that the cluster accepts and then drops, in cases that the program probably did not
intend.
"""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from time import monotonic
from typing import Any

from raftq.client.consuming.current_delivery import current_delivery
from raftq.client.errors import Forbidden, RaftqError
from raftq.client.log import Log, RateLimitedLog
from raftq.client.models import EnqueuedMessage, NewMessage, Published
from raftq.client.settings import SubscriptionState

#: Interval between checks of a topic's subscription filters, and how long a check may delay a publish.
CHECK_INTERVAL_SECONDS = 300.0
CHECK_TIMEOUT_SECONDS = 1.0

#: Returns the subscriptions of a topic.
Subscriptions = Callable[[str], Awaitable[Sequence[SubscriptionState]]]

_log = Log("raftq.client")
_limited_log = RateLimitedLog(_log)
#: Queues for which this process has already logged the warning of `warn_of_own_duplicate`.
_warned_queues: set[str] = set()


def warn_of_own_duplicate(queue: str, messages: Iterable[EnqueuedMessage]) -> None:
    """Warn, once per queue, if a running job enqueued a message that was dropped as a duplicate of the job's own
    message.
    """
    job = current_delivery.get()
    if job is None or job.queue != queue or queue in _warned_queues:
        return
    if any(message.duplicate and message.id == job.id for message in messages):
        _warned_queues.add(queue)
        _log.warning(
            "message %s of %s has enqueued a message with its own dedup_id, which was dropped as a duplicate. To let "
            'a job enqueue its next run, keep dedup_until="done", and end the job with '
            "delivery.transact([handler.message(...)]), which acks it and enqueues the next run in one step",
            job.id,
            queue,
        )


def warn_of_duplicate_parts(queue: str, messages: Iterable[NewMessage], responses: Iterable[EnqueuedMessage]) -> None:
    """Warn if a message that was meant to join a batch was dropped as a duplicate.

    The earlier message with that dedup id may not belong to the batch, so the batch may complete without waiting for
    it. An id that contains the batch's name is taken for a repetition of the same part.
    """
    for message, response in zip(messages, responses, strict=False):
        # Programs may pass plain mappings instead of `NewMessage` objects.
        if not (response.duplicate and isinstance(message, NewMessage) and message.batch):
            continue
        if not re.search(rf"(?<![A-Za-z0-9]){re.escape(str(message.batch))}(?![A-Za-z0-9])", message.dedup_id or ""):
            _limited_log.warning(
                f"a message for {queue} is a duplicate, so it was not added to the batch {message.batch}. Unless the "
                "earlier message is a part, the batch can end before it has run: put the name of the batch into the "
                "dedup_id"
            )


def on_part_enqueued(queue: str, message: NewMessage, response: asyncio.Future[EnqueuedMessage]) -> None:
    if not response.cancelled() and response.exception() is None:
        warn_of_duplicate_parts(queue, [message], [response.result()])


class BodyFilterCheck:
    """Warns, once per topic, about subscriptions with a `$body` filter, which cannot match bodies that a codec has
    encoded.
    """

    def __init__(self) -> None:
        #: Topic -> monotonic time of its next check.
        self._due: dict[str, float] = {}

    async def after_publish(self, topic: str, published: Published, subscriptions: Subscriptions) -> None:
        """Check the topic's filters if a check is due.

        Never raises RaftqError, since the publish has already succeeded.
        """
        if monotonic() < self._due.get(topic, 0.0):
            return
        self._due[topic] = monotonic() + CHECK_INTERVAL_SECONDS
        try:
            async with asyncio.timeout(CHECK_TIMEOUT_SECONDS):
                found = await subscriptions(topic)
        except Forbidden:
            if not all(message.queues or message.duplicates for message in published.messages):
                self._warn(topic, "a message reached no queue, and this token may not read the filters")
        except RaftqError, TimeoutError:
            return
        else:
            if queues := [subscription["queue"] for subscription in found if reads_body(subscription["filter"])]:
                self._warn(topic, f"the subscriptions of {', '.join(queues)} have such a filter")

    def _warn(self, topic: str, finding: str) -> None:
        self._due[topic] = math.inf
        _log.warning(
            "this client's codec encodes the messages for the topic %s, so a `$body` filter cannot match them: %s. "
            "Put the values into attributes, and filter by those",
            topic,
            finding,
        )


def reads_body(part: Any) -> bool:
    """Return whether a filter, or a part of one, has a condition on the body."""
    if isinstance(part, Mapping):
        return "$body" in part or any(map(reads_body, part.get("$or", ())))
    return False
