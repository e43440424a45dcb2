from raftq import AsyncClient


async def ack_all(client: AsyncClient, queue: str) -> list[object]:
    """Ack the messages of the queue, with their bodies as the results, and return these."""
    messages = await client.lease(queue, max=100)
    bodies = [message.body for message in messages]
    if messages:
        await client.ack(queue, [message.receipt for message in messages], results=bodies)
    return bodies
