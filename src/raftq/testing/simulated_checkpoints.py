"""Lets job checkpoints work under `Recorder.work`, and interrupts handlers after them, as a crash would."""

import inspect
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

from raftq.client.consuming.delivery import Delivery, lease_of
from raftq.client.errors import LeaseLost
from raftq.client.models import split_progress
from raftq.worker.job_state import job_of
from raftq.worker.log_fields import delivery_context

_REASON = "the test has interrupted it after a checkpoint"


class Interrupted(BaseException):
    """Stops a handler. It is no Exception, so that the handler's error handling does not run, as in a crash."""


def interrupt(delivery: Delivery) -> Interrupted:
    """End the attempt, and return the exception to raise. If the handler catches it, further checkpoints fail."""
    lease_of(delivery).lose(_REASON)
    return Interrupted(_REASON)


def is_interruption_due(delivery: Delivery, before: Any, after: Any) -> bool:
    """Return whether a change of the stored progress has saved a job checkpoint, and no other is still running."""
    saved = split_progress(after)[0].keys()
    return bool(saved - split_progress(before)[0].keys()) and saved >= job_of(delivery).checkpoint_names.keys()


def call_as_job(function: Callable[[Any], Any], delivery: Delivery) -> Any:
    """Call the function with the delivery, which is the current one until the call or its coroutine is done."""
    with _job(delivery):
        result = function(delivery)
    return _await_as_job(result, delivery) if inspect.iscoroutine(result) else result


async def _await_as_job(work: Awaitable[Any], delivery: Delivery) -> Any:
    with _job(delivery):
        return await work


@contextmanager
def _job(delivery: Delivery) -> Iterator[None]:
    try:
        with delivery_context(delivery):
            yield
    except (Interrupted, BaseExceptionGroup) as error:  # a TaskGroup wraps the interruption
        if not lease_of(delivery).is_lost:
            raise
        raise LeaseLost(_REASON) from error
