"""Raft with real journals on real environments. The test controls network, clock and crashes.

Each step of a cycle runs here one by one: messages are stepped, entries are applied, and what `Ready` names is sent,
written, and sent after that. A commit can be delayed, and a node can crash before or after it. A snapshot is only an
index, its term and the configuration there.
"""

import os
import random
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from raftq.replication.raft import membership
from raftq.replication.raft.journal import CONFIGURATION, NO_OP, Journal
from raftq.replication.raft.membership import Configuration
from raftq.replication.raft.progress import Flow, Timing
from raftq.replication.raft.raft import Raft
from raftq.storage.database import Database, u64
from raftq.storage.log_format import Record, delete
from tests.storage.data_folders import SmallSegments, save

Message = dict[str, Any]

#: Seeds of random faults. RAFTQ_SEEDS sets how many there are.
SEEDS = range(int(os.environ.get("RAFTQ_SEEDS", "12")))


#: Key of the configuration at the applied index, in the meta table.
MEMBERSHIP = "membership"


class Snapshot(NamedTuple):
    index: int
    term: int
    base: tuple[int, Configuration]


class TinySegments(SmallSegments):
    """Any few entries can be cut."""

    segment_bytes = 256


class Member:
    """`names` are the first members of the cluster: none for a node that waits to be added."""

    raft_class = Raft

    def __init__(
        self, name: str, names: list[str], folder: Path, clock: Any, dice: Any, flow: Flow | None = None
    ) -> None:
        self.name, self.names, self.folder = name, names, folder
        self._clock, self._dice, self._flow = clock, dice, flow
        self.applied: list[tuple[int, bytes]] = []
        self.up = False
        self.start()

    def start(self) -> None:
        self.environment = TinySegments(self.folder, map_bytes=1 << 28)
        self.journal = Journal(self.environment.log)
        self.raft = self.raft_class(
            self.name,
            self.base(),
            self.journal,
            applied=self.environment.applied(),
            clock=self._clock,
            rand=self._dice,
            timing=Timing(),
            flow=self._flow,
        )
        self.up = True

    def base(self) -> tuple[int, Configuration]:
        """The configuration at the durable applied index."""
        stored = self.environment.value(MEMBERSHIP)
        return membership.decode_base(stored) if stored else (0, membership.bootstrap(dict.fromkeys(self.names, "")))

    def crash(self) -> None:
        self.environment.close()
        self.up = False

    def commit(self) -> None:
        """Write at once, whether anything has changed or not. Messages are lost."""
        record = self.raft.ready(write=True).record
        assert record is not None
        self.write(record)

    def write(self, record: Record) -> None:
        """Write what Raft wants written, and the tables, durably."""
        self.environment.log.append(record)
        changed = {MEMBERSHIP: self.raft.memberships.encode()} if self.raft.memberships.dirty else {}
        save(self.environment, applied=self.raft.applied_index, **changed)
        self.raft.on_synced()

    def apply(self) -> None:
        raft = self.raft
        while raft.applied_index < raft.commit_index:
            command, index, _ = self.journal.entries(raft.applied_index + 1, 0, 1)[0]
            if command[:1] not in (NO_OP, CONFIGURATION):
                self.applied = [item for item in self.applied if item[0] < index] + [(index, command)]
            raft.applied_to(index)

    def snapshot(self) -> Snapshot:
        """Return the place of the last entry whose effect is on disk."""
        index = self.environment.applied()
        term = self.journal.term_at(index)
        assert term is not None
        return Snapshot(index, term, self.base())

    def install(self, snapshot: Snapshot) -> bool:
        """As the cycle does, between two commits; False when it is needless."""
        index, term, base = snapshot
        if index <= self.raft.commit_index or self.journal.term_at(index) == term:
            return False
        assert not self.journal.dirty
        values = {"applied": u64(index), MEMBERSHIP: msgspec.msgpack.encode(base)}
        Database(self.environment.incoming, map_bytes=1 << 28).close()
        self.environment.install(self.environment.incoming, values, (index, term))
        self.journal = Journal(self.environment.log)
        self.raft.on_snapshot_installed(self.journal, index, base)
        return True


