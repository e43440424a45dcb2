"""Tracks from which data folders a node has copied its tables, so that a copy does not count as a second witness.

A snapshot also copies undetected damage. So its receiver records its *sources*: the uuid of the sender's folder, and
the sender's own sources. Nodes whose lineages (own folder and sources) overlap are one witness.

Invariants: the sources are stored atomically with the snapshot. They are dropped only when a later verification shows
that all voters agree with this node. They never affect elections, commits or the transfer of snapshots.
"""

from collections.abc import Mapping

import msgspec

from raftq.replication.extended_raft import ExtendedRaft
from raftq.replication.members.members import Members
from raftq.replication.peer_messages import DigestReport, SnapshotOffer, SourceFields, SourcesReport
from raftq.replication.raft import metadata_keys
from raftq.replication.registry import Registry, StoredState
from raftq.replication.verification_results import Verification, witnesses
from raftq.storage.log_format import Record


class _Copy(msgspec.Struct, frozen=True):
    #: Log index of the installed snapshot.
    index: int = 0
    sources: tuple[str, ...] = ()


class Lineage(StoredState):
    def __init__(self, raft: ExtendedRaft, members: Members, named: Mapping[str, bytes]) -> None:
        self._raft = raft
        self._members = members
        stored = named.get(metadata_keys.LINEAGE)
        self._copy = msgspec.msgpack.decode(stored, type=_Copy) if stored else _Copy()
        #: Peer -> the sources that it has last reported.
        self._reported: dict[str, list[str]] = {}
        #: Log index of an offered snapshot -> the lineages of all its senders. A download can outlast a leader.
        self._offered: dict[int, frozenset[str]] = {}

    def register(self, registry: Registry) -> None:
        """Call this before other handlers of these messages register, because they use `of`."""
        registry.in_cycle(self._on_report, DigestReport)
        registry.in_cycle(self._on_report, SnapshotOffer)
        registry.in_cycle(self._on_report, SourcesReport)
        registry.in_cycle(self._on_offer, SnapshotOffer)
        registry.store(self)

    def add_to(self, record: Record) -> None:
        record.named[metadata_keys.LINEAGE] = msgspec.msgpack.encode(self._copy)

    def fields(self) -> SourceFields:
        """Return the fields with which a message reports this node's sources."""
        return {"sources": list(self._copy.sources)} if self._copy.sources else {}

    def of(self, node: str) -> frozenset[str]:
        """Return the uuids of the node's own folder and of its sources."""
        hello = self._members.hello_of(node)
        sources = self._copy.sources if node == self._raft.id else self._reported.get(node, ())
        return frozenset([hello.node_uuid if hello else node, *sources])

    def witnesses_among(self, nodes: list[str]) -> list[list[str]]:
        return witnesses({node: self.of(node) for node in nodes})

    def _on_report(self, node: str, message: SourceFields) -> None:
        self._reported[node] = message.get("sources", [])

    def _on_offer(self, node: str, message: SnapshotOffer) -> None:
        offered = {index: each for index, each in self._offered.items() if index > self._raft.commit_index}
        self._offered = offered | {message["index"]: self.of(node).union(offered.get(message["index"], ()))}

    def before_install(self, index: int) -> dict[str, bytes]:
        """Record that the snapshot at `index` replaces the tables. Return the named values for the new log."""
        self._copy = _Copy(index, tuple(sorted(self._offered[index])))
        return {metadata_keys.LINEAGE: msgspec.msgpack.encode(self._copy)}

    def on_result(self, result: Verification) -> None:
        """Make this node a witness of its own if `result` shows that all voters agree with its copy."""
        own = self._raft.id
        outcomes = result.nodes
        if (
            self._copy.sources
            and result.index > self._copy.index
            and result.starts.get(own, "").startswith(f"{self._members.uuid_of(own)}/")
            and all(outcomes.get(node) == "equal" for node in (own, *self._raft.voters))
            and "undecided" not in outcomes.values()
        ):
            self._copy = _Copy()
            self.save(now=True)
