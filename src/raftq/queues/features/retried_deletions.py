"""Variants of the commands that delete or cancel something by its name, with a request id.

The name can be used again before a retry arrives. The retry then gets the cached reply, and leaves the new queue,
topic, subscription, schedule or redrive alone. The reply is cached under the queue number 0, which outlives them.
"""

from typing import Any, Final, override

import msgspec

from raftq.queues import versions
from raftq.queues.command_base import HANDLER_SPECS, QueueCommand, RequestKey, handles, scope_by_name
from raftq.queues.features.partitions import PARTITIONED_HANDLERS
from raftq.queues.features.redrives import CancelRedrive
from raftq.queues.features.schedules.schedules import DeleteSchedule
from raftq.queues.features.topics.topics import DeleteTopic, Unsubscribe
from raftq.queues.queue_lifecycle import DeleteQueue
from raftq.queues.state import State


class DeleteQueueOnce(DeleteQueue, tag=210):
    since = versions.RETRIED_DELETIONS
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, self.queue)


class DeleteTopicOnce(DeleteTopic, tag=211):
    since = versions.RETRIED_DELETIONS
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, self.topic)


class UnsubscribeOnce(Unsubscribe, tag=212):
    since = versions.RETRIED_DELETIONS
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, f"{self.topic} {self.queue}")


class DeleteScheduleOnce(DeleteSchedule, tag=213):
    since = versions.RETRIED_DELETIONS
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, self.schedule)


class CancelRedriveOnce(CancelRedrive, tag=214):
    since = versions.RETRIED_DELETIONS
    request: RequestKey | None = None

    @override
    def request_scope(self, state: State) -> tuple[int, str] | None:
        return scope_by_name(self.request, self.queue)


#: A command -> its variant with a request id.
VARIANTS: Final[dict[type[Any], type[Any]]] = {
    DeleteQueue: DeleteQueueOnce,
    DeleteTopic: DeleteTopicOnce,
    Unsubscribe: UnsubscribeOnce,
    DeleteSchedule: DeleteScheduleOnce,
    CancelRedrive: CancelRedriveOnce,
}


def once(command: QueueCommand, request: RequestKey | None) -> QueueCommand:
    """Return the command's variant with this request id, or the command itself if there is no id."""
    return command if request is None else VARIANTS[type(command)](*msgspec.structs.astuple(command), request)


for _base, _variant in VARIANTS.items():
    _spec = HANDLER_SPECS[_base]
    handles(_variant, weight=_spec.weight, accepts_partitioned=_spec.accepts_partitioned)(_spec.handler)
PARTITIONED_HANDLERS[DeleteQueueOnce] = PARTITIONED_HANDLERS[DeleteQueue]
