import asyncio

from tests.worker.helpers import QUEUE


async def crash(client, times):
    for _ in range(times):
        await client.lease(QUEUE, lease_seconds=1)
        await asyncio.sleep(1.1)
