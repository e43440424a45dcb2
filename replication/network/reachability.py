"""Logs rate-limited warnings while a peer is unreachable, with address and reason, and a line when it is reached again.

Nodes that start together briefly wait for each other, so the first warning comes after `FIRST_WARNING_SECONDS`. It is
repeated every `REPEAT_WARNING_SECONDS`, and immediately for a new reason.
"""

import asyncio
import re
import socket
from collections.abc import Sequence

import structlog

from raftq.replication.replica import DialFailure

FIRST_WARNING_SECONDS = 3.0
REPEAT_WARNING_SECONDS = 60.0
_REASONS_MAX = 10
#: The refusal of a node of another cluster, in the words of all releases. It speaks of the refused node as "it".
_OTHER_CLUSTER = re.compile(r"""^it refuses this node: "it belongs to cluster ('.*'), this node to ('.*')"$""")

_log = structlog.get_logger(__name__)


class Reachability:
    """Tracks and logs the failed connection attempts to one peer."""

    __slots__ = ("_due", "_failures", "_peer", "_reasons", "handshake_failures")

    def __init__(self, peer: str) -> None:
        self._peer = peer
        #: When to log the next warning that the peer is unreachable. None while the peer is reachable.
        self._due: float | None = None
        #: Failure reasons that were logged since the peer was last reached.
        self._reasons: set[str] = set()
        #: Address -> the last failure there, since the peer was last reached.
        self._failures: dict[str, DialFailure] = {}
        #: Address -> why the last handshake there failed, for the addresses at which a process responded.
        self.handshake_failures: dict[str, str] = {}

    def failed(self, address: str, reason: str, *, responded: bool = False, was_accepted: bool = False) -> None:
        """Record a failed connection attempt, and log it if a warning is due."""
        self._failures[address] = DialFailure(reason, was_accepted)
        if responded:
            self.handshake_failures[address] = _OTHER_CLUSTER.sub(r"its cluster_id is \2, not \1", reason)
        else:
            self.handshake_failures.pop(address, None)
        now = asyncio.get_running_loop().time()
        if self._due is None:
            self._due = now + FIRST_WARNING_SECONDS
        is_new = 0 < len(self._reasons) < _REASONS_MAX and reason not in self._reasons
        if now >= self._due or is_new:
            self._due = now + REPEAT_WARNING_SECONDS
            self._reasons.add(reason)
            _log.warning("cannot reach peer", peer=self._peer, address=address, reason=reason)

    def succeeded(self, address: str) -> None:
        if self._reasons:
            _log.info("peer reached", peer=self._peer, address=address)
            self._reasons.clear()
        self._due = None
        self._failures.clear()
        self.handshake_failures.clear()

    def last_failure(self, addresses: Sequence[str]) -> DialFailure | None:
        """Return the last failure at the peer's current addresses. An address at which a process listens says most."""
        failures = [self._failures[address] for address in addresses if address in self._failures]
        return max(failures, key=lambda failure: failure.was_accepted, default=None)


def reason(error: OSError | ValueError) -> str:
    """Return why a connection could not be made, and what to do."""
    match error:
        case socket.gaierror():
            return "the name does not resolve: correct the address, or the DNS of this machine"
        case ConnectionRefusedError():
            return "connection refused: start that node, or correct the address"
        case TimeoutError():
            return "no answer: look at that machine, its address and the firewalls"
        case _:
            return str(getattr(error, "strerror", None) or error)
