"""The command for a manual run of a schedule that has a request id.

The schedule may get another target before a retry arrives. So the reply is cached by the name of the schedule.
"""

from typing import override

from raftq.queues import repeated_requests, versions
from raftq.queues.command_base import (
    HANDLER_SPECS,
    HANDLERS,
    Effect,
    QueueCommand,
    Reply,
    RequestKey,
    handles,
    scope_by_name,
)
from raftq.queues.enqueue import Enqueue
from raftq.queues.features import partitions
from raftq.queues.features.schedules.schedules import ScheduleKey
from raftq.queues.features.topics.publishing import Publish
from raftq.queues.state import State
from raftq.replication.state_machine import Meta


class RunSchedule(QueueCommand, tag=215):
    """Apply `send` once. A retry gets the first reply, even if `send` has changed between Enqueue and Publish."""

    since = versions.RETRIED_RUNS

    name: ScheduleKey
    send: Enqueue | Publish

    @property
    def request(self) -> RequestKey | None:
        return self.send.request

    @property
    def queue(self) -> str | None:
        """Like `topic`, this subjects the command to the quarantine of its target."""
        return self.send.queue if isinstance(self.send, Enqueue) else None

    @property
    def topic(self) -> str | None:
        return self.send.topic if isinstance(self.send, Publish) else None

    @override
    def needs_disk_space(self) -> bool:
        return True

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, self.name)


def _weight(state: State, command: RunSchedule) -> int:
    weight = HANDLER_SPECS[type(command.send)].weight
    return weight if isinstance(weight, int) else weight(state, command.send)


@handles(RunSchedule, weight=_weight)
def run(state: State, meta: Meta, command: RunSchedule) -> tuple[Reply, list[Effect]]:
    """The target caches the reply too, because another attempt may be a plain `send` from before the upgrade."""
    send = command.send
    key = send.request and repeated_requests.request_key(state, send)
    if key and (cached := state.reply_cache.find(key)) is not None and cached.expires_ms > meta.wall_ms:
        return repeated_requests.replay(state, key, send, cached), []
    handler = (partitions.handler(state, send) if state.partitioned else None) or HANDLERS[type(send)]
    reply, effects = handler(state, meta, send)
    if send.request and reply.has_effect() and (key := key or repeated_requests.request_key(state, send)):
        repeated_requests.store(state, key, send, reply)
    return reply, effects
