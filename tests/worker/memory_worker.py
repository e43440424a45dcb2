"""Runs a test with a client of a node in memory, in virtual time."""

import functools
import inspect

from raftq import AsyncClient
from raftq.queues.commands import VERSION_MAX
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time


def with_memory_node(test):
    """The test's first parameter gets the client. A parameter `version` sets the node's machine version."""

    async def with_client(arguments):
        async with AsyncClient(URL, transport=MemoryNode(arguments.get("version", VERSION_MAX))) as client:
            await test(client, **arguments)

    @functools.wraps(test)
    def run(**arguments):
        virtual_time.run(with_client(arguments))

    run.__signature__ = inspect.signature(functools.partial(test, None))
    return run


async def drain(worker):
    await worker.run(signals=False, until_empty=True)


async def dead_bodies(client):
    return sorted(message.body for message in (await client.peek("dead")).messages)
