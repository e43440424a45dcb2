"""Remembers each node's data folder uuid, boot counter and acknowledged index, to detect wiped or rolled-back nodes.

The leader broadcasts its roster, and sends its own durable index with each AppendEntries, so that the followers have
this knowledge when the leader is gone. `peer_admission` compares the roster with the handshake of a connecting node.
"""

from collections.abc import Iterable

import msgspec

from raftq.replication.network.wire import Hello
from raftq.replication.peer_messages import AppendResponse, VoteResponse
from raftq.replication.raft import metadata_keys
from raftq.replication.registry import StoredState
from raftq.storage.log_format import Record


class RosterEntry(msgspec.Struct, array_like=True):
    uuid: str
    boot: int
    #: Highest committed index that the node has acknowledged.
    match: int = 0
    #: Unique id of the node's process start that had the start counter `boot`. Empty if only the counter is known.
    boot_id: str = ""
    #: Highest term in which the node has sent a response. It has not voted in a later term.
    term: int = 0


class Roster(StoredState):
    def __init__(self, stored: bytes | None) -> None:
        self._entries = msgspec.msgpack.decode(stored, type=dict[str, RosterEntry]) if stored else {}
        #: Minor changes happen with every entry, so they are stored at most once after each `allow_saving`.
        self._has_minor_changes = self._may_save = False
        #: True if the leader should send the roster to the other nodes.
        self.needs_broadcast = False

    def get(self, node: str) -> RosterEntry | None:
        return self._entries.get(node)

    def on_hello(self, hello: Hello) -> None:
        self.needs_broadcast = True  # the node that connects may have missed the last roster broadcast
        known = self._entries.get(hello.node_id)
        if known is None or (known.uuid, known.boot, known.boot_id) != (hello.node_uuid, hello.boot, hello.boot_id):
            match = term = 0
            if known and known.uuid == hello.node_uuid:
                match = known.match
                term = known.term
            self._entries[hello.node_id] = RosterEntry(hello.node_uuid, hello.boot, match, hello.boot_id, term)
            self.save(now=True)

    def record_match(self, node: str, index: int) -> None:
        """Record that `node` has acknowledged the committed entries up to `index`."""
        known = self._entries.get(node)
        if known is not None and index > known.match:
            known.match = index
            self._has_minor_changes = self.needs_broadcast = True
            if self._may_save:
                self.save(now=False)

    def on_response(self, node: str, message: AppendResponse | VoteResponse) -> None:
        """Record the term of a response from `node`, which proves that the term is on its disk."""
        known = self._entries.get(node)
        if known is not None and message["term"] > known.term:
            known.term = message["term"]
            self._on_minor_change()

    def merge(self, others: dict[str, tuple[str, int, int]]) -> None:
        """Merge the leader's roster into this one. Entries whose uuid differs from the one known here are ignored."""
        for node, (uuid, boot, match) in others.items():
            known = self._entries.setdefault(node, RosterEntry(uuid, 0))
            if known.uuid == uuid and (boot > known.boot or match > known.match):
                if boot > known.boot:
                    known.boot = boot
                    known.boot_id = ""
                known.match = max(match, known.match)
                self._on_minor_change()

    def forget(self, nodes: Iterable[str]) -> None:
        """Forget nodes that were removed or will get a new data folder.

        This is persisted together with that configuration change.
        """
        for node in nodes:
            if self._entries.pop(node, None) is not None:
                self.save(now=True)

    def export(self) -> dict[str, tuple[str, int, int]]:
        """Return the roster in the form that `merge` takes on the other nodes."""
        self.needs_broadcast = False
        return {node: (known.uuid, known.boot, known.match) for node, known in self._entries.items()}

    def allow_saving(self) -> None:
        """Let the next log record store minor changes. Call this once a second."""
        self._may_save = True
        if self._has_minor_changes:
            self.save(now=False)

    def _on_minor_change(self) -> None:
        self._has_minor_changes = True
        if self._may_save:
            self.save(now=False)

    def add_to(self, record: Record) -> None:
        record.named[metadata_keys.ROSTER] = self.encode()

    def encode(self) -> bytes:
        self.dirty = self.changed = self._has_minor_changes = self._may_save = False
        return msgspec.msgpack.encode(self._entries)
