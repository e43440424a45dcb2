"""Awaits a task that must outlive the cancellation of its caller, and whose failure is not a defect."""

import asyncio


async def shield[T](task: asyncio.Future[T]) -> T:
    """Like `asyncio.shield`, but leave the task's exception to its other callers if this caller is cancelled.

    `asyncio.shield` logs that exception as an error, even if another caller handles it.
    """
    try:
        if not task.done():
            await asyncio.wait([task])
    except asyncio.CancelledError:
        if task.done() and not task.cancelled():
            task.exception()  # the task finished while this caller still waited, so its exception is not unclaimed
        raise
    return task.result()
