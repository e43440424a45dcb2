import asyncio
from collections.abc import Awaitable, Callable

from raftq import Delivery, Worker

worker = Worker()


@worker.middleware
async def log_jobs(delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
    print("starting a job of", delivery.queue)
    try:
        await proceed()  # runs the next middleware, or the handler
    finally:
        print("finished a job of", delivery.queue)


@worker.handler("backups")
def back_up(folder: str) -> None:
    print("backing up", folder)


back_up.enqueue("photos")
asyncio.run(worker.run(until_empty=True))
