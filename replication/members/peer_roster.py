"""Remembers the data folder of each node: its uuid, its starts, and what it has acknowledged.

The leader sends what it knows to the others, and its own index with each append, so they know it when the leader is
gone. `folders` compares it with what a node says when it connects.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import msgspec

from raftq.replication.network.wire import Hello


class RosterEntry(msgspec.Struct, array_like=True):
    uuid: str
    boot: int
    #: Highest committed index that the node has acknowledged.
    match: int = 0
    #: "": only the number of that start is known.
    boot_id: str = ""
    #: Highest term in which it has answered. It has not voted in a later one.
    term: int = 0


class Roster:
    def __init__(self, stored: bytes | None) -> None:
        self._entries = msgspec.msgpack.decode(stored, type=dict[str, RosterEntry]) if stored else {}
        #: Must be written with a commit of its own.
        self.dirty = False
        #: Should be written with the next commit.
        self.changed = False
        #: Should be sent to the other nodes.
        self.needs_broadcast = False

    def get(self, node: str) -> RosterEntry | None:
        return self._entries.get(node)

    def on_hello(self, hello: Hello) -> None:
        self.needs_broadcast = True  # it may have missed the last message
        known = self._entries.get(hello.node_id)
        if known is None or (known.uuid, known.boot, known.boot_id) != (hello.node_uuid, hello.boot, hello.boot_id):
            match, term = (known.match, known.term) if known and known.uuid == hello.node_uuid else (0, 0)
            self._entries[hello.node_id] = RosterEntry(hello.node_uuid, hello.boot, match, hello.boot_id, term)
            self.dirty = True

    def record_match(self, node: str, index: int) -> None:
        """`node` has acknowledged the committed entries up to `index`."""
        known = self._entries.get(node)
        if known is not None and index > known.match:
            known.match = index
            self.changed = self.needs_broadcast = True

    def record_term(self, node: str, term: int) -> None:
        """`node` has answered in `term`, so that term is on its disk."""
        known = self._entries.get(node)
        if known is not None and term > known.term:
            known.term = term
            self.changed = True

    def merge(self, others: dict[str, Any]) -> None:
        """Take over what the leader knows, except about other folders than those met here."""
        for node, (uuid, boot, match) in others.items():
            known = self._entries.setdefault(node, RosterEntry(uuid, 0))
            if known.uuid == uuid and (boot > known.boot or match > known.match):
                if boot > known.boot:
                    known.boot, known.boot_id = boot, ""
                known.match = max(match, known.match)
                self.changed = True

    def forget(self, nodes: Iterable[str]) -> None:
        """Forget nodes that were removed or get new folders. This is written together with that configuration."""
        for node in nodes:
            self.dirty |= self._entries.pop(node, None) is not None

    def export(self) -> dict[str, tuple[str, int, int]]:
        """Return the argument for `told` on the other nodes."""
        self.needs_broadcast = False
        return {node: (known.uuid, known.boot, known.match) for node, known in self._entries.items()}

    def encode(self) -> bytes:
        self.dirty = self.changed = False
        return msgspec.msgpack.encode(self._entries)