class Network:
    """`seed` decides timeouts, and in tests of random faults everything else."""

    def __init__(self, folder: Path, size: int = 3, seed: int = 1, flow: Flow | None = None) -> None:
        self.random = random.Random(seed)
        self.now = 100.0
        self.folder, self._flow = folder, flow
        self.names = [f"n{number}" for number in range(1, size + 1)]
        self.members = {name: self._member(name, list(self.names)) for name in self.names}
        self.wire: list[tuple[str, str, Message]] = []
        self.cut: set[tuple[str, str]] = set()
        self.linked: set[tuple[str, str]] = set()
        self.committed: dict[int, tuple[int, bytes]] = {}
        self.leaders: dict[int, str] = {}
        #: (voter, term) -> whom it told that it has its vote.
        self.votes: dict[tuple[str, int], str] = {}
        #: Stopped as by SIGSTOP: nothing is stepped, and what is sent to them waits.
        self.paused: set[str] = set()
        for source in self.names:
            for target in self.names:
                self.link(source, target)

    def _member(self, name: str, names: list[str]) -> Member:
        return Member(name, names, self.folder / name, lambda: self.now, self.random.random, self._flow)

    def __getitem__(self, name: str) -> Member:
        return self.members[name]

    def add(self, name: str) -> None:
        """An empty node that waits to be added to the members. It is connected with all."""
        self.members[name] = self._member(name, [])
        self.names.append(name)
        for other in self.names:
            self.link(other, name)
            self.link(name, other)

    def change(self, name: str, configuration: Configuration) -> int:
        index = self[name].raft.change(configuration)
        self[name].raft.broadcast()
        return index

    def close(self) -> None:
        for member in self.members.values():
            if member.up:
                member.crash()
            shutil.rmtree(member.folder)

    def link(self, source: str, target: str) -> None:
        known = source == target or (source, target) in self.linked | self.cut
        if not known and self[source].up and self[target].up:
            self.linked.add((source, target))
            self[source].raft.connected(target)

    def unlink(self, source: str, target: str) -> None:
        """The connection breaks, and what is on it is lost."""
        if (source, target) in self.linked:
            self.linked.discard((source, target))
            self.wire = [item for item in self.wire if item[:2] != (source, target)]
            if self[source].up:
                self[source].raft.disconnected(target)

    def crash(self, name: str) -> None:
        self.paused.discard(name)
        self[name].crash()
        for other in self.names:
            self.unlink(other, name)
            self.unlink(name, other)

    def restart(self, name: str) -> None:
        self[name].start()
        for other in self.names:
            self.link(other, name)
            self.link(name, other)

    def isolate(self, name: str) -> None:
        for other in self.names:
            self.cut |= {(name, other), (other, name)}
            self.unlink(name, other)
            self.unlink(other, name)

    def heal(self) -> None:
        self.cut.clear()
        for source in self.names:
            for target in self.names:
                self.link(source, target)

    def post(self, queue: list[tuple[list[str], Message]], source: str) -> None:
        for nodes, message in queue:
            for node in nodes:
                self.check_promise(source, node, message)
            self.wire += [(source, node, message) for node in nodes if (source, node) in self.linked]
        queue.clear()

    def check_promise(self, source: str, target: str, message: Message) -> None:
        """Check that the promises in a message are on the disk of `source`, and that it votes once a term."""
        raft, journal = self[source].raft, self[source].journal
        kind, now = message["type"], message["term"] == raft.term
        if kind in ("vote", "vote_answer", "append_answer"):
            durable = self[source].environment.log.named.get("term", u64(0))
            assert message["term"] <= int.from_bytes(durable, "big") or message["term"] == 0, f"{source}: {message}"
        if kind == "vote_answer" and message["granted"]:
            assert self.votes.setdefault((source, message["asked"]), target) == target, f"{source} voted twice"
        if kind == "vote":
            assert self.votes.setdefault((source, message["term"]), source) == source, f"{source} voted twice"
        if kind == "append_answer" and message["ok"] and now:
            assert message["match"] <= journal.durable_index, f"{source} told what is not durable: {message}"

    def cycle(self, name: str, *, commit: bool = True) -> None:
        """One cycle of a member after it was stepped."""
        member = self[name]
        member.raft.maybe_commit()
        member.apply()
        if commit:
            ready = member.raft.ready()
            self.post(ready.messages, name)
            if ready.record is not None:
                member.write(ready.record)
            self.post(ready.after_sync, name)
        self.post(member.raft.outbox, name)
        self.check(name)

    def deliver(self, place: int = 0, *, commit: bool = True) -> None:
        source, target, message = self.wire.pop(place)
        if self[target].up:
            self[target].raft.contact(source)
            self[target].raft.step(source, message)
            self.cycle(target, commit=commit)

    def tick(self, seconds: float = 0.01, names: list[str] | None = None) -> None:
        self.now += seconds
        for name in names or self.names:
            if self[name].up and name not in self.paused:
                self[name].raft.tick()
                self[name].raft.update_compactable()
                self.cycle(name)

    def settle(self, seconds: float = 2.0) -> None:
        """Let time pass with every message delivered in order."""
        end = self.now + seconds
        while self.now < end:
            self.tick()
            while self.wire:
                self.deliver()

    @property
    def leader(self) -> str:
        """The one leader of the highest term."""
        leaders = [member for member in self.members.values() if member.up and member.raft.is_leader]
        return max(leaders, key=lambda member: member.raft.term).name

    def propose(self, name: str, payload: bytes) -> int:
        index = self[name].raft.propose(b"\0" + payload)
        self[name].raft.broadcast()
        return index

    def check(self, name: str) -> None:
        """Election safety, state machine safety, and what is committed never changes."""
        raft, journal = self[name].raft, self[name].journal
        if raft.is_leader:
            if raft.term not in self.leaders:
                self.check_complete(name)
            assert self.leaders.setdefault(raft.term, name) == name, f"two leaders in term {raft.term}"
        for index in range(max(journal.first_index, raft.commit_index - 20), raft.commit_index + 1):
            command, _, term = journal.entries(index, 0, 1)[0]
            if index == journal.first_index > 1:  # it may stand for what a snapshot replaced
                assert self.committed.get(index, (term, b""))[0] == term, f"{name} begins after another entry {index}"
                continue
            known = self.committed.setdefault(index, (term, command))
            assert known == (term, command), f"{name} committed another entry at {index}"

    def check_complete(self, name: str) -> None:
        """Leader completeness: a new leader has all that any node knows to be committed."""
        journal = self[name].journal
        for index, (term, _) in self.committed.items():
            if index >= journal.first_index:
                assert journal.term_at(index) == term, f"{name} leads without the committed entry {index}"

    def compact(self, name: str) -> None:
        """Cut the log as the cycle does."""
        member = self[name]
        delete(member.journal.compact(min(member.raft.compactable, member.environment.applied())))
