"""Logs rate-limited warnings while a peer is unreachable, with address and reason, and a line when it is reached again.

Nodes that start together briefly wait for each other, so the first warning comes after `FIRST_WARNING_SECONDS`. It is
repeated every `REPEAT_WARNING_SECONDS`, and immediately for a new reason.
"""

from __future__ import annotations

import asyncio
import socket

import structlog

FIRST_WARNING_SECONDS = 3.0
REPEAT_WARNING_SECONDS = 60.0
_REASONS_MAX = 10

_log = structlog.get_logger(__name__)


class Reachability:
    """Tracks and logs the failed connection attempts to one peer."""

    __slots__ = ("_due", "_peer", "_reasons")

    def __init__(self, peer: str) -> None:
        self._peer = peer
        #: When to log the next warning that the peer is unreachable. None while the peer is reachable.
        self._due: float | None = None
        #: Failure reasons that were logged since the peer was last reached.
        self._reasons: set[str] = set()

    def failed(self, address: str, reason: str) -> None:
        """Record a failed connection attempt, and log it if a warning is due."""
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
