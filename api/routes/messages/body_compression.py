"""Compresses the large bodies of a request, once, before they enter the log.

The messages of schedules and follow-ups stay plain: a retry must repeat their bytes exactly, on whichever node.
"""

import asyncio
from collections.abc import Iterable
from typing import Final

from raftq.api.request.context import RequestContext
from raftq.queues import compressed_body, message_format
from raftq.queues.commands import EnqueuePart

#: Bytes that are compressed before yielding to the event loop. That takes about 2 ms.
_STEP_BYTES: Final = 512 * 1024
#: If the messages of a part are smaller on average, looking for a large one would cost more than it gains.
_AVERAGE_BYTES_MIN: Final = 256


def compress(ctx: RequestContext, part: EnqueuePart) -> None:
    size = len(part.blob)
    if size < compressed_body.BYTES_MIN or size < _AVERAGE_BYTES_MIN * message_format.count(part.blob):
        return
    if ctx.node.limits.compress_bodies:
        part.blob = message_format.compress_blob(part.blob)


async def compress_in_steps(ctx: RequestContext, parts: Iterable[EnqueuePart]) -> None:
    step_bytes = 0
    for part in parts:
        if step_bytes >= _STEP_BYTES:
            await asyncio.sleep(0)
            step_bytes = 0
        step_bytes += len(part.blob)
        compress(ctx, part)
