"""Behind one URL, a client leaves a silent node within 5 s, and stays with slow nodes. All times are virtual."""

import asyncio
import itertools
import math
from contextlib import suppress

import msgspec
import pytest

from raftq import AsyncClient, NewMessage, Patience, Unavailable
from raftq.client.connection.http.transport import Lost, NotSent
from tests.client.fake_nodes import answer
from tests.worker.virtual_time import now, run

PROXY, NODES, HELLO = "http://proxy:1", ("a", "b", "c"), [NewMessage(body="hello")]


class Proxy:
    """A transport to three nodes behind a round robin. `a` leads at first."""

    def __init__(self, kind="nginx", *, advertises_proxy=True, delay=0.001):
        self.kind, self.advertises_proxy, self.delay = kind, advertises_proxy, delay
        self.frozen, self.frozen_at, self.skipped_until = None, math.inf, 0.0
        self.commit_seconds, self.leader_delay, self.ready_at = 0.0, 0.0, math.inf
        self.writes, self.probes = [], 0
        self._turns = itertools.cycle(NODES)

    async def client(self, **patience):
        client = AsyncClient(PROXY, transport=self, patience=Patience(attempt_seconds=20, **patience))
        for _ in range(2):
            await client.enqueue("jobs", HELLO)
            await asyncio.sleep(2)
        self.writes, self.probes = [], 0
        return client

    def freeze(self, node):
        self.frozen, self.frozen_at = node, now()
        if self.kind == "health checks":
            asyncio.get_running_loop().call_later(2.5, setattr, self, "skipped_until", math.inf)

    def choose(self):
        return next(node for node in self._turns if node != self.frozen or now() >= self.skipped_until)

    async def reach(self, node):
        await asyncio.sleep(self.delay + (self.leader_delay if node == "a" else 0))
        await asyncio.sleep(math.inf if node == self.frozen else 0)

    async def send(self, exchange):
        if not exchange.url.startswith(PROXY):
            raise NotSent("only the proxy reaches the nodes")
        try:
            async with asyncio.timeout(exchange.timeout_seconds):
                return await (self._probe() if exchange.url.endswith("/cluster") else self._write(exchange))
        except TimeoutError:
            raise Lost("TimeoutError") from None

    async def _probe(self):
        self.probes += 1
        node = self.choose()
        if node == self.frozen and self.kind == "nginx":
            await asyncio.sleep(1.5)
            self.skipped_until, node = math.inf, next(other for other in NODES if other != node)
        await self.reach(node)
        silence = now() - self.frozen_at
        nodes = [{"id": name, "api_url": PROXY if self.advertises_proxy else f"http://{name}:1"} for name in NODES]
        if silence >= 3:
            nodes[NODES.index(self.frozen)]["silent_seconds"] = silence
        leader, term = ("b", 2) if self.frozen == "a" and silence > 0.6 else ("a", 1)
        return answer({"cluster_id": "c", "leader": leader, "term": term, "nodes": nodes})

    async def _write(self, exchange):
        self.writes.append(node := self.choose())
        if wait_seconds := msgspec.msgpack.decode(exchange.body).get("wait_seconds"):
            await asyncio.sleep(min(wait_seconds, max(self.ready_at - now(), 0)))
        await asyncio.sleep(self.commit_seconds)
        await self.reach(node)
        return answer({"messages": [], "index": 7})

    async def connect(self, url, headers, protocol):
        if not url.startswith(PROXY):
            raise NotSent("only the proxy reaches the nodes")
        self.writes.append(node := self.choose())
        await self.reach(node)
        return IdleSocket(self, node)

    async def close(self):
        pass


class IdleSocket:
    def __init__(self, proxy, node):
        self._proxy, self._node, self._pongs = proxy, node, asyncio.Queue()

    async def ping(self):
        if self._node != self._proxy.frozen:
            self._pongs.put_nowait(b"")

    async def receive_or_pong(self):
        return await self._pongs.get()

    async def send(self, frame):
        pass

    receive = close = lambda self: asyncio.sleep(0)


KINDS = pytest.mark.parametrize("kind", ["nginx", "health checks"])
FROZEN = pytest.mark.parametrize("frozen", NODES)


@pytest.mark.sweep
@KINDS
@FROZEN
@pytest.mark.parametrize("advertises_proxy", [True, False])
def test_a_producer_pauses_for_less_than_5_seconds(kind, frozen, advertises_proxy):
    async def main():
        proxy = Proxy(kind, advertises_proxy=advertises_proxy)
        async with await proxy.client() as client:
            proxy.freeze(frozen)
            for _ in range(100):
                began = now()
                await client.enqueue("jobs", HELLO)
                assert now() - began < 5
                await asyncio.sleep(0.2)
        assert frozen in proxy.writes

    run(main())


