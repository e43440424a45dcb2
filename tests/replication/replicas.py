"""Real replicas in this process, with real sockets and environments, on one event loop."""

import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftq.chaos.simulation.checkers.command_encoding import CheckedReplica
from raftq.common.free_ports import free_port
from raftq.queues import message_format
from raftq.queues.commands import VERSION_MAX, Ack, Enqueue, EnqueuePart, Lease, Slots
from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.raft.progress import Timing
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import NothingReady
from raftq.replication.replica_config import ReplicaConfig
from tests.storage.data_folders import SmallSegments
from tests.support.waiting import until

QUEUE = "default/jobs"
#: A slow machine must not depose a leader. When one is killed, its closed connections start an election at once.
PATIENT = Timing(election_min=1.0, election_max=2.0)


class Clock:
    """Monotonic seconds, without pauses of this process: a busy machine must not depose a leader."""

    def __init__(self) -> None:
        self._read, self._now = time.monotonic(), 1_000.0

    def __call__(self) -> float:
        read = time.monotonic()
        self._now += min(read - self._read, 0.045)  # the longest sleep of an idle replica
        self._read = read
        return self._now


steady = Clock()
#: Later than the recording of all released data, so that the clock of a log is never ahead.
_EPOCH = 2_000_000_000.0


def wall_time() -> float:
    return _EPOCH + steady()


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


class Replicas:
    def __init__(
        self,
        folder: Path,
        size: int = 3,
        needs_token: bool = False,
        wall: Callable[[str], float] = lambda _name: wall_time(),
        monotonic: Callable[[str], float] = lambda _name: steady(),
        **settings: Any,
    ) -> None:
        self.needs_token = needs_token
        self.folder, self.wall, self.monotonic = folder, wall, monotonic
        defaults = {"timing": PATIENT, "slow_commit": 20.0, "machine_version": VERSION_MAX, "bootstrap_wait": 0.0}
        self.settings = defaults | {"checkpoint_quiet_factor": 2} | settings
        self.voters = {f"n{number}": address for number, address in enumerate(free_addresses(size), 1)}
        self.running: dict[str, RaftReplica] = {}
        self.boots: dict[str, int] = {}
        self.fatal: dict[str, BaseException] = {}

    async def start(self, name: str, **changed: Any) -> RaftReplica:
        self.boots[name] = self.boots.get(name, 0) + 1
        config = ReplicaConfig(
            node_id=name,
            cluster_id="test",
            node_uuid=f"uuid-{name}",
            boot=self.boots[name],
            members=self.voters,
            peer_listen=self.voters[name],
            peer_address=self.voters[name],
            api_url=f"http://{name}",
            version="0",
            disk_reserve_bytes=0,
            **self.settings,
        )
        environment = SmallSegments(self.folder / name, map_bytes=1 << 30)
        config = msgspec.structs.replace(config, **changed)
        replica: RaftReplica = CheckedReplica(
            config,
            environment,
            self.machine(name, config.machine_version),
            on_fatal=lambda error: self.fatal.setdefault(name, error),
            dependencies=Dependencies(monotonic=lambda: self.monotonic(name), wall=lambda: self.wall(name)),
        )
        await replica.start()
        self.running[name] = replica
        return replica

    def machine(self, _name: str, version_max: int) -> Callable[..., Any]:
        """Return the function that creates the node's state machine."""
        return partial(QueueMachine, version_max=version_max, needs_token=self.needs_token)

    async def kill(self, name: str) -> None:
        """Stop the replica like a crash. Only a running checkpoint is finished."""
        replica = self.running.pop(name)
        await replica.close()
        replica.environment.close()

    async def stop(self, name: str) -> None:
        replica = self.running.pop(name)
        await replica.stop()
        replica.environment.close()

    async def elect(self, name: str) -> None:
        """Let `name` campaign as soon as all nodes are connected, instead of after the election timeout."""
        await until(
            lambda: all(replica._peers.reachable(other) for other in self.voters for replica in self._others(other))
        )
        replica = self.running[name]
        replica._raft._start_prevote()
        replica._schedule()

    def _others(self, name: str) -> list[RaftReplica]:
        return [replica for other, replica in self.running.items() if other != name]

    async def leader(self) -> RaftReplica:
        found: list[RaftReplica] = []

        def leads() -> bool:
            assert not self.fatal, self.fatal
            found[:] = [replica for replica in self.running.values() if replica.status().role == "leader"]
            return any(replica.status().ready for replica in found)

        await until(leads)
        leader = max(found, key=lambda replica: replica.status().term)
        # Otherwise the leader might write an entry of its own in the middle of the test.
        await until(lambda: self._has_settled(leader) or leader.status().role != "leader")
        return leader

    @staticmethod
    def _has_settled(leader: RaftReplica) -> bool:
        """Whether the leader has switched the machine version, and has noted the folders of the connected voters."""
        members, applied = leader._members, leader._raft.memberships.base.members
        unnoted = [node for node, member in applied.items() if member.voter and member.uuid is None]
        has_switched = leader._applier.machine.version >= members.machine_version()
        return has_switched and not any(map(members.uuid_of, unnoted))


@asynccontextmanager
async def replicas(folder: Path, size: int = 3, **settings: Any) -> AsyncIterator[Replicas]:
    cluster = Replicas(folder, size, **settings)
    try:
        for name in cluster.voters:
            await cluster.start(name)
        await cluster.elect("n1")
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


def enqueue(*bodies: bytes) -> Enqueue:
    return Enqueue(
        QUEUE, [EnqueuePart(0, None, message_format.pack([message_format.pack_message(body) for body in bodies]))]
    )


def lease(maximum: int = 1000) -> Lease:
    return Lease(QUEUE, maximum)


def ack(queue_number: int, lease_id: int, slots: list[int]) -> Ack:
    return Ack(QUEUE, queue_number, [Slots(lease_id, slots)])


async def drain(replica: RaftReplica) -> list[bytes]:
    """Lease and ack until no message is ready. Return the bodies in order."""
    bodies: list[bytes] = []
    while True:
        try:
            leased = await replica.propose(lease())
        except NothingReady:  # a follower's leader says so
            return bodies
        if not leased.details:
            return bodies
        bodies += [message_format.unpack_message(message.data).body for message in leased.details]
        settled = await replica.propose(
            ack(leased.reply.queue_number, leased.reply.lease_id, list(range(len(leased.details))))
        )
        assert settled.reply.results == [bytes(len(leased.details))]
