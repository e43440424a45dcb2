"""Decides whether the token of a release may pause the queue.

All partitions of a queue pause together, so the token needs `consume` on all of them. Otherwise the release only delays
its own messages. It is not refused, because the messages would then stay leased, and count a failure later.
"""

from typing import cast

from msgspec.structs import replace

from raftq.api.http import identifiers
from raftq.api.request import grants
from raftq.api.request.context import RequestContext
from raftq.requests import WORKER_PAUSE_SECONDS_MAX, ReleaseOperation, ReleaseRequest


def restrict[P](ctx: RequestContext, queue: str, payload: P) -> P:
    """Return the payload of a settlement, with a delay in place of a pause that the token may not cause."""
    if (
        not isinstance(payload, ReleaseRequest | ReleaseOperation)
        or not payload.pause_seconds
        or _may_pause(ctx, queue)
    ):
        return payload
    return cast("P", delay_instead(payload))


def delay_instead[R: ReleaseRequest | ReleaseOperation](payload: R) -> R:
    """Return a release that delays its own messages for the length of its pause, and pauses nothing."""
    delay_seconds = max(payload.delay_seconds or 0, min(payload.pause_seconds or 0, WORKER_PAUSE_SECONDS_MAX))
    return replace(payload, delay_seconds=delay_seconds, pause_seconds=None)


def _may_pause(ctx: RequestContext, queue: str) -> bool:
    token = ctx.token
    name = identifiers.queue_name(queue)
    whole, _, number = name.rpartition(".")
    if token is None or not (whole and number.isdecimal()) or grants.partitioned_name(token, "consume", name):
        return True
    view = ctx.node.replica.stale()
    namespace = queue.partition("/")[0]
    if view.queue(queue) is None:
        return False  # this node is behind, and cannot tell whether the queue is a partition
    partitions = [f"{whole}.{offset}" for offset in range(view.partitions(f"{namespace}/{whole}") or 0)]
    return name not in partitions or all(
        grants.allows(ctx.node, token, "consume", namespace, partition) for partition in partitions
    )
