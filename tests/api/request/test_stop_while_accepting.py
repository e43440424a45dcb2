"""uvloop closes the transport of a cancelled handshake without telling its protocol."""

import asyncio
import socket
from urllib.parse import urlsplit

import pytest
import uvloop

from tests.api.fake_node import LocalNode


@pytest.mark.parametrize("iterations", range(8))
def test_a_stop_while_a_connection_is_accepted_raises_no_internal_error(iterations):
    async def stop_during_request():
        node = LocalNode()
        await node.start()
        listener = node.api.listener
        with socket.create_connection(("127.0.0.1", urlsplit(node.url).port)) as client:
            client.sendall(b"GET /healthz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            for _ in range(iterations):
                await asyncio.sleep(0)
            connections = list(listener.open.all)
            listener.close()
            await asyncio.sleep(0)
            await node.api.stop()
        return await asyncio.gather(*(each.task for each in connections if each.task), return_exceptions=True)

    assert not any(uvloop.run(stop_during_request()))
