"""A node behind a scripted proxy. Both run in another thread, so that the test's own thread can take signals."""

import asyncio
import re
from collections import deque
from contextlib import AsyncExitStack, contextmanager, suppress
from urllib.parse import urlsplit

from raftq import Client
from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection import direct_attempt
from raftq.client.connection.direct_attempt import DirectAttempt
from raftq.client.connection.http import direct_pool, plain_http
from raftq.client.connection.nodes import discovery
from raftq.node.local.polling import wait_until
from tests.client.fake_nodes import IMPATIENT, running


def http_response(status, body=b"", header="Server: proxy"):
    return f"HTTP/1.1 {status} X\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


async def _read_message(reader):
    head = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"(?i)content-length: (\d+)", head)
    return head + await reader.readexactly(int(length[1]) if length else 0)


class Site:
    def __init__(self):
        #: One coroutine function for each of the next enqueues to `jobs`. It gets a function that forwards the request,
        #: and returns the response, or None to close the connection.
        self.script = deque()
        #: The enqueues to `jobs` that the proxy has received.
        self.requests = []
        #: The attempts that calling threads have sent since `connect`.
        self.direct = []
        self.writers = []
        #: The number of open connections that have sent no request yet.
        self.unused_connections = 0
        self.stack = AsyncExitStack()
        self.loop = BackgroundLoop(90, self.stack.aclose)
        self.clients = []

    async def start(self, tls):
        self.node = await self.stack.enter_async_context(running())
        listener = await asyncio.start_server(self._serve, "127.0.0.1", 0, ssl=tls)
        self.stack.push_async_callback(self.disconnect)
        self.stack.callback(listener.close)
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
        own_status = self.node.replica.status

        def status():
            found = own_status()
            for peer in found.peers:
                peer.api_url = self.url
            return found

        self.node.replica.status = status

    async def disconnect(self):
        for writer in self.writers:
            writer.transport.abort()
        await asyncio.sleep(0)

    async def _serve(self, reader, writer):
        async def forward():
            to_node.write(request)
            return await _read_message(from_node)

        self.writers.append(writer)
        self.unused_connections += 1
        is_unused = True
        with suppress(EOFError, OSError, asyncio.CancelledError):
            from_node, to_node = await asyncio.open_connection("127.0.0.1", urlsplit(self.node.url).port)
            self.writers.append(to_node)
            while request := await _read_message(reader):
                self.unused_connections -= is_unused
                is_unused = False
                is_watched = request.startswith(b"POST /v1/queues/jobs/messages")
                if is_watched:
                    self.requests.append(request)
                response = await (self.script.popleft()(forward) if is_watched and self.script else forward())
                if response is None:
                    break
                writer.write(response)
        self.unused_connections -= is_unused
        writer.transport.abort()

    def client(self, **options):
        self.clients.append(Client(self.url, **{"patience": IMPATIENT, **options}))
        return self.clients[-1]

    def connect(self, client=None):
        """Return a client whose next enqueue is sent by the calling thread."""
        client = client or self.client()
        self.direct.clear()
        wait_until(lambda: client.queue("other").enqueue(0) and self.direct, 90, "a direct enqueue")
        self.direct.clear()
        return client

    def stored(self):
        with Client(self.node.url, patience=IMPATIENT) as client:
            return client.lease("jobs", max=1000, wait_for_queue=True)

    def bodies(self):
        return [message.body for message in self.stored()]


@contextmanager
def running_site(monkeypatch, tls=None):
    """No timer decides which thread sends or reads, unless the test shortens it."""
    monkeypatch.setattr(direct_attempt, "WAIT_SECONDS", 90)
    monkeypatch.setattr(direct_attempt, "HANDOVER_SECONDS", 90)
    monkeypatch.setattr(plain_http, "IDLE_SECONDS_MAX", 3600)
    monkeypatch.setattr(discovery, "_REFRESH_SECONDS", 3600)
    monkeypatch.setattr(direct_pool, "CONNECT_SECONDS", 90)
    site = Site()
    send = DirectAttempt.send
    monkeypatch.setattr(DirectAttempt, "send", lambda attempt, wait: site.direct.append(attempt) or send(attempt, wait))
    site.loop.call(site.start(tls))
    try:
        yield site
    finally:
        for client in site.clients:
            client.close()
        site.loop.stop(site.stack.aclose)
