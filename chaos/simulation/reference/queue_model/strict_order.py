"""Reference model of groups that stop at a failure.

The state machine implements this in `strict_order.py` and `order_checks.py` of `queues/features/groups/`.
"""

from raftq.chaos.simulation.reference.queue_model.model_state import ModelState
from raftq.chaos.simulation.reference.queue_model.refusals import INVALID, TOO_EARLY
from raftq.chaos.simulation.reference.queue_state import Message, Queue, split_into_singles
from raftq.queues import message_format
from raftq.queues.commands import EnqueuePart, FollowUp, InBatch, QueueSettings, SkipFailed
from raftq.queues.features import message_options
from raftq.queues.features.groups import strict_order
from raftq.queues.features.groups.stops import StopRecord
from raftq.queues.replies import FailedSkipped, Refused, Reply


def conflicts(options: dict[str, int], settings: QueueSettings) -> bool:
    return "strict_order" in options and (settings.max_leased_per_group != 1 or settings.delay_ms > 0)


def is_strict_member(queue: Queue, message: Message) -> bool:
    return "strict_order" in queue.options and bool(message.group)


def check_order(model: ModelState, key: str | None, parts: list[EnqueuePart]) -> Refused | None:
    owner = model.partitioned.get(key or "") or model.queues.get(key or "")
    if owner is None or "strict_order" not in owner.options:
        return None

    for _, part in split_into_singles(parts):
        has_group = message_format.group_of(message_format.unpack(part.blob)[0])
        if has_group and (part.priority or part.delay_ms or part.replace_keys not in (None, [None])):
            return INVALID
    return None


def check_order_of_steps(model: ModelState, then: list[FollowUp]) -> Refused | None:
    for follow_up in then:
        options = map(message_options.decode, follow_up.options)
        later = [step for option in options if isinstance(option, InBatch) for step in option.then]
        if check_order(model, follow_up.queue, [follow_up.part]) or check_order_of_steps(model, later):
            return INVALID
    return None


def on_failure(queue: Queue, message: Message) -> None:
    if is_strict_member(queue, message):
        stop = StopRecord(queue.id_of(message), message.place or message.number, queue.now_ms)
        queue.stops.setdefault(message.group, {})[message.number] = stop


def on_arrival(queue: Queue, message: Message, older: Message) -> None:
    """If `message` is the return of the dead letter `older`, give it the place of its stop."""
    dead = message_format.extension_of(older.data).dead
    if dead is None or message_format.extension_of(message.data).dead is not None:
        return

    stop = queue.stops.get(message.group, {}).get(dead.number)
    if stop is not None and stop.position[0] == dead.queue_number:
        message.place = None if queue.settings.max_leased_per_group is None else stop.place
        _remove(queue, message.group, [dead.number])


def skip_failed(model: ModelState, command: SkipFailed, queue: Queue) -> Reply:
    if model.version < command.since:
        return TOO_EARLY
    if not 0 < len(command.group.encode()) <= 128:
        return INVALID

    stops = queue.stops.get(command.group, {})
    matching = sorted(number for number, stop in stops.items() if command.failed in (None, stop.position))
    skipped = matching[: strict_order.SKIPPED_MAX]
    _remove(queue, command.group, skipped)
    return FailedSkipped(has_more=skipped != matching, count=len(skipped))


def _remove(queue: Queue, group: str, numbers: list[int]) -> None:
    left = {number: stop for number, stop in queue.stops.pop(group, {}).items() if number not in numbers}
    if left:
        queue.stops[group] = left
