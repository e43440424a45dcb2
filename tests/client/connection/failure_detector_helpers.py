import asyncio
import math
from contextlib import suppress
from functools import wraps

import msgspec

from raftq import AsyncClient, NewMessage, Patience, Unavailable
from raftq.client.connection.http.transport import Lost, Response
from tests.client.fake_nodes import answer
from tests.worker.virtual_time import run

A, B, C = NODES = "http://a:1", "http://b:1", "http://c:1"
HELLO = [NewMessage(body="hello")]
ELECTION_SECONDS = 1.1


class Nodes:
    """A transport to three nodes, of which A leads at first."""

    def __init__(self):
        self.leader, self.term = A, 1
        #: URL -> delay of all its responses, or the error or response that the client gets instead.
        self.routes = {}
        #: URL of a node that responds only to probes -> how its view differs from that of the others.
        self.stuck = {}
        self.commit_seconds = 0.0
        #: (URL, body) of each write, and the URL of each probe.
        self.writes, self.probes = [], []

    async def client(self, token=None, **patience):
        """Return a client that has found the leader."""
        client = AsyncClient(NODES, transport=self, patience=Patience(**patience), token=token)
        for _ in range(2):
            with suppress(Unavailable):
                await client.enqueue("jobs", HELLO)
            await asyncio.sleep(2)
        self.writes, self.probes = [], []
        return client

    def freeze(self):
        self.routes[A] = math.inf
        self.elect()

    def isolate(self):
        self.stuck[A] = {"leader": None, "term": 1}
        self.elect()

    def hang_disk(self):
        self.stuck[A] = {"leader": A, "term": 1, "ready": False}
        self.elect()

    def elect(self):
        asyncio.get_running_loop().call_later(ELECTION_SECONDS, vars(self).update, {"leader": B, "term": 2})

    async def send(self, exchange):
        url, _, path = exchange.url.partition("/v1/")
        if path == "cluster":
            self.probes.append(url)
        else:
            self.writes.append((url, msgspec.msgpack.decode(exchange.body)))
        route = self.routes.get(url, 0.001)
        if isinstance(route, Exception):
            raise route
        if isinstance(route, Response):
            return route
        try:
            async with asyncio.timeout(exchange.timeout_seconds):
                await asyncio.sleep(route)
                return self._view(url) if path == "cluster" else await self._write(url, exchange)
        except TimeoutError:
            raise Lost("TimeoutError") from None

    def _view(self, url):
        nodes = [{"id": each, "api_url": each} for each in NODES]
        view = {"cluster_id": "c", "leader": self.leader, "term": self.term, "nodes": nodes}
        return answer(view | self.stuck.get(url, {}))

    async def _write(self, url, exchange):
        leader = self.leader
        if url != leader and not {"Raftq-Forward", "Authorization"} & exchange.headers.keys():
            return Response(307, {"Location": leader}, b"")
        if exchange.url.endswith("/lease"):  # only a new leader ends a long poll early
            await asyncio.sleep(msgspec.msgpack.decode(exchange.body)["wait_seconds"] if url == A else 0)
        await asyncio.sleep(math.inf if url in self.stuck else self.commit_seconds)
        response = answer({"messages": [], "index": 7})
        return response if url == leader else response._replace(headers={"Raftq-Leader": leader})

    async def connect(self, url, headers, protocol):
        await asyncio.sleep(self.routes.get(url.partition("/v1/")[0], 0))
        return IdleSocket()

    async def close(self):
        pass


class IdleSocket:
    async def send(self, frame):
        pass

    async def receive(self):
        await asyncio.Event().wait()

    async def close(self):
        pass


def virtual(test):
    @wraps(test)
    def in_virtual_time(**arguments):
        run(test(**arguments))

    return in_virtual_time
