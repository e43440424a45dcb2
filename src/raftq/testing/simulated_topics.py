"""The subscriptions in the simulated cluster of a `Recorder`.

A published message is recorded once. Its copies for the subscribed queues are stored here, not in `Recorder.messages`.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import msgspec

from raftq.testing.recorded_message import RecordedMessage


class SimulatedTopics:
    def __init__(self, new_id: Callable[[], str]) -> None:
        self._new_id = new_id
        #: Topic -> (namespace, queue) -> the filter, which takes the attributes and the body as JSON.
        self._subscriptions: dict[str | None, dict[tuple[str | None, str], Callable[[bytes, bytes], bool]]] = {}
        #: Id of a published message -> its copies.
        self._copies: dict[str, list[RecordedMessage]] = {}

    def subscribe(self, topic: str, queue: str, namespace: str | None, conditions: Mapping[str, Any]) -> None:
        """Raises ValueError for an invalid filter."""
        # The node's own filters, which cannot disagree with a node. They are slow to import.
        from raftq.queues.features.topics import filters

        matches = filters.parse(msgspec.json.encode(conditions)).matches
        self._subscriptions.setdefault(topic, {})[namespace, queue] = matches

    def publish(self, message: RecordedMessage) -> int:
        """Copy the message, and return the number of its queues. A topic that the test has not set up reports one."""
        if message.topic not in self._subscriptions:
            return 1
        body = message.body if isinstance(message.body, bytes) else msgspec.json.encode(message.body)
        namespaces = {
            queue: message.namespace or namespace
            for (namespace, queue), matches in self._subscriptions[message.topic].items()
            if (namespace is None or message.namespace in (None, namespace))
            and matches(msgspec.json.encode(message.attributes), body)
        }
        self._copies[message.id] = [
            msgspec.structs.replace(message, id=self._new_id(), topic=None, queue=queue, namespace=namespace)
            for queue, namespace in namespaces.items()
        ]
        return len(namespaces)

    def with_copies(self, messages: Sequence[RecordedMessage], index: int = 0) -> Iterator[tuple[int, RecordedMessage]]:
        """Enumerate the messages from `index` on, with copies in place of published ones. The list may grow."""
        while index < len(messages):
            for message in self._copies.get(messages[index].id, [messages[index]]):
                yield index, message
            index += 1
