import asyncio
import logging

from raftq import Client, Worker

logging.disable()  # hide the log of the failures that this example causes
worker = Worker("http://127.0.0.1:7701")
responses = iter([503] * 20)  # the partner fails 20 requests, and then recovers


@worker.handler(
    "crm", retries=1, dead_letter_queue="crm.dead", circuit_breaker_seconds=600
)
async def sync(contact: int) -> None:
    if next(responses, 200) == 503:
        raise ConnectionError("the CRM is down")


sync.enqueue_many(range(10))
asyncio.run(worker.run(until_empty=True))
with Client("http://127.0.0.1:7701") as client:
    print("synced:", client.stats("crm")["totals"]["acked"])
    print("dead:", client.stats("crm.dead")["ready"])
