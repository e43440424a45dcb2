"""Writes a readable trace of a simulated run: one line per event, with time, node, role and term."""

from collections.abc import Callable, Mapping
from typing import Any

from raftq.chaos.simulation.event_loop import Scheduler
from raftq.replication.peer_messages import PeerMessage

#: The fields of a Raft message that the trace shows.
_TRACED_FIELDS = (
    "prev_index", "prev_term", "commit", "round", "ok", "match", "hint", "asked", "granted", "transfer",
    "last_index", "last_term", "index", "snapshot_term", "offset",
)  # fmt: skip


class Trace:
    def __init__(self, scheduler: Scheduler, write: Callable[[str], None] | None) -> None:
        self._scheduler = scheduler
        self._write = write
        self.on = write is not None
        #: Callback that returns the current role and term of a node. The simulation sets it.
        self.state: Callable[[str], tuple[str, int | str]] = lambda _node: ("", "")

    def line(self, node: str, text: str) -> None:
        if self._write is not None:
            role, term = self.state(node)
            self._write(f"{self._scheduler.now:10.6f}  {node:<4} {role:<9} {term:>4}  {text}")

    def message(self, node: str, source: str, message: PeerMessage) -> None:
        self.line(node, f"from {source}: {describe_message(message)}")


def describe_message(message: Mapping[str, Any]) -> str:
    fields = " ".join(f"{name}={message[name]}" for name in _TRACED_FIELDS if name in message)
    entries = message.get("entries")
    if entries:
        first = message["prev_index"] + 1
        fields += f" entries={first}..{first + len(entries) - 1} of terms {entries[0][0]}..{entries[-1][0]}"
    return f"{message['type']} term={message.get('term', '-')} {fields}"
