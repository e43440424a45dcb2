"""Digests of all nodes at one index, also if they are requested faster than a node can compute them."""

import asyncio
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftq.replication.commands import TakeDigest
from raftq.storage.digest import TablesState
from tests.replication.replicas import enqueue, replicas
from tests.support.waiting import until


@pytest.fixture
def hashing(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """No node computes a digest before this is set."""
    may_hash, step = threading.Event(), TablesState.step

    def wait_and_digest(state: TablesState, chunks: int) -> str | None:
        may_hash.wait()
        return step(state, chunks)

    monkeypatch.setattr(TablesState, "step", wait_and_digest)
    yield may_hash
    may_hash.set()


@pytest.mark.slow
async def test_nodes_go_on_when_digests_are_requested_faster_than_computed(
    tmp_path: Path, hashing: threading.Event
) -> None:
    """There are more requests than LMDB has readers."""
    async with replicas(tmp_path) as cluster:
        try:
            leader = await cluster.leader()
            for _ in range(130):
                last = await leader.propose(TakeDigest())
            await leader.propose(enqueue(b"1"))
        finally:
            hashing.set()
        index, found = await leader.digest()
        assert index >= last.index
        assert len(set(found.values())) == 1
        assert None not in found.values()


async def test_callers_share_a_digest_while_it_is_computed(tmp_path: Path, hashing: threading.Event) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        first = asyncio.create_task(leader.digest())
        await until(lambda: leader._applier.digests.newest is not None)
        others = [asyncio.create_task(replica.digest()) for replica in cluster.running.values() for _ in range(10)]
        await until(lambda: len(leader._applier.digests._changed) == 1 + len(others))
        hashing.set()
        index, found = await first
        assert None not in found.values()
        assert [(await other) for other in others] == [(index, found)] * len(others)
        later, _ = await leader.digest()
        assert later > index
