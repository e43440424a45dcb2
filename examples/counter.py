"""A counter that survives the loss of a machine: raftq's engine with another state machine, without queues and HTTP.

It is for raftq's developers: the engine is not part of the public API.

Start three processes, each in its terminal, and type numbers into any of them. Each prints the new total:

    python -m examples.counter data 1 7001 7002 7003
    python -m examples.counter data 2 7001 7002 7003
    python -m examples.counter data 3 7001 7002 7003
"""

import asyncio
import sys
import time
from pathlib import Path

import msgspec

from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import NotLeader, OutcomeUnknown
from raftq.replication.replica_config import ReplicaConfig
from raftq.replication.state_machine import Meta, StateMachine, Tables
from raftq.storage.environment import Environment


class Add(msgspec.Struct, array_like=True, tag=1):
    amount: int


class Counter(StateMachine[int]):
    def __init__(self, tables: Tables) -> None:
        self._tables = tables

    def view(self) -> int:
        return int(self._tables.get(b"total") or 0)

    def decode(self, data: bytes | memoryview) -> Add:
        return msgspec.msgpack.decode(data, type=Add)

    def apply(self, meta: Meta, command: Add, *, asked: bool) -> int:
        total = self.view() + command.amount
        self._tables.put(b"total", str(total).encode())
        return total


async def main(folder: str, number: str, *ports: str) -> None:
    members = {str(at): f"127.0.0.1:{port}" for at, port in enumerate(ports, 1)}
    address = members[number]
    config = ReplicaConfig(
        node_id=number,
        cluster_id="counter",
        node_uuid=number,
        boot=time.time_ns(),
        members=members,
        peer_listen=address,
        peer_address=address,
    )
    replica = RaftReplica(
        config, Environment(Path(folder, number)), Counter, on_fatal=lambda error: sys.exit(str(error))
    )
    await replica.start()
    while line := await asyncio.to_thread(sys.stdin.readline):
        while True:
            try:
                print((await replica.propose(Add(int(line)))).reply, flush=True)
            except NotLeader:  # the number was not added: retry until there is a leader
                await asyncio.sleep(0.1)
                continue
            except OutcomeUnknown:
                print("added or not: the leader was lost", flush=True)
            break
    await replica.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
