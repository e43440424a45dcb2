"""Waiting for a condition in real time. The limit only ends a test that hangs, so it is generous.

Blocking code uses `wait_until` of `raftq.node.local.polling`. A simulation advances its own clock instead.
"""

import asyncio
from collections.abc import Callable


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(90):
        while not condition():
            await asyncio.sleep(0.001)