@pytest.mark.sweep
@KINDS
@FROZEN
@pytest.mark.parametrize("offset", range(3))
def test_a_long_poll_gets_its_message_within_5_seconds(kind, frozen, offset):
    async def main():
        proxy = Proxy(kind)
        async with await proxy.client() as client:
            for _ in range(offset):
                proxy.choose()
            proxy.ready_at = now() + 5.4
            asyncio.get_running_loop().call_later(5.3, proxy.freeze, frozen)
            await client.lease("jobs", wait_seconds=20)
            assert now() - proxy.frozen_at < 5

    run(main())


def test_a_new_leader_ends_the_wait_although_another_client_has_made_the_proxy_skip_the_old_one():
    async def main():
        proxy = Proxy()
        async with await proxy.client() as client:
            while proxy.choose() != "c":
                pass
            proxy.freeze("a")
            asyncio.get_running_loop().call_later(0.5, setattr, proxy, "skipped_until", math.inf)
            await client.enqueue("jobs", HELLO)
            assert proxy.writes[0] == "a"
            assert now() - proxy.frozen_at < 2

    run(main())


def test_an_operation_with_a_timeout_of_5_seconds_is_retried_in_time_after_a_follower_freezes():
    async def main():
        proxy = Proxy()
        async with await proxy.client(timeout_seconds=5) as client:
            while proxy.choose() != "a":
                pass
            proxy.freeze("b")
            proxy.frozen_at += 0.2  # the leader starts to count the silence a little later
            asyncio.get_running_loop().call_later(0.5, setattr, proxy, "skipped_until", math.inf)
            await client.enqueue("jobs", HELLO)
            assert proxy.writes[0] == "b"
            assert now() - proxy.frozen_at < 4

    run(main())


@pytest.mark.parametrize("delay", [0.001, 0.8, 2])
def test_slow_commits_and_slow_routes_cause_no_retry(delay):
    async def main():
        proxy = Proxy()
        async with await proxy.client() as client:
            proxy.commit_seconds, proxy.delay = 10, delay
            await client.enqueue("jobs", HELLO)
            await client.lease("jobs", wait_seconds=20)
        assert len(proxy.writes) == 2

    run(main())


@pytest.mark.parametrize(("leader_delay", "attempts_max"), [(0.7, 1), (1.0, 1), (2, 4)])
@pytest.mark.parametrize("commit_seconds", [2, 5])
def test_a_slow_node_does_not_keep_an_operation_from_completing(leader_delay, attempts_max, commit_seconds):
    async def main():
        proxy = Proxy()
        async with await proxy.client() as client:
            proxy.commit_seconds, proxy.leader_delay = commit_seconds, leader_delay
            await client.enqueue("jobs", HELLO)
        assert len(proxy.writes) <= attempts_max

    run(main())


@FROZEN
def test_a_failure_of_long_ago_causes_no_retry(frozen):
    async def main():
        proxy = Proxy("health checks")
        async with await proxy.client() as client:
            proxy.freeze(frozen)
            proxy.commit_seconds = 3
            for _ in range(3):
                await asyncio.sleep(600)
                await client.enqueue("jobs", HELLO)
        assert len(proxy.writes) == 3

    run(main())


def test_the_last_attempt_is_not_abandoned():
    async def main():
        proxy = Proxy()
        async with await proxy.client(timeout_seconds=0) as client:
            proxy.commit_seconds, proxy.leader_delay = 5, 2
            await client.enqueue("jobs", HELLO)

    run(main())


def test_a_node_that_stays_down_causes_no_further_retries_and_one_probe_a_second():
    async def main():
        proxy = Proxy("health checks")
        async with await proxy.client() as client:
            proxy.freeze("c")
            await client.lease("jobs", wait_seconds=20)
            proxy.writes, proxy.probes = [], 0
            for _ in range(5):
                await client.lease("jobs", wait_seconds=20)
        assert len(proxy.writes) == 5
        assert proxy.probes <= 105

    run(main())


@KINDS
@FROZEN
def test_an_idle_stream_ends_only_if_its_own_node_is_silent(kind, frozen):
    async def main():
        proxy = Proxy(kind)
        async with await proxy.client() as client, client.stream() as stream:
            await asyncio.sleep(7.3)
            proxy.freeze(frozen)
            await asyncio.sleep(5 if proxy.writes == [frozen] else 60)
            has_ended = False
            with suppress(TimeoutError):
                try:
                    await asyncio.wait_for(stream.enqueue("jobs", HELLO[0]), 0.01)
                except Unavailable:
                    has_ended = True
            assert has_ended == (proxy.writes == [frozen])

    run(main())
