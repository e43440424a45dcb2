"""The proxies of docs/security.md in front of three nodes with TLS."""

from __future__ import annotations

import asyncio
import os
import shutil

import pytest

from raftq import AsyncClient, NewMessage, Patience
from raftq.bench import proxies
from raftq.chaos.clusters.local import LocalCluster
from raftq.free_ports import free_port

pytestmark = pytest.mark.cluster

#: No attempt times out during a test, so only the detection of a silent node lets the programs continue.
PATIENCE = Patience(timeout_seconds=600, attempt_seconds=600)


@pytest.mark.parametrize("name", ["nginx", "haproxy"])
async def test_polls_streams_and_backups_pass_and_programs_leave_a_frozen_leader(name, tmp_path):
    if shutil.which(name, path=f"{os.environ['PATH']}:/usr/sbin") is None:
        (pytest.fail if os.environ.get("NGINX_TESTS") == "required" else pytest.skip)(f"{name} is not installed")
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

                polls = [asyncio.create_task(receive()) for _ in range(6)]
                await client.queue("other").enqueue(2)
                await cluster.pause(leader)
                for number in range(6):
                    await client.queue("jobs").enqueue(number)
                assert sorted(await asyncio.gather(*polls)) == list(range(6))
    finally:
        await cluster.close()
