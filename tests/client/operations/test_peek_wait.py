"""`peek` with `wait_seconds`, against the real routes in virtual time."""

import asyncio

import pytest

from raftq import AsyncClient, NotFound, Refused
from tests.client.memory_node import URL, MemoryNode
from tests.worker import virtual_time


def test_a_new_message_wakes_every_reader_and_a_deletion_ends_the_wait():
    async def story():
        async with AsyncClient(URL, transport=MemoryNode()) as client:

            def follow():
                return asyncio.create_task(client.peek("log", state="any", cursor="end", wait_seconds=20))

            now = asyncio.get_running_loop().time
            await client.queue("log").enqueue("old")
            start, readers = now(), [follow(), follow()]
            await asyncio.sleep(1)
            await client.queue("log").enqueue("new")
            assert [[each.body for each in (await reader).messages] for reader in readers] == [["new"]] * 2
            assert now() - start < 2
            assert (await follow()).messages == []
            assert now() - start > 20
            with pytest.raises(Refused, match="state=any"):
                await client.peek("log", wait_seconds=1)
            reader = follow()
            await asyncio.sleep(1)
            await client.delete_queue("log")
            with pytest.raises(NotFound):
                await reader

    virtual_time.run(story())
