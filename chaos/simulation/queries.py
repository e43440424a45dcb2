"""The read queries of simulated clients.

Each runs twice for comparison: on a node's `View`, and on the model at the same index.
"""

from typing import Any

import msgspec

from raftq.chaos.simulation.reference.queue_model import Model, strip_failure_details
from raftq.queues.features.tokens import TokenRecord
from raftq.queues.views.view import MessageState, View
from raftq.replication.entries import Clocks


def queue_keys(view: View, namespace: str | None) -> list[str]:
    """Return the keys of all queues, from all pages. A page ends early if its queues have large messages."""
    found, cursor = view.queues(namespace)
    while cursor is not None:
        more, cursor = view.queues(namespace, cursor=cursor)
        found += more
    return [info.key for info in found]


class QueueInfoQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the counts and settings of a queue, and the timestamps of the last applied log entry."""

    queue: str

    def run_on_view(self, view: View) -> Any:
        return view.lease_ms, view.wall_ms, view.queue(self.queue), view.ready(self.queue)

    def run_on_model(self, model: Model, clocks: Clocks) -> Any:
        queue = model.queues.get(self.queue)
        info = None if queue is None else queue.info()
        if info is not None and model.owner_of_queue(self.queue) in model.quarantines:
            info = msgspec.structs.replace(info, oldest_ready_ms=None)  # The indexes of such a queue are not read.
        leasable = 0 if queue is None else queue.ready_now()
        return *clocks, info, leasable


class PeekQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the first `limit` messages of a queue that are in `state`.

    The result is None if the queue does not exist.
    """

    queue: str
    state: MessageState
    limit: int

    def run_on_view(self, view: View) -> Any:
        try:
            found, cursor = view.peek(self.queue, self.state, self.limit)
            # A page ends early if its messages are large, so read further pages.
            while cursor is not None and len(found) < self.limit:
                more, cursor = view.peek(self.queue, self.state, self.limit - len(found), cursor)
                found += more
        except KeyError:
            return None
        return [tuple(message) for message in found]

    def run_on_model(self, model: Model, clocks: Clocks) -> Any:
        queue = model.queues.get(self.queue)
        if queue is None:
            return None
        if self.state == "leased":
            held = [(slot, at) for at, lease in queue.leases.items() for slot in lease if slot.state == "held"]
            now_ms = clocks.wall_ms - clocks.lease_ms
            return [
                slot.message.peek_fields(slot.deadline_ms + now_ms, queue.workers.get(lease_id))
                for slot, lease_id in held[: self.limit]
            ]
        return [message.peek_fields() for message in queue.in_state(self.state)[: self.limit]]


class MessageQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads one message, or None if it does not exist.

    Omits the timestamps, which `PeekQuery` compares more exactly.
    """

    queue: str
    priority: int
    number: int

    def run_on_view(self, view: View) -> Any:
        found = view.message(self.queue, self.priority, self.number)
        return None if found is None else tuple(found)[:7]

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        queue = model.queues.get(self.queue)
        for message in queue.messages if queue is not None else ():
            if (message.priority, message.number) == (self.priority, self.number):
                return message.peek_fields()[:7]
        return None


class QueueNamesQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the keys of all queues of a namespace."""

    namespace: str

    def run_on_view(self, view: View) -> Any:
        return queue_keys(view, self.namespace)

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        return sorted(key for key in model.queues if key.partition("/")[0] == self.namespace)


class LastRedriveQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the state of a queue's last redrive. The result is None if there was no redrive."""

    queue: str

    def run_on_view(self, view: View) -> Any:
        return view.redrive(self.queue) if view.queue(self.queue) is not None else None

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        queue = model.queues.get(self.queue)
        return None if queue is None or queue.redrive is None else queue.redrive.info()


class SubscriptionsQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the number of messages published to a topic, and its subscriptions.

    The result is None if the topic does not exist.
    """

    topic: str

    def run_on_view(self, view: View) -> Any:
        topic = view.topic(self.topic)
        found = [
            (queue, subscription.filter, subscription.created_index)
            for queue, subscription in view.subscriptions(self.topic)
        ]
        return None if topic is None else (topic.published, found)

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        topic = model.topics.get(self.topic)
        if topic is None:
            return None
        return topic.published, [
            (queue, message_filter.text, index)
            for queue, (message_filter, index) in sorted(topic.subscriptions.items())
        ]


class ScheduleQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads the definition and state of a schedule, and how many more times it will fire if that is limited.

    The result is None if the schedule does not exist.
    """

    schedule: str

    def run_on_view(self, view: View) -> Any:
        found = view.schedule(self.schedule)
        if found is None:
            return None
        runs = view.schedule_repeat_limit(self.schedule)
        return (
            found.definition,
            strip_failure_details(found.state),
            runs and (runs.repeat, runs.last - found.state.ticks),
        )

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        found = model.schedules.get(self.schedule)
        return (
            None
            if found is None
            else (found[0], msgspec.structs.replace(found[1]), model.repeat_limits.get(self.schedule))
        )


class TokensQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads all API tokens, and the version of the state machine's rules that the cluster uses."""

    def run_on_view(self, view: View) -> Any:
        return view.version, view.tokens()[0]

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        return model.version, [
            TokenRecord(token.id, token.digest, token.name, token.namespace, token.grants, ms, index, token.expires_ms)
            for _, (token, ms, index) in sorted(model.tokens.items())
        ]


class BatchesQuery(msgspec.Struct, tag=True, array_like=True, frozen=True):
    """Reads all batches that are running or have failed."""

    def run_on_view(self, view: View) -> Any:
        return view.batches("default", unfinished=True)[0]

    def run_on_model(self, model: Model, _clocks: Clocks) -> Any:
        states = [batch.info() for batch in model.batches.stored if batch.definition.batch]
        return sorted([state for state in states if state.state != "done"], key=lambda state: state.key)[:100]


Query = (
    QueueInfoQuery
    | PeekQuery
    | MessageQuery
    | QueueNamesQuery
    | LastRedriveQuery
    | SubscriptionsQuery
    | ScheduleQuery
    | TokensQuery
    | BatchesQuery
)

encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Query).decode
