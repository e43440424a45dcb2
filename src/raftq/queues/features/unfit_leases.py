"""The `LeaseUnfit` command: ends the delay of jobs that wait for another release of a program, and leases at once.

Both happen in one command, because the worker that has refused a job would take it again if it were merely ready.
`views/unfit_offers.py` chooses the jobs. Invariant: a message that has changed since then keeps its delay.
"""

from typing import Final

import msgspec

from raftq.queues import keys, leases, versions
from raftq.queues.command_base import Effect, Refused, handles, ready_effects
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition, QueueRecord
from raftq.queues.state import State
from raftq.replication.state_machine import Meta

_OFFER_WEIGHT: Final = 16


class Offer(msgspec.Struct, array_like=True, forbid_unknown_fields=True, gc=False):
    """A delayed message, as the node saw it when it proposed the lease."""

    position: MessagePosition
    deliveries: int
    due_ms: int


class LeaseUnfit(leases.LeaseBy, tag=242):
    """A lease that first makes the offered messages ready, as far as the queue's limits would let it take them."""

    since = versions.UNFIT_LEASES
    offers: list[Offer] = []


def room(state: State, queue: QueueRecord, count: int) -> int:
    """Return how many of `count` ready messages the limits of the queue would let a lease take."""
    if queue.settings.paused:
        return 0

    for feature in state.hooks.by_queue[queue.number]:
        count = feature.leasable_count(queue, count)
    return max(count, 0)


def _weight(state: State, command: LeaseUnfit) -> int:
    return leases.weight(state, command) + _OFFER_WEIGHT * len(command.offers)


@handles(LeaseUnfit, weight=_weight)
def lease(state: State, meta: Meta, command: LeaseUnfit) -> tuple[leases.Leased | Refused, list[Effect]]:
    queue = state.queues.get_flushed(command.queue)
    is_invalid = queue is not None and command.groups is not None and queue.settings.max_leased_per_group is None
    if queue is None or is_invalid or command.replay_only:
        return leases.lease(state, meta, command)

    leasable_before = queue.leasable
    offers = [offer for offer in command.offers if offer.position[0] == queue.number]
    for offer in offers[: room(state, queue, command.max)]:
        if _is_unchanged(state, queue, offer):
            state.waiting.end_delay_of(queue, *offer.position[1:])
            state.queues.mark_changed(queue)
    state.hooks.flush()

    reply, _ = leases.lease(state, meta, command)
    return reply, ready_effects(state, queue, leasable_before)


def _is_unchanged(state: State, queue: QueueRecord, offer: Offer) -> bool:
    _, priority, number = offer.position
    is_possible = 0 <= priority <= keys.PRIORITY_MAX and 0 < number < queue.next_number
    if not is_possible or not offer.deliveries:  # a message that was never delivered is scheduled, or awaits a signal
        return False

    found = Reads(state).waiting(queue, priority, number)
    if found is None:
        return False
    return found.source.due_ms == offer.due_ms and found.source.message_range.deliveries == offer.deliveries
