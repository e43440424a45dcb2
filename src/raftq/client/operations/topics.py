"""The client's methods for topics and their subscriptions."""

from collections.abc import Sequence
from functools import cached_property
from typing import Any, cast

from raftq.client.connection.request_ids import FRESH, RequestId, request_fields
from raftq.client.encoding.body_encoding import prepare_messages
from raftq.client.encoding.tracing import producer_span
from raftq.client.models import NewMessage, NextMessage, Published
from raftq.client.operations.base import BaseOperations, Consistency
from raftq.client.producing.dropped_message_warnings import BodyFilterCheck
from raftq.client.settings import Filter, SubscriptionState, TopicState
from raftq.client.validation import check_list, queue_name


class TopicOperations(BaseOperations):
    @cached_property
    def _body_filters(self) -> BodyFilterCheck:
        return BodyFilterCheck()

    async def publish(
        self,
        topic: str,
        messages: Sequence[NewMessage],
        *,
        request_id: RequestId = FRESH,
        request_seconds: float | None = None,
    ) -> Published:
        """Atomically enqueue each of the `messages` into every subscribed queue whose filter matches it.

        Raises:
            NotFound: The topic does not exist.

        Example::

            await client.publish("news", [NewMessage(body="hello", attributes={"language": "en"})])
        """
        check_list("messages", messages, "[NewMessage(body=...)]")
        if NextMessage in map(type, messages):
            raise ValueError("a handler's message is for its own queue, not for a topic: publish NewMessage(body=...)")
        with producer_span(topic, len(messages)):
            body = {"messages": prepare_messages(messages), **request_fields(request_id, request_seconds)}
            published = await self._post(topic_path(topic, "/messages"), body, Published)
        if self._coding.is_used:
            await self._body_filters.after_publish(topic, published, self.subscriptions)
        return published

    async def topics(self, *, prefix: str = "", consistency: Consistency = "linearizable") -> list[TopicState]:
        """Return all topics whose names begin with `prefix`, sorted by name."""
        return await self._list("/v1/topics", "topics", TopicState, consistency, prefix=prefix)

    async def define_topic(self, topic: str, *, partitions: int | None = None) -> TopicState:
        """Create a topic, unless it exists.

        Args:
            partitions: Number of partitions of each queue that a subscription creates from now on. If omitted, the
                number is unchanged.
        """
        return await self._put(topic_path(topic), {"partitions": partitions} if partitions else {}, TopicState)

    async def delete_topic(self, topic: str) -> None:
        """Delete a topic with its subscriptions.

        Raises:
            NotFound: The topic does not exist. A retry after a lost response does not raise this, since the first
                attempt may have succeeded.
        """
        await self._delete(topic_path(topic))

    async def subscriptions(self, topic: str, *, consistency: Consistency = "linearizable") -> list[SubscriptionState]:
        """Return the subscriptions of a topic, sorted by queue.

        Raises:
            NotFound: The topic does not exist.
        """
        found = await self._get(topic_path(topic, "/subscriptions"), dict[str, Any], consistency)
        return cast("list[SubscriptionState]", found["subscriptions"])

    async def subscribe(self, topic: str, queue: str, filter: Filter | None = None) -> None:  # noqa: A002
        """Subscribe a queue to a topic, or change its filter. The queue is created if it is missing.

        Args:
            filter: The values that each attribute may have. Without a filter, the queue gets all messages.

        Raises:
            NotFound: The topic does not exist.

        Example::

            await client.subscribe("news", "alerts", {"language": ["de", {"prefix": "en"}]})
        """
        await self._put(subscription_path(topic, queue), {"filter": dict(filter or {})}, Any)

    async def unsubscribe(self, topic: str, queue: str) -> None:
        """Remove a queue's subscription to a topic.

        Raises:
            NotFound: The subscription does not exist. A retry after a lost response does not raise this, since the
                first attempt may have succeeded.
        """
        await self._delete(subscription_path(topic, queue))


def topic_path(topic: str, rest: str = "") -> str:
    return f"/v1/topics/{queue_name(topic)}{rest}"


def subscription_path(topic: str, queue: str) -> str:
    return topic_path(topic, f"/subscriptions/{queue_name(queue)}")
