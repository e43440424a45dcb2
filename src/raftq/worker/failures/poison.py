"""The rule that tells a poison message, which crashes workers, from the good messages that those workers held too.

A crash counts a failure for every message that the worker held, so the count of failures proves nothing. A message
whose retries are used up, perhaps in part by crashes, is a *suspect*. It gets a *lone attempt*:

1. The consumer releases its prefetched messages, and leases no others.
2. It waits until no other job runs in its process. Only then is the attempt alone, however long the wait was.
3. It extends the lease with `expiry_reason`, and runs the job.
4. It starts no other job until the cluster has the settlement.

Only a message that returns with that reason is given up.

This module performs no I/O, and applies to any consumer. `isolation.py` carries the rule out in a worker.
"""

import math
from collections.abc import Mapping
from typing import Any, Literal, Protocol

from raftq.requests import DIED_ALONE
from raftq.worker.failures import queue_setup

#: How to treat a leased message:
#: - `none`: run it normally.
#: - `alone`: hold it until the other jobs have finished, and give it a lone attempt.
#: - `lease again`: like `alone`, but release it for the wait. If another job crashed meanwhile, the node itself would
#:   dead-letter the message, for the queue's `max_failures`.
#: - `give up`: reject it, since its worker has died while it ran alone.
Treatment = Literal["none", "alone", "lease again", "give up"]


class Leased(Protocol):
    """The part of a `Delivery` or a `LeasedMessage` that the rule reads."""

    @property
    def failures(self) -> int: ...

    @property
    def nack_reason(self) -> str | None: ...

    @property
    def dead_letter(self) -> object: ...


def may_have_crashed(message: Leased) -> bool:
    """Return whether the message's last failure may be the crash of a worker.

    An expired lease removes the reason of the last nack. A dead letter then shows the reason from its previous queue.
    """
    if not message.failures:
        return False
    return message.nack_reason is None or DIED_ALONE in message.nack_reason or message.dead_letter is not None


def failure_limit(settings: Mapping[str, Any]) -> float:
    """Return the number of failures at which the node itself dead-letters or discards a message."""
    return settings.get("max_failures") or (queue_setup.FAILURES_MAX if settings.get("dead_letter_queue") else math.inf)


def treatment(message: Leased, queue: str, settings: Mapping[str, Any], retries: int | None = None) -> Treatment:
    """Return how to treat the message if any of its failures may have been a crash.

    settings: the queue's settings, or empty if they are unknown.
    retries: the consumer's own limit, if it has one.
    """
    limit = failure_limit(settings)
    if not message.failures:
        return "none"
    is_last = message.failures + 1 >= limit
    if not is_last and (retries is None or message.failures <= retries):
        return "none"
    if (message.nack_reason or "").endswith(expiry_reason(queue)):
        return "give up"
    return "lease again" if is_last else "alone"


def expiry_reason(queue: str) -> str:
    """The text names the queue, because a dead letter keeps its reason in the dead-letter queue."""
    return DIED_ALONE + queue


def reason_to_give_up(message: Leased, queue: str) -> str:
    reason = f"failed {message.failures} times, and may crash workers"
    if message.nack_reason == expiry_reason(queue):
        return f"{reason}: {message.nack_reason}"
    return message.nack_reason or reason
