"""A whole replica with scripted peers: a name counts only with the data folder that the configuration names."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from raftq.queues.replicated_machine import QueueMachine
from raftq.replication.clock_and_io_providers import Dependencies
from raftq.replication.members.peer_admission import PERMANENT
from raftq.replication.network.wire import PROTOCOL, Hello, Refusal
from raftq.replication.raft.journal import CONFIGURATION, NO_OP, Journal
from raftq.replication.raft.membership import Configuration, Member
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica_config import ReplicaConfig
from raftq.storage.environment import Environment
from tests.support.waiting import until

Message = dict[str, Any]

#: Five voters whose folders are known.
FIVE = Configuration({f"n{number}": Member(f"h:{number}", True, f"u{number}") for number in range(1, 6)})
#: The folder of n2 is to be exchanged; the new one is known; it votes.
VOID = FIVE.with_member("n2", Member("h:9", voter=False, void="u2"))
NAMED = FIVE.with_member("n2", Member("h:9", voter=False, uuid="new"))
EXCHANGED = FIVE.with_member("n2", Member("h:9", voter=True, uuid="new"))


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


def configured(configuration: Configuration) -> bytes:
    return CONFIGURATION + configuration.encode()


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


async def test_a_guest_with_the_name_of_a_voter_does_not_vote(tmp_path: Path) -> None:
    """To n3 the new folder of n2 is a guest: it may lead by a configuration that n3 does not have. But it is not the
    voter n2, which may have acknowledged entries that n3 lacks."""
    async with rig(tmp_path, "n3", (3, configured(FIVE)), (4, NO_OP)) as found:
        assert found.peers.connect(found.hello("n1", "u1", 2)) is None
        assert found.peers.connect(found.hello("n4", "u4", 2)) is None
        found.peers.connect(found.hello("n2", "new", 3))
        await found.canvass("n1", "n4")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n1")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n4")
        await until(lambda: found.replica.status().role == "leader")


async def test_a_new_folder_does_not_vote_when_its_configuration_is_truncated(tmp_path: Path) -> None:
    """n1 had the entry that gives n2 a new folder. Another leader overwrites it, so n2 is its old folder again."""
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(VOID))) as found:
        assert found.peers.connect(found.hello("n2", "new", 3)) is None
        for node in ("n4", "n5"):
            assert found.peers.connect(found.hello(node, f"u{node[1]}", 2)) is None
        await found.append("n4", 2, (4, NO_OP), term=4, commit=2)
        assert found.replica._raft.configuration == FIVE
        await found.canvass("n4", "n5")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n4")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n5")
        await until(lambda: found.replica.status().role == "leader")


async def test_an_old_folder_does_not_vote_when_one_append_replaces_it(tmp_path: Path) -> None:
    """n3 was away while n2 got a new folder. It is connected with the old one, and receives all steps at once: n2
    votes before and after them."""
    async with rig(tmp_path, "n3", (3, configured(FIVE))) as found:
        assert found.peers.connect(found.hello("n2", "u2", 2)) is None
        for node in ("n1", "n4"):
            assert found.peers.connect(found.hello(node, f"u{node[1]}", 2)) is None
        steps = [(3, configured(configuration)) for configuration in (VOID, NAMED, EXCHANGED)]
        await found.append("n1", 2, *steps, term=3, commit=5)
        assert found.replica._raft.configuration == EXCHANGED
        await found.canvass("n1", "n4")
        await until(lambda: found.replica.status().role == "candidate")
        asked = found.replica._raft.term
        await found.answer("vote_answer", asked, "n2", "n1")
        assert found.replica.status().role == "candidate"
        await found.answer("vote_answer", asked, "n4")
        await until(lambda: found.replica.status().role == "leader")


async def test_a_node_that_an_uncommitted_change_removes_may_lead(tmp_path: Path) -> None:
    """n1 has an entry that removes n5, and no other node has it. n5 leads, and must be admitted: otherwise n1 never
    learns that the entry was overwritten."""
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(FIVE.without("n5")))) as found:
        assert found.peers.connect(found.hello("n5", "u5", 2, term=4)) is None
        await found.append("n5", 2, (4, NO_OP), term=4, commit=3)
        assert found.replica._raft.configuration == FIVE


async def test_a_folder_that_an_uncommitted_change_replaces_may_lead(tmp_path: Path) -> None:
    async with rig(tmp_path, "n1", (3, configured(FIVE)), (3, configured(VOID))) as found:
        assert found.peers.connect(found.hello("n2", "u2", 2, term=4)) is None
        await found.append("n2", 2, (4, NO_OP), term=4, commit=3)
        assert found.replica._raft.configuration == FIVE


async def test_a_delayed_hello_does_not_exclude_a_node(tmp_path: Path) -> None:
    """The peer compares it with what the node acknowledged later."""
    with pytest.raises(AssertionError, match="but it had acknowledged 4"):  # noqa: PT012 - what the rig ends with
        async with rig(tmp_path, "n3", (1, configured(FIVE)), (1, NO_OP)) as found:
            last = found.replica.status().last_index
            found.peers.refuse("n2", Refusal("", final=True, config_index=PERMANENT, acknowledged=last))
            await found.taken_in()
            assert not found.replica._closed
            reason = f"the log of node n3 ends at {last}, but it had acknowledged {last + 1}"
            found.peers.refuse("n2", Refusal(reason, final=True, config_index=PERMANENT, acknowledged=last + 1))
            await until(lambda: found.replica._closed)


async def test_an_old_copy_of_a_folder_that_waits_to_be_added_ends(tmp_path: Path) -> None:
    """Other refusals only delay it: the peer may not know yet that it was added."""
    reason = "node n6 has an old copy of its data folder (start 2, seen 3)"
    with pytest.raises(AssertionError, match="has an old copy"):  # noqa: PT012 - what the rig ends with
        async with rig(tmp_path, "n6", join=True) as found:
            found.peers.refuse("n2", Refusal("it was removed", final=True, config_index=7))
            await found.taken_in()
            assert not found.replica._closed
            found.peers.refuse("n2", Refusal(reason, final=True, config_index=PERMANENT))
            await until(lambda: found.replica._closed)
