"""`RecordedCall`: a recorded message of a task, as the call that it stands for."""

from dataclasses import dataclass
from typing import Any

from raftq.client.encoding.kinds import KIND, MARK
from raftq.requests import EXTERNAL_ID
from raftq.testing.recorded_message import RecordedMessage
from raftq.worker.task_function import CallOptions, TaskFunction
from raftq.worker.tasks.call_options import KEY_SEPARATOR, PREFIXED_KEYS
from raftq.worker.tasks.handler import CALL_MARKS


@dataclass(frozen=True, kw_only=True)
class RecordedCall:
    """One enqueued call of a task, as `Recorder.calls` returns it."""

    #: The arguments that the caller gave, by name and as the function gets them.
    arguments: dict[str, Any]
    #: The queue of the job.
    queue: str
    #: The options that are set, by the decorator or by `using`. Keys are text, and an `eta` is a `delay_seconds`.
    options: dict[str, Any]
    #: The id of the job.
    id: str


def call_of(task: TaskFunction[..., Any], message: RecordedMessage) -> RecordedCall:
    queue = message.queue or ""
    arguments = task._definition.handlers[queue].decode(message.body, message.attributes)

    fields = {name: getattr(message, name, None) for name in CallOptions.__annotations__ if name != "queue"}
    fields["attributes"] = {
        name: value for name, value in message.attributes.items() if name not in (KIND, MARK, *CALL_MARKS)
    }
    if EXTERNAL_ID in message.attributes:
        fields["external_id"] = message.attributes[EXTERNAL_ID]
    unset = RecordedMessage()
    options: dict[str, Any] = {name: value for name, value in fields.items() if value != getattr(unset, name, None)}
    for name in options.keys() & PREFIXED_KEYS:
        options[name] = options[name].removeprefix(task.name + KEY_SEPARATOR)

    return RecordedCall(arguments=arguments, queue=queue, options=options, id=message.id)
