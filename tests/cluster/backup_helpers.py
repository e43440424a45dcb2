import asyncio

from raftq.client.client import AsyncClient
from raftq.client.models import LeasedMessage, NewMessage
from tests.cluster.client import ask
from tests.cluster.up import Up


def urls(running: Up) -> list[str]:
    return [node.api_url for node in running.nodes()]


def bodies_of(running: Up) -> list[str]:
    """Return the bodies of all messages in the queue `marks`, and ack them."""

    async def take() -> list[str]:
        found = []
        async with AsyncClient(urls(running)) as client:
            while leased := await client.lease("marks", max=1000):
                found += [message.body for message in leased]
                await client.ack("marks", [message.receipt for message in leased])
        return found

    return asyncio.run(take())


def enqueue(running: Up, *bodies: str) -> None:
    async def put() -> None:
        async with AsyncClient(urls(running)) as client:
            await client.enqueue("marks", [NewMessage(body=body) for body in bodies])

    asyncio.run(put())


def lease(running: Up) -> LeasedMessage:
    async def take() -> LeasedMessage:
        async with AsyncClient(urls(running)) as client:
            [message] = await client.lease("marks", lease_seconds=600)
            return message

    return asyncio.run(take())


def ack(running: Up, receipt: str) -> str:
    async def settle() -> str:
        async with AsyncClient(urls(running)) as client:
            [settled] = await client.ack("marks", [receipt])
            return settled.status

    return asyncio.run(settle())


def assert_equal(running: Up) -> None:
    digests = ask("GET", f"{urls(running)[0]}/v1/cluster/digest").json()["nodes"]
    assert None not in digests.values()
    assert (len(digests), len(set(digests.values()))) == (3, 1)
