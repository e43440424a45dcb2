"""What one call of `enqueue`, `enqueue_many` or `signal` has built, until it is sent."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from raftq.client.models import EnqueuedMessage, NextMessage, as_copied
from raftq.worker.handler_function import Options


class Submission(NamedTuple):
    """A task or a handler builds it. `WorkerClient.submit` stores it in Django's outbox, or else sends it."""

    queue: str
    #: Exactly one, unless `is_bulk`.
    messages: Sequence[NextMessage]
    #: False if the messages are sent at once, even in a Django transaction.
    follows_transaction: bool
    #: The name of the task. None for a handler.
    task: str | None = None
    #: True for `enqueue_many`, whose request is never shared with other calls, even if it has only one message.
    is_bulk: bool = False
    atomic: bool = True
    #: The options that `Queue.enqueue` gets. A program's mock of it sees only those of a handler's call.
    option_names: tuple[str, ...] = tuple(Options.__annotations__)
    #: True if the task or the handler declares `strict_order`.
    is_strict: bool = False

    def send(self, client: Any) -> Any:
        """Return the response of a blocking client, or the coroutine of an async client."""
        return self.send_to(client.queue(self.queue))

    def send_to(self, queue: Any) -> Any:
        """Like `send`, with a handle of the submission's queue."""
        if self.is_bulk:
            return queue.enqueue_many(self.messages, atomic=self.atomic)

        [message] = self.messages
        options = {name: getattr(message, name) for name in self.option_names}
        return queue.enqueue(as_copied(message.body), **options)

    def results_in(self, response: Any) -> list[EnqueuedMessage]:
        """Return one result for each message, from the response to `send`."""
        return response.messages if self.is_bulk else [response]


class Signal(NamedTuple):
    """The arguments of a client's `signal`."""

    queue: str
    name: str
    value: Any
    options: dict[str, Any]

    def send(self, client: Any) -> Any:
        """Return the outcome from a blocking client, or the coroutine of an async client."""
        return client.signal(self.queue, self.name, self.value, **self.options)
