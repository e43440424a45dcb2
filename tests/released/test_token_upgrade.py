"""A cluster with tokens is upgraded node by node, while old and new clients use streams and delete queues."""

# ruff: noqa: F811 - an imported fixture

from contextlib import closing

import pytest

from raftq import Client, Unauthorized
from tests.released.upgrade_helpers import NODES, ROOT, Installation, Nodes, old  # noqa: F401 - a fixture

pytestmark = pytest.mark.extended

GRANTS = [{"scope": scope, "names": "*"} for scope in ("produce", "admin")]
#: Enqueues 0, 1, 2, ... on streams, and fills and deletes another queue, until its input closes. Prints the count.
LOAD = """
import asyncio, os, select, sys
from raftq import AsyncClient, NewMessage, OutcomeUnknown, Unavailable
async def main(queue):
    count = 0
    async with AsyncClient(sys.argv[1].split(","), token=os.environ["RAFTQ_TOKEN"]) as client:
        is_confirmed = False
        while not (is_confirmed and select.select([sys.stdin], [], [], 0.02)[0]):
            is_confirmed = False
            try:
                async with client.stream() as stream:
                    for _ in range(5):
                        messages = [NewMessage(body=n, dedup_id=str(n)) for n in range(count, count + 20)]
                        sent = [stream.enqueue(queue, message) for message in messages]
                        for result in await asyncio.gather(*sent, return_exceptions=True):
                            if isinstance(result, Exception):
                                raise result
                        count += 20
                        if count == 20:
                            print("started", flush=True)
            except (OutcomeUnknown, Unavailable):
                continue
            is_confirmed = True
            await client.queue(queue + "-scratch").enqueue(1)
            await client.delete_queue(queue + "-scratch")
    print(count)
asyncio.run(main("{queue}"))
"""


def test_tokens_and_streams_work_throughout_an_upgrade(old: Installation, tmp_path) -> None:
    new = Installation(ROOT, tmp_path / "new")
    first, secret = tmp_path / "first.json", tmp_path / "secret"
    old.run(f"raftq secret new {secret} && raftq tokens first {first} > {tmp_path}/token", "")
    admin = (tmp_path / "token").read_text().strip()
    flags = ["--tokens", f"--first-token-file={first}", f"--peer-secret-file={secret}"]
    with closing(Nodes(tmp_path, flags)) as nodes:
        urls = list(nodes.urls.values())
        for node in NODES:
            nodes.start(node, old)
        nodes.wait_until_ready()
        with Client(urls, token=admin) as client:
            token = client.create_token("load", GRANTS).token
            for installation in old, new:
                installation.environ["RAFTQ_TOKEN"] = token
            with (
                old.start(LOAD.format(queue="old"), ",".join(urls)) as old_load,
                new.start(LOAD.format(queue="new"), ",".join(urls)) as new_load,
            ):
                loads = {"old": old_load, "new": new_load}
                assert [load.stdout.readline() for load in loads.values()] == [b"started\n"] * 2
                for node in NODES:
                    nodes.stop(node)
                    nodes.start(node, new)
                    nodes.wait_until_ready()
                    check_revocation(client, urls)
                counts = {queue: int(load.communicate()[0]) for queue, load in loads.items()}
            for queue, count in counts.items():
                bodies = []
                while leased := client.lease(queue, max=1000, lease_seconds=3600):
                    bodies += [message.body for message in leased]
                assert bodies == list(range(count))
        new.environ["RAFTQ_TOKEN"] = admin
        new.run("raftq cluster verify", ",".join(urls))
        assert nodes.alarms() == []


def check_revocation(admin: Client, urls: list[str]) -> None:
    """A new token works at every node at once, and a revoked one at none."""
    made = admin.create_token("brief", GRANTS)
    for url in urls:
        with Client(url, token=made.token) as client:
            client.queue("brief").enqueue(1)
    admin.revoke_token(made.id)
    for url in urls:
        with Client(url, token=made.token) as client, pytest.raises(Unauthorized):
            client.queue("brief").enqueue(2)
