"""Lets a job that does not fit this release of the program wait for a worker of another release, for an hour.

A released message keeps its position. So the delay doubles, or a few such jobs would use up all leases of the queue.

Neither a message's age nor its deliveries tell how long it has waited: it may have been delayed for days, or released
for other reasons. So the start of the wait is stored with the job's progress, where
`raftq why` reads it too. That record also lists the releases that have refused the job. A node gives the job to the
first idle worker of any other release, so the delay matters only while no such worker is idle.
"""

import time
from contextlib import suppress

import msgspec
from msgspec import structs

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.encoding.codec import CodecFailure
from raftq.client.encoding.kinds import KIND
from raftq.client.errors import RaftqError
from raftq.common.url_secrets import without_secrets
from raftq.requests import REFUSALS_MAX, UNFIT_REASON_CHARACTERS_MAX, UnfitWait

DELAY_SECONDS_MIN = 10.0
DELAY_SECONDS_MAX = 600.0
WAIT_SECONDS = 3600.0
#: The delays of this many releases add up to WAIT_SECONDS. So neither a paused queue nor a wrong clock ends the wait.
RELEASES_MIN = 11


async def next_delay_seconds(delivery: Delivery, release: str | None = None, reason: str = "") -> float | None:
    """Return the delay with which to release the message, or None if the wait is over, and the delivery must fail.

    release: the name under which this worker leases. reason: why the job does not fit.
    """
    now_ms = int(time.time() * 1000)
    wait = _current_wait(delivery, now_ms)
    releases = delivery.deliveries - wait.first_delivery
    is_over = releases >= RELEASES_MIN and now_ms - wait.since_ms >= WAIT_SECONDS * 1000

    failures = wait.failures + is_over  # this worker's own failure must not begin a new wait
    delay_seconds = min(DELAY_SECONDS_MIN * 2.0 ** min(releases, 64), DELAY_SECONDS_MAX)
    refused_by = dict.fromkeys(name for name in (release, *wait.refused_by) if name)
    has_codec = lease_of(delivery).keeper.coding.is_used
    wait = structs.replace(
        wait,
        failures=failures,
        last_delivery=delivery.deliveries,
        refused_by=tuple(refused_by)[:REFUSALS_MAX],
        delay_ms=0 if is_over else round(delay_seconds * 1000),
        reason="" if has_codec else without_secrets(reason)[:UNFIT_REASON_CHARACTERS_MAX],
    )
    is_stored = await _store(delivery, wait)
    if not is_stored and not releases:
        is_over = _waited_seconds_min(delivery, now_ms) >= WAIT_SECONDS

    return None if is_over else delay_seconds


async def end_wait(delivery: Delivery) -> None:
    """Called for a job that fits, so that a later rollback gives it a new hour."""
    lease = lease_of(delivery)
    record = lease.record
    if record is not None and record.unfit_wait is not None:
        with suppress(RaftqError, CodecFailure, ValueError):
            await record.remove_unfit_wait(lease)


def _current_wait(delivery: Delivery, now_ms: int) -> UnfitWait:
    with suppress(msgspec.ValidationError):
        wait = msgspec.convert(lease_of(delivery).progress_record().unfit_wait, UnfitWait)
        if wait.id == delivery.id and wait.failures == delivery.failures and wait.last_delivery < delivery.deliveries:
            return wait

    kind = str(delivery.attributes.get(KIND))
    return UnfitWait(kind, delivery.id, delivery.failures, now_ms, delivery.deliveries, delivery.deliveries)


async def _store(delivery: Delivery, wait: UnfitWait) -> bool:
    """Return False if that has failed, as when checkpoints leave no room or a disk is full."""
    lease = lease_of(delivery)
    try:
        await lease.progress_record().save_unfit_wait(lease, wait)
    except RaftqError, CodecFailure, ValueError:
        return False
    return True


def _waited_seconds_min(delivery: Delivery, now_ms: int) -> float:
    """Estimate a wait whose start cannot be stored. The age counts too, since other releases may have had no delay."""
    releases = delivery.deliveries - delivery.failures - 1
    return min(releases * DELAY_SECONDS_MIN, (now_ms - delivery.enqueued_at_ms) / 1000)
