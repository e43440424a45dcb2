"""Keeps queues and batches of the same name apart in the simulated cluster of a `Recorder`."""

from collections import defaultdict
from typing import NamedTuple

from raftq.client.log import Log
from raftq.testing.recorded_message import RecordedMessage


class Key(NamedTuple):
    """Identifies a queue or a batch."""

    namespace: str | None
    name: str


class SimulatedNamespaces:
    """A client that names no namespace gets its token's namespace, which a Recorder cannot know. So such a client
    shares its queues and batches with the other clients.
    """

    def __init__(self) -> None:
        #: Name -> each namespace in which the program has used the name -> the key.
        self._keys = defaultdict[str, dict[str | None, Key]](dict)
        self._log = Log("raftq.client")

    def key(self, namespace: str | None, name: str) -> Key:
        keys = self._keys[name]
        if namespace in keys:
            return keys[namespace]
        key = keys.get(None, Key(namespace, name))
        if namespace is None and keys:
            key = keys.get("default") or next(iter(keys.values()))
        keys[namespace] = key
        if (key.namespace or "default") != (namespace or "default"):
            self._log.warning_once(
                f"the Recorder assumes that {name} without a namespace is in {namespace or key.namespace}: "
                'name the namespace of each client and worker, even if it is "default"'
            )
        return key

    def queue_of(self, message: RecordedMessage) -> Key:
        if message.queue is None:  # a message of a topic that the test has not set up
            return Key(None, "")
        return self.key(message.namespace, message.queue)
