"""The proxies of docs/operating/proxies.md in front of three nodes with TLS."""

import asyncio
import os
import re
import shutil
import ssl

import aiohttp
import pytest

from raftq import AsyncClient, NewMessage, Patience
from raftq.bench import proxies
from raftq.chaos.clusters.local import LocalCluster
from raftq.common.free_ports import free_port
from tests.support.missing import skip_or_fail

pytestmark = pytest.mark.slow

#: No attempt times out during a test, so only the detection of a silent node lets the programs continue.
PATIENCE = Patience(timeout_seconds=600, attempt_seconds=600)


async def until_polls(cluster, tls, count):
    """Wait until the nodes hold this many long polls. The limit is below the time after which a poll ends by itself."""
    connector = aiohttp.TCPConnector(ssl=ssl.create_default_context(cafile=tls / "ca.crt"))
    async with asyncio.timeout(50), aiohttp.ClientSession(connector=connector) as session:
        while True:
            found = 0
            for node in cluster.nodes:
                async with session.get(f"{cluster.direct_url(node).replace('http:', 'https:')}/metrics") as response:
                    found += float(re.search(r"^raftq_waiters (.*)", await response.text(), re.MULTILINE)[1])
            if found == count:
                return
            await asyncio.sleep(0.05)


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_polls_streams_and_backups_pass_and_programs_leave_a_frozen_leader(name, tmp_path):
    if shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") is None:
        skip_or_fail(f"{name} is not installed")
    port, tls = free_port(), tmp_path / "tls"
    url = f"https://127.0.0.1:{port}"
    cluster = LocalCluster(tmp_path, 3, settings={**proxies.issue_certificate(tls), "api-url": url})
    addresses = [cluster.direct_url(node).removeprefix("http://") for node in cluster.nodes]
    try:
        await cluster.set_up()
        with proxies.running(name, tls, port, addresses):
            async with asyncio.timeout(300), AsyncClient(url, ca_file=tls / "ca.crt", patience=PATIENCE) as client:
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
    finally:
        await cluster.close()
