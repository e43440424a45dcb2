"""The nodes of a released version were killed, and continue with today's code.

`tests/storage/formats/<commit>/members/` has their folders. n1 was killed before the last ten messages were enqueued.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from raftq.node import identity
from raftq.replication.network import addresses
from raftq.replication.raft import membership, metadata_keys
from raftq.storage.environment import Environment
from tests.replication.replicas import Replicas, drain
from tests.storage.formats import views

RELEASED = sorted((Path(__file__).parents[1] / "storage" / "formats").glob("*/members"))


@pytest.mark.parametrize("members", RELEASED, ids=[folder.parent.name for folder in RELEASED])
async def test_a_cluster_continues_on_the_folders_of_released_nodes(
    members: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, connect = Replicas(tmp_path), addresses.connect
    starts, moved = {}, {}
    for name, address in cluster.voters.items():
        views.copy_killed(members / name, tmp_path / name)
        environment = Environment(tmp_path / name)
        _, known = membership.decode_base(environment.value(metadata_keys.MEMBERSHIP) or b"")
        moved[known.addresses()[name]] = address
        begun = identity.record_start(environment, "c1", name)
        starts[name] = {
            "cluster_id": begun.cluster_id,
            "node_uuid": begun.node_uuid,
            "boot": begun.boot,
            "boot_id": begun.boot_id,
        }
        environment.close()

    async def connect_moved(protocol: asyncio.Protocol, address: str) -> None:
        await connect(protocol, moved.get(address, address))

    monkeypatch.setattr(addresses, "connect", connect_moved)
    try:
        for name, start in starts.items():
            await cluster.start(name, **start)
        await cluster.elect("n2")
        leader = await cluster.leader()
        assert [int(body) for body in await drain(leader)] == list(range(40))
        digests: dict[str, str | None] = dict.fromkeys(starts)
        while None in digests.values():  # a slow node may not answer in time
            _, digests = await leader.digest()
        assert len(set(digests.values())) == 1
        assert not cluster.fatal
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)
