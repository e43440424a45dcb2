"""Reads the messages that a queue has, had and will get, without leasing them."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from datetime import datetime
from typing import Any

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.errors import Forbidden, NotFound
from raftq.client.models import Message
from raftq.client.operations.message_pages import is_before
from raftq.client.operations.queues import QueueDetails
from raftq.client.settings import ScheduleState

_PAGE_MESSAGES = 500

#: Schedules that send to a queue, and the filter of its subscription if they send through a topic.
_Route = tuple[list[ScheduleState], Any]


class Incomplete(Exception):
    """A source has more messages than were read. The text says why."""


class Sources:
    """The sources of one namespace of a cluster. For `prefix`, `since` and `limit`, see `raftq check --help`."""

    def __init__(self, client: AsyncClient, prefix: str | None, since: datetime | None, limit: int) -> None:
        self.client = client
        self._prefix = prefix
        self._since = since
        self._limit = limit
        self._settings: dict[str, QueueDetails | None] = {}
        self._schedules: list[ScheduleState] | None = None
        self.has_all_schedules = True
        self._holding_queues: dict[str, str] | None = None
        self._by_target: dict[str, list[_Route]] | None = None
        #: Why the subscriptions of a schedule's topic could not be read.
        self._topic_refusal: str | None = None

    async def settings(self, queue: str) -> QueueDetails | None:
        """Return None if the queue does not exist."""
        if queue not in self._settings:
            try:
                self._settings[queue] = await self.client._queue_details(queue)
            except NotFound:
                self._settings[queue] = None
        return self._settings[queue]

    async def partitions(self, queue: str) -> list[str]:
        """Return the names under which the messages of a queue can be listed."""
        if (settings := await self.settings(queue)) is None:
            return []
        return [f"{queue}.{number}" for number in range(settings.get("partitions") or 0)] or [queue]

    async def shared_name(self, queue: str) -> str:
        """Return the name of the partitioned queue if `queue` is a partition, and otherwise `queue`."""
        whole, _, number = queue.rpartition(".")
        try:
            return whole if whole and number.isdigit() and queue in await self.partitions(whole) else queue
        except Forbidden:
            return queue

    async def all_holding_queues(self) -> dict[str, str]:
        """Map each quarantined queue to the queue in which its new messages wait."""
        if self._holding_queues is None:
            found = await self.client.quarantines()
            self._holding_queues = {each.name: each.holding_queue for each in found if each.holding_queue}
        return self._holding_queues

    async def holding_queues(self, queue: str) -> list[str]:
        holding = await self.all_holding_queues()
        return [holding[name] for name in sorted({queue, *await self.partitions(queue)}) if name in holding]

    async def stored(self, queue: str) -> AsyncIterator[Sequence[Message]]:
        """Yield pages of the ready, delayed and leased messages. Raises Incomplete after the limit.

        The scan of a partition ends at the message that was its newest at the start, so producers cannot prolong it.
        """
        left = self._limit
        for partition in await self.partitions(queue):
            end = (await self.client.peek(partition, state="any", cursor="end")).cursor
            cursor = None
            while cursor is None or is_before(cursor, end):
                limit = min(left + 1, _PAGE_MESSAGES)
                page = await self.client.peek(partition, state="any", limit=limit, cursor=cursor)
                messages = [each for each in page.messages if is_before(each.id, end)]
                cursor = page.cursor
                yield messages[:left]
                if (left := left - len(messages)) < 0:
                    raise Incomplete(f"{queue} has more than {self._limit:,} messages: raise --limit")

    async def recent(self, queue: str, is_enough: Callable[[], Awaitable[bool]]) -> AsyncIterator[Sequence[Message]]:
        """Yield pages of acked messages, newest first. Raises Incomplete if the archive does not keep their bodies."""
        left = max(self._limit, _PAGE_MESSAGES)
        cursor = None
        lacks_bodies = False
        while left and not lacks_bodies and not await is_enough():
            limit = min(left, _PAGE_MESSAGES)
            page = await self.client.archived(queue, since=self._since, outcomes=["acked"], limit=limit, cursor=cursor)
            yield [message for message in page.messages if message.has_body]
            lacks_bodies |= page.mode != "on" or not all(message.has_body for message in page.messages)
            if not page.enabled or page.mode == "off":
                raise Incomplete("the archive is off")
            left = left - len(page.messages) if page.cursor else 0
            cursor = page.cursor
        if lacks_bodies:
            raise Incomplete("the archive has no bodies")

    async def schedules(self) -> list[ScheduleState]:
        """Return the schedules that may tick again. A token with narrow grants can list only those with the prefix."""
        if self._schedules is None:
            try:
                found = await self.client.schedules()
            except Forbidden:
                if not self._prefix:
                    raise
                found = await self.client.schedules(prefix=self._prefix)
                self.has_all_schedules = False
            self._schedules = [schedule for schedule in found if schedule.get("left") != 0]
        return self._schedules

    async def scheduled(self, queue: str) -> AsyncIterator[Sequence[Message]]:
        """Yield the message of each schedule that sends to the queue, with the name of the schedule as its id."""
        if self._by_target is None:
            self._by_target = await self._schedules_by_target()
        names = {queue, await self.shared_name(queue), *await self.partitions(queue)}
        ticks = {
            schedule["name"]: _tick(schedule)
            for name in names
            for schedules, conditions in self._by_target.get(name, ())
            for schedule in schedules
            if not conditions or _matches(conditions, _tick(schedule))
        }
        yield [ticks[name] for name in sorted(ticks)]
        if self._topic_refusal is not None:
            raise Incomplete(self._topic_refusal)

    async def _schedules_by_target(self) -> dict[str, list[_Route]]:
        by_target: dict[str, list[_Route]] = {}
        by_topic: dict[str, list[ScheduleState]] = {}
        for schedule in await self.schedules():
            if schedule["topic"] is None:
                by_target.setdefault(schedule["queue"] or "", []).append(([schedule], None))
            else:
                by_topic.setdefault(schedule["topic"], []).append(schedule)
        for topic, schedules in by_topic.items():
            try:
                for each in await self.client.subscriptions(topic):
                    by_target.setdefault(each["queue"], []).append((schedules, each["filter"]))
            except NotFound:
                pass
            except Forbidden as error:  # the other schedules can still be checked
                self._topic_refusal = error.detail or error.title
        return by_target


def _tick(schedule: ScheduleState) -> Message:
    """Return the message that the next tick of the schedule will send."""
    message = msgspec.convert({**schedule["message"], "id": schedule["name"]}, Message)
    added = {"tick": schedule["ticks"] + 1, "tick_at_ms": schedule["next_at_ms"] or 0}
    message.attributes = {**message.attributes, "schedule": schedule["name"], **added}
    return message


def _matches(subscription_filter: Any, message: Message) -> bool:
    from raftq.queues.features.topics import filters  # slow to import, and few schedules publish to a topic

    body = message.body if isinstance(message.body, bytes) else msgspec.json.encode(message.body)
    return filters.parse(msgspec.json.encode(subscription_filter)).matches(
        msgspec.json.encode(message.attributes), body
    )
