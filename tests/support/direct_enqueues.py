"""Makes a single blocking enqueue take the path that a program reaches only after a few of them."""

import math
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock
from urllib.parse import urlsplit

from raftq import AsyncClient, Client
from raftq.client.blocking.callers import BackgroundEnqueues
from raftq.client.connection.direct_attempt import DirectAttempt
from raftq.node.local.polling import wait_until


def idle_connections(transport):
    return [connection for node in transport._open_session.direct_pool._nodes.values() for connection in node.idle]


async def _connect(client: AsyncClient) -> bool:
    sender = client._caller
    if sender.discovery.leader is None:
        await sender.discovery.refresh()
    if sender.discovery.leader is None:
        return False
    url = urlsplit(sender.discovery.leader)
    transport = client._transport
    pool = transport._open_session.direct_pool
    connection = await pool.take_quickly(url, transport._context(url), math.inf)
    if connection is not None:
        connection.was_kept_alive = True
        connection.release()
        pool.give_back(url, connection)
    return connection is not None


@contextmanager
def expecting_direct_enqueue(client: Client) -> Iterator[None]:
    """Fail unless the block sends an enqueue from the calling thread. The client must have sent a request before."""
    direct = client._wrapped._direct_enqueues
    direct._calls_for_loop = 0
    client._loop._enqueues = BackgroundEnqueues(direct, client._loop._background)
    with (
        mock.patch.object(client._wrapped._caller.discovery, "is_update_due_at", return_value=False),
        mock.patch.object(DirectAttempt, "send", autospec=True, side_effect=DirectAttempt.send) as send,
    ):
        wait_until(lambda: client._call(_connect), 90, "a direct connection")
        yield
    assert send.called, "the event loop has sent the enqueue"
