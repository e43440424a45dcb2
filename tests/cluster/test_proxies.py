"""The proxies of docs/operating/proxies.md in front of nodes with TLS."""

import asyncio
import os
import re
import shutil
import ssl
import threading
import time
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from itertools import batched
from socketserver import BaseRequestHandler, ThreadingTCPServer

import aiohttp
import pytest

from raftq import AsyncClient, NewMessage, Patience, Worker
from raftq.bench import proxies
from raftq.chaos.clusters.local import LocalCluster
from raftq.common.free_ports import free_port
from tests.support.missing import skip_or_fail
from tests.support.waiting import until

pytestmark = pytest.mark.slow

#: No attempt times out during a test, so only the detection of a silent node lets the programs continue.
PATIENCE = Patience(timeout_seconds=600, attempt_seconds=600)
WORKERS = 4


async def until_polls(cluster, tls, count, gauge="raftq_waiters"):
    """Wait until the nodes hold this many long polls. The limit is below the time after which a poll ends by itself."""
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=tls / "ca.crt"))
    async with asyncio.timeout(50), aiohttp.ClientSession(connector=connector) as session:
        while True:
            found = 0
            for node in cluster.nodes:
                async with session.get(f"{cluster.direct_url(node).replace('http:', 'https:')}/metrics") as response:
                    found += float(re.search(f"^{gauge} (.*)", await response.text(), re.MULTILINE)[1])
            if found == count:
                return
            await asyncio.sleep(0.05)


def require(name):
    if shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") is None:
        skip_or_fail(f"{name} is not installed")


@asynccontextmanager
async def behind_proxy(name, folder, nodes=3):
    """Yield a cluster, the URL of its proxy, and the folder with the certificates and the proxy's log."""
    require(name)
    port, tls = free_port(), folder / "tls"
    url = f"https://127.0.0.1:{port}"
    cluster = LocalCluster(folder, nodes, settings={**proxies.issue_certificate(tls), "api-url": url})
    addresses = [cluster.direct_url(node).removeprefix("http://") for node in cluster.nodes]
    try:
        await cluster.set_up()
        with proxies.running(name, tls, port, addresses * (3 // nodes)):
            yield cluster, url, tls
    finally:
        await cluster.close()


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_polls_streams_and_backups_pass_and_programs_leave_a_frozen_leader(name, tmp_path):
    async with (
        behind_proxy(name, tmp_path) as (cluster, url, tls),
        asyncio.timeout(300),
        AsyncClient(url, ca_file=tls / "ca.crt", patience=PATIENCE) as client,
    ):
        await client.define_queue("jobs", {})
        async with client.stream() as stream:
            await stream.enqueue("other", NewMessage(body=1))
        await client.backup(tmp_path / "backup")
        while (leader := (await client.cluster()).leader) is None:
            await asyncio.sleep(0.05)

        async def receive():
            while not (messages := await client.lease("jobs", wait_seconds=60, lease_seconds=600)):
                pass
            return messages[0].body

        # The node must learn that a worker has gone, or its poll would get the next message.
        async with AsyncClient(url, ca_file=tls / "ca.crt", patience=PATIENCE) as leaving:
            abandoned = asyncio.create_task(leaving.lease("jobs", wait_seconds=60))
            await until_polls(cluster, tls, 1)
            abandoned.cancel()
        await until_polls(cluster, tls, 0)
        polls = [asyncio.create_task(receive()) for _ in range(6)]
        await client.queue("other").enqueue(2)
        await cluster.pause(leader)
        for number in range(6):
            await client.queue("jobs").enqueue(number)
        assert sorted(await asyncio.gather(*polls)) == list(range(6))


@contextmanager
def overloaded_node(tls):
    """Yield the address of a server that begins each TLS handshake only after 1.5 seconds."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(tls / "queue.pem")

    class Handler(BaseRequestHandler):
        def handle(self):
            time.sleep(1.5)
            with suppress(OSError), context.wrap_socket(self.request, server_side=True) as connection:
                connection.recv(65536)
                connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")

    with ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


async def test_haproxy_completes_its_handshakes_with_nodes_that_are_too_slow_for_its_checks(tmp_path):
    require("haproxy")
    port = free_port()
    proxies.issue_certificate(tmp_path)
    with overloaded_node(tmp_path) as address, proxies.running("haproxy", tmp_path, port, [address] * 3):
        await until(lambda: (tmp_path / "proxy.log").read_text().count("is DOWN") == 3)

        connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=tmp_path / "ca.crt"))
        async with aiohttp.ClientSession(connector=connector) as session:
            response = await session.get(f"https://127.0.0.1:{port}/healthz")
            assert response.status == 200


@pytest.mark.extended
@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_a_fleet_with_100_busy_queues_has_one_poll_for_the_cancellations_of_each_worker(name, tmp_path):
    queues = [f"jobs{number}" for number in range(100)]
    started, cancelled = [], []

    async def work(queue: str) -> None:
        started.append(queue)
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(queue)

    # One node has no elections, which the handshakes of a fleet would cause on a slow machine.
    async with behind_proxy(name, tmp_path, 1) as (cluster, url, tls), asyncio.timeout(600), AsyncExitStack() as stack:
        clients = [AsyncClient(url, ca_file=tls / "ca.crt", patience=PATIENCE) for _ in range(1 + WORKERS)]
        producer, *worker_clients = [await stack.enter_async_context(client) for client in clients]
        sent = {queue: await producer.queue(queue).enqueue(queue) for queue in queues}

        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        for client, own_queues in zip(
            worker_clients, batched(queues, len(queues) // WORKERS, strict=True), strict=True
        ):
            worker = Worker(client)
            for queue in own_queues:
                # The free slot keeps a lease request open. No renewal is due, so only a poll can find a cancellation.
                worker.handler(queue, concurrency=2, lease_seconds=3600)(work)
            tasks.create_task(worker.run(signals=False))
            stack.callback(worker.stop)
            await until(lambda own_queues=own_queues: set(own_queues) <= set(started))

        await until_polls(cluster, tls, len(queues))
        await until_polls(cluster, tls, WORKERS, "raftq_cancellation_waiters")

        for queue, message in sent.items():
            await producer.cancel_message(queue, message.id)
        await until(lambda: len(cancelled) == len(queues))
        assert sorted(started) == sorted(queues)
        assert not re.findall("limiting connections.*|worker_connections.*", (tls / "proxy.log").read_text())
