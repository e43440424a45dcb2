"""Reference model of which requests are retries. The state machine implements it in `queues/repeated_requests.py`."""

from collections import Counter
from itertools import zip_longest
from typing import Any, NamedTuple

from raftq.queues import commands, versions
from raftq.queues.repeated_requests import SDK_MARK

_VERBS = commands.Ack, commands.Nack, commands.Release, commands.Reject


class CacheIds(NamedTuple):
    #: The id under which the reply is cached.
    own: str
    #: The ids whose cached reply makes the request a retry, in the order of preference.
    earlier: list[str]
    #: For a numbered retry of an SDK: the id that shows that the number is used.
    attempt: str | None = None


def cache_ids(version: int, request_id: str) -> CacheIds:
    if version < versions.SDK_REQUESTS or SDK_MARK not in request_id:
        return CacheIds(request_id, [request_id])
    own, attempt = request_id.rsplit("\0", 1)
    earlier = [] if attempt == "1" else [own, request_id.split(SDK_MARK, 1)[0]]
    return CacheIds(own, earlier, request_id if int(attempt) > 1 else None)


def subject_of(version: int, command: Any, reply: Any) -> object:
    """Return what this reply would tell the sender of the command, or None if only the request id counts."""
    match command if version >= versions.REQUEST_SUBJECTS else None:
        case commands.Settle():
            return command.queue_number, Counter(zip_longest(_receipts(command), b"".join(reply.results)))
        case commands.Transact():
            return {
                (verb, operation.queue_number, receipt)
                for verb in _VERBS
                for operation in command.operations
                if isinstance(operation, verb)
                for receipt in _receipts(operation)
            }
        case commands.SendSignal():
            return command.name
        case commands.MoveMessages():
            return command.target
        case commands.EditMessage():
            return command.queue_number, command.priority, command.number
        case commands.RescheduleMessage():
            return command.position
        case commands.ManageMessages():
            return command.action, command.target, Counter(zip(command.messages, reply.results, strict=False))
    return None


def _receipts(command: commands.Settle) -> list[tuple[int, int]]:
    return [(lease.lease_id, slot) for lease in command.leases for slot in lease.slots]
