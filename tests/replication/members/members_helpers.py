from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.network.wire import PROTOCOL, Hello, Refusal
from raftq.replication.raft.journal import Journal
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.environment import Environment
from tests.support.waiting import until

Message = dict[str, Any]
#: Five voters whose folders are known.
FIVE = Configuration({f"n{number}": Member(f"h:{number}", True, f"u{number}") for number in range(1, 6)})


class Puppets:
    """Scripted peers with the interface of `Peers`."""

    def __init__(
        self,
        hello: Callable[[], Hello],
        _listen: str,
        *,
        on_message: Callable[[str, Message], None],
        on_connected: Callable[[str, Hello], None],
        on_disconnected: Callable[[str], None],
        on_bytes: Callable[[str], None],
        on_refused: Callable[[str, Refusal], None],
        on_work_lost: Callable[[str], None],
        admit: Callable[[Hello], Refusal | None],
        security: object = None,
        fallback_addresses: object = None,
    ) -> None:
        self.hello, self.say, self.refuse, self._admit = hello, on_message, on_refused, admit
        self._on_connected, self._on_disconnected = on_connected, on_disconnected
        self._members: dict[str, str] = {}
        self._hellos: dict[str, Hello] = {}
        self.sent: list[tuple[str, Message]] = []

    def dial_failures(self):
        return {}

    def connect(self, hello: Hello) -> Refusal | None:
        """A node says `hello`: as in Peers, an earlier connection under its name is replaced."""
        refusal = self._admit(hello)
        if refusal is None:
            if hello.node_id in self._hellos:
                self._cut(hello.node_id)
            self._hellos[hello.node_id] = hello
            self._on_connected(hello.node_id, hello)
        return refusal

    def _cut(self, node: str) -> None:
        del self._hellos[node]
        self._on_disconnected(node)

    def set_members(self, addresses: dict[str, str]) -> None:
        before, self._members = self._members, dict(addresses)
        for node, hello in list(self._hellos.items()):
            left = node in before and node not in addresses
            guest = node not in before and node not in addresses
            if left or (guest and self._admit(hello) is not None):
                self._cut(node)

    async def start(self) -> None:
        """There is no socket."""

    async def close(self) -> None:
        """Nothing is open."""

    def send(self, nodes: list[str], message: Message, *, lane: str = "main") -> list[str]:
        there = [node for node in nodes if node in self._hellos]
        self.sent += [(node, message) for node in there]
        return there

    def reachable(self, node: str) -> bool:
        return node in self._hellos

    def dialed_address(self, _node: str) -> None:
        """Scripted peers have no address."""

    def queued_bytes(self, _node: str, *, lane: str = "main") -> int:
        return 0

    def hello_of(self, node: str) -> Hello | None:
        return self._hellos.get(node)

    def asked(self, kind: str) -> set[str]:
        return {node for node, message in self.sent if message["type"] == kind}


class Rig:
    def __init__(self, replica: RaftReplica, peers: Puppets) -> None:
        self.replica, self.peers = replica, peers
        self.now = 100.0

    def hello(self, node: str, uuid: str, config_index: int, *, member: bool = True, term: int = 0) -> Hello:
        return Hello(
            protocol=PROTOCOL, cluster_id="test", node_id=node, node_uuid=uuid, boot=1, api_url="", version="0",
            peer_address=f"h:{node}", last_index=1 << 30, term=term, config_index=config_index, member=member,
        )  # fmt: skip

    async def taken_in(self) -> None:
        await until(
            lambda: not self.replica._inbox and self.replica._write_started_at is None and not self.replica._scheduled
        )

    async def append(self, leader: str, prev: int, *entries: tuple[int, bytes], term: int, commit: int) -> None:
        self.peers.say(
            leader,
            {
                "type": "append", "term": term, "round": 1, "prev_index": prev, "commit": commit, "compact": 0,
                "prev_term": self.replica._raft.journal.term_at(prev), "entries": list(entries), "wall": 0, "lease": 0,
            },
        )  # fmt: skip
        await self.taken_in()

    async def canvass(self, *granting: str) -> None:
        """It hears nobody, asks whether it could be elected, and is told so by `granting`."""
        self.now += 1
        await until(lambda: bool(self.peers.asked("prevote")))
        await self.answer("prevote_answer", self.replica._raft.term + 1, *granting)

    async def answer(self, kind: str, asked: int, *granting: str) -> None:
        message = {"type": kind, "term": self.replica._raft.term, "asked": asked, "granted": True}
        for node in granting:
            self.peers.say(node, message)
        await self.taken_in()


def fill(folder: Path, entries: list[tuple[int, bytes]]) -> None:
    """A folder with `entries` (term, command) from index 2 on, none of them applied."""
    environment = Environment(folder, map_bytes=1 << 28)
    journal = Journal(environment.log)
    for index, (term, command) in enumerate(entries, 2):
        journal.add(command, index, term)
    journal.set_term_and_vote(entries[-1][0], None)
    environment.log.append(journal.take_unstable(0))
    environment.close()


@asynccontextmanager
async def rig(folder: Path, name: str, *entries: tuple[int, bytes], **settings: Any) -> AsyncIterator[Rig]:
    """Start the replica `name` with the log `entries`, none of them known to be committed. Its clock stands still."""
    if entries:
        fill(folder, list(entries))
    found: list[Puppets] = []
    fatal: list[BaseException] = []
    made: list[Rig] = []

    def puppets(*args: Any, **kwargs: Any) -> Any:
        found.append(Puppets(*args, **kwargs))
        return found[-1]

    config = ReplicaConfig(
        node_id=name, cluster_id="test", node_uuid=f"u{name[1:]}", boot=1, members=FIVE.addresses(), peer_listen="",
        peer_address="", api_url="", version="0", disk_reserve_bytes=0, **settings,
    )  # fmt: skip
    environment = Environment(folder, map_bytes=1 << 28)
    replica = RaftReplica(
        config,
        environment,
        QueueMachine,
        on_fatal=fatal.append,
        dependencies=Dependencies(monotonic=lambda: made[-1].now if made else 100.0, wall=lambda: 1e9, peers=puppets),
    )
    made.append(Rig(replica, found[-1]))
    await replica.start()
    try:
        yield made[-1]
        assert not fatal, fatal
    finally:
        await replica.close()
        environment.close()
