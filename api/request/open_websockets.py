"""The registry of a node's open WebSockets.

It notifies them of leader changes and of shutdown, and closes each one when its token is revoked or expires.
"""

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import Protocol

from aiohttp import WSCloseCode

from raftq.api.interfaces import Node
from raftq.api.request import grants
from raftq.api.state.loop_throttle import LoopThrottle
from raftq.queues.features.tokens import TokenRecord

#: Interval between checks that the tokens of open WebSockets are still valid.
CHECK_SECONDS = 1.0


class OpenWebSocket(Protocol):
    """The members of a WebSocket that `OpenWebSockets` uses."""

    #: The token that the WebSocket was opened with. None if this node need not check it.
    token: TokenRecord | None

    def end(self, code: int, reason: str) -> None: ...

    def stop(self) -> None: ...

    def on_leader_change(self, leader: str | None) -> None: ...


class OpenWebSockets:
    def __init__(self, node: Node, throttle: LoopThrottle) -> None:
        self._node = node
        self._throttle = throttle
        self._open: set[OpenWebSocket] = set()
        self._timer: asyncio.TimerHandle | None = None

    def __len__(self) -> int:
        return len(self._open)

    def __iter__(self) -> Iterator[OpenWebSocket]:
        """Iterate over a copy, so that WebSockets may close during the iteration."""
        return iter(list(self._open))

    def add(self, websocket: OpenWebSocket) -> None:
        self._open.add(websocket)
        if websocket.token is not None:
            self._schedule_token_check()

    def discard(self, websocket: OpenWebSocket) -> None:
        self._open.discard(websocket)

    def stop(self) -> None:
        """Tell every WebSocket that the node is shutting down."""
        for websocket in self:
            self._throttle.call(websocket.stop)

    def on_leader_change(self, leader: str | None) -> None:
        """Tell every WebSocket that the leader or the term has changed."""
        for websocket in self:
            self._throttle.call(partial(websocket.on_leader_change, leader))

    def _schedule_token_check(self) -> None:
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(CHECK_SECONDS, self.check_tokens)

    def check_tokens(self) -> None:
        """Close the WebSockets whose token was revoked or has expired."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None
        for websocket in self:
            if websocket.token is not None:
                self._schedule_token_check()
                self.end_if_invalid(websocket)

    def end_if_invalid(self, websocket: OpenWebSocket) -> bool:
        """Close the WebSocket and return True if its token was revoked or has expired."""
        token = websocket.token
        if token is None or grants.is_valid(self._node, token):
            return False
        reason = "the token has expired" if grants.has_expired(self._node, token) else "the token was revoked"
        self._throttle.call(partial(websocket.end, WSCloseCode.POLICY_VIOLATION, reason))
        return True
