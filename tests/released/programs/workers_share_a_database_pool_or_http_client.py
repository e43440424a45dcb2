import asyncio
from collections.abc import AsyncIterator

import aiohttp

from raftq import Worker

worker = Worker()


@worker.lifespan
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with aiohttp.ClientSession() as session:
        yield session
    print("closed")


@worker.handler("checks")
async def check(url: str) -> None:
    async with http.value.get(url) as response:
        print(response.status)


check.enqueue("http://127.0.0.1:7701/healthz")
asyncio.run(worker.run(until_empty=True))
