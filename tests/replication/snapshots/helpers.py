from typing import Any

from raftq.replication.raft.progress import Flow
from raftq.replication.raft_replica import RaftReplica
from tests.replication.replicas import Replicas, enqueue
from tests.support.waiting import until

#: The leader cuts the log without waiting for members that lag.
SHORT: dict[str, Any] = {"flow": Flow(lag_bytes=128 * 1024)}


async def write_until_cut(leader: RaftReplica) -> int:
    """Write until the log begins after its former end."""
    end = leader.status().last_index
    count = 0
    while leader.status().first_index <= end:
        await leader.propose(enqueue(bytes(2000)))
        count += 1
    return count


async def same(cluster: Replicas, names: list[str]) -> None:
    leader = await cluster.leader()
    await until(
        lambda: all(cluster.running[name].status().commit_index >= leader.status().commit_index for name in names)
    )
    _, found = await leader.digest()
    assert None not in found.values(), found
    assert len(set(found.values())) == 1, found
    assert set(found) == set(names)
