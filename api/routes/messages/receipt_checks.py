"""Decides when commands may carry the check of a receipt. `queues.receipt_checks` says what the check is for.

A node with older code stops at a command with a check. So checks are issued, and put into commands, only once this node
knows that the cluster has reached their machine version.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftq.api.http import identifiers
from raftq.api.request.context import RequestContext
from raftq.api.request.proposals import confirm_version, read_before_change
from raftq.queues import versions
from raftq.queues.commands import CheckedSlots, LeaseSlots, Slots
from raftq.queues.replies import Leased


def refresh_version(ctx: RequestContext) -> None:
    """Update the cached machine version from the local tables, so that checks are issued soon after an upgrade."""
    shared = ctx.shared
    shared.version = max(shared.version, read_before_change(ctx, lambda view: view.version) or 0)


async def confirm_version_for(ctx: RequestContext, receipts: Iterable[str]) -> None:
    """If a receipt has a check, find out whether the cluster supports checks. Raises like `confirm_version`.

    Another node may have issued the receipt after an upgrade that this node has not applied yet.
    """
    if ctx.shared.version < versions.RECEIPT_CHECKS and identifiers.has_check(receipts):
        await confirm_version(ctx, versions.RECEIPT_CHECKS)


def with_numbers(ctx: RequestContext, lease_id: int, slots: list[int], numbers: list[int]) -> LeaseSlots:
    """Name slots of a lease, which must hold the messages with these sequence numbers if the cluster can check that."""
    if ctx.shared.version < versions.RECEIPT_CHECKS:
        refresh_version(ctx)
    return (
        Slots(lease_id, slots)
        if ctx.shared.version < versions.RECEIPT_CHECKS
        else CheckedSlots(lease_id, slots, numbers)
    )


def of_lease(ctx: RequestContext, leased: Leased, slots: list[int] | None = None) -> LeaseSlots:
    """Name slots of a lease that this node has just obtained, by default all of them."""
    numbers = [number for span in leased.ranges for number in range(span.first, span.first + span.count)]
    slots = list(range(len(numbers))) if slots is None else slots
    return with_numbers(ctx, leased.lease_id, slots, [numbers[slot] for slot in slots])
