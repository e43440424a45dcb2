"""Reads from a cold disk block the event loop, and still cause no election."""

import asyncio
import select
import socket
from collections import Counter
from contextlib import asynccontextmanager, closing
from unittest.mock import patch

import pytest
import uvloop

from raftq.queues import keys
from raftq.replication.read_keepalive import BLOCKED_SECONDS_MAX
from tests.replication.replicas import PATIENT, replicas, steady
from tests.support.waiting import until


@asynccontextmanager
async def slow_reader(folder, role):
    """Yield a node's Raft, and a function that reads its tables slowly and returns the messages sent meanwhile."""
    waited = Counter()
    async with replicas(folder, monotonic=lambda name: steady() + waited[name]) as cluster:
        leader = await cluster.leader()
        node = leader if role == "leader" else next(one for one in cluster.running.values() if one is not leader)
        await until(lambda: node._raft.applied_index == leader._raft.journal.last_index)
        await node._checkpoint_now()
        await until(lambda: node._write_started_at is None)

        def read(count, seconds):
            with patch.object(node._peers, "send") as send:
                for _ in range(count):
                    waited[node._raft.id] += seconds
                    assert node._applier.overlay._committed.get(keys.CLUSTER)
            node._raft.tick()
            return [call.args[1] for call in send.call_args_list]

        yield node._raft, read


@pytest.mark.sweep
@pytest.mark.parametrize(("role", "kind"), [("leader", "ping"), ("follower", "echo")])
async def test_a_node_sends_keepalives_during_slow_reads_and_keeps_its_leader(tmp_path, role, kind):
    async with slow_reader(tmp_path, role) as (raft, read):
        before = raft.leader
        sent = read(50, 0.1)
        assert [(message["type"], message.get("round", 0)) for message in sent] == [(kind, 0)] * 50
        assert (raft.role, raft.leader) == (role, before)


async def test_a_leader_steps_down_after_one_read_that_hangs(tmp_path):
    async with slow_reader(tmp_path, "leader") as (raft, read):
        assert read(1, 2 * PATIENT.election_max) == []
        assert not raft.is_leader


async def test_keepalives_end_if_the_reads_go_on_for_too_long(tmp_path):
    async with slow_reader(tmp_path, "leader") as (raft, read):
        assert 0 < len(read(100, BLOCKED_SECONDS_MAX / 50)) <= 50
        assert not raft.is_leader


def test_uvloop_sends_a_small_write_without_returning_to_the_event_loop():
    async def write(near, far):
        transport, _ = await asyncio.get_running_loop().create_connection(asyncio.Protocol, sock=near)
        transport.write(b"ping")
        readable = select.select([far], [], [], 0)[0]
        transport.close()
        return readable

    near, far = socket.socketpair()
    with near, far, closing(uvloop.new_event_loop()) as loop:
        assert loop.run_until_complete(write(near, far)) == [far]
