"""The results that clients see, page by page, and those of the model."""

from typing import Any

from raftq.chaos.simulation.reference.queue_state import Queue
from raftq.queues.active_leases import ActiveLease
from raftq.queues.commands import CreateToken
from raftq.queues.features.tokens import TokenRecord


def earliest(*moments: int | None) -> int | None:
    return min((ms for ms in moments if ms is not None), default=None)


def pages(view: Any, key: str, state: str) -> list[Any]:
    """Return all messages in that state, page by page."""
    found: list[Any] = []
    page, cursor = view.peek(key, state, 4)
    while cursor is not None:
        found += page
        page, cursor = view.peek(key, state, 30, cursor)
    return found + page


def holders(view: Any, key: str) -> list[ActiveLease]:
    """Return all leases of known workers, page by page."""
    found: list[ActiveLease] = []
    while page := view.active_leases(key, 3, found[-1].lease_id if found else 0):
        found += page
    return found


def held_by_workers(queue: Queue, ahead_ms: int) -> list[ActiveLease]:
    """ahead_ms: from lease time to wall time."""
    found = []
    for lease_id, worker in queue.workers.items():
        held = [slot for slot in queue.leases.get(lease_id, []) if slot.state == "held"]
        if not held:
            continue
        message = held[0].message
        holder = ActiveLease(
            worker=worker.name,
            since_ms=worker.since_ms,
            seen_ms=worker.seen_ms,
            deadline_ms=min(slot.deadline_ms for slot in held) + ahead_ms,
            messages=len(held),
            queue_number=queue.number,
            lease_id=lease_id,
            priority=message.priority,
            number=message.number,
            group=None if queue.settings.max_leased_per_group is None else message.group or None,
        )
        found.append(holder)
    return found


def token_record(given: CreateToken, created_ms: int, created_index: int) -> TokenRecord:
    kept = given.id, given.digest, given.name, given.namespace, given.grants
    return TokenRecord(*kept, created_ms, created_index, given.expires_ms)
