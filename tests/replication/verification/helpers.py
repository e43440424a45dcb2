from collections.abc import Callable
from typing import Any

from raftq.replication.raft_replica import RaftReplica
from raftq.replication.verification_results import Verification
from raftq.storage.checksums import add_checksum
from raftq.storage.database import Database
from tests.replication.replicas import Replicas, enqueue
from tests.support.waiting import until


async def result_after(replica: RaftReplica[Any], index: int) -> Verification:
    await until(lambda: (last := replica.status().verification.last) is not None and last.index >= index)
    last = replica.status().verification.last
    assert last is not None
    return last


async def restart_changed(cluster: Replicas, name: str, change: Callable[[bytes, bytes], bytes]) -> None:
    """Restart a node. Meanwhile, `change` replaces the stored record that contains b"pay 100", given with its key."""
    await cluster.stop(name)
    database = Database(cluster.folder / name)
    with database.begin_write() as txn:
        [(key, stored)] = [item for item in txn.cursor(database.tables) if b"pay 100" in item[1]]
        txn.put(key, change(key, stored), db=database.tables)
    database.close()
    await cluster.start(name)
    await until(lambda: all(peer.reachable for one in cluster.running.values() for peer in one.status().peers))


def with_wrong_checksum(_key: bytes, stored: bytes) -> bytes:
    return stored.replace(b"pay 100", b"pay 900")


def with_valid_checksum(key: bytes, stored: bytes) -> bytes:
    return add_checksum(key, stored[:-8].replace(b"pay 100", b"pay 900"))


async def enqueue_everywhere(cluster: Replicas) -> RaftReplica[Any]:
    leader = await cluster.leader()
    index = 0
    for body in (b"first", b"pay 100", b"last"):  # in the middle, so that no lookup reads it as a neighbour
        index = (await leader.propose(enqueue(body))).index
    await until(lambda: all(replica.status().applied_index >= index for replica in cluster.running.values()))
    return leader
