"""Lets a node catch up before it calls a token id unknown, because the token may be newer than the node's tables.

Anyone can send an unknown id. So all such requests share their reads: one is in flight at most, and a pause follows it.
"""

import asyncio
from contextlib import suppress
from typing import Final

from raftq.api.http.problems import Problem
from raftq.api.interfaces import Node
from raftq.replication.replica import ReplicaError

#: How long a request waits for its read.
WAIT_SECONDS = 3.0
_PAUSE_SECONDS: Final = 0.01


class TokenLookups:
    def __init__(self, node: Node) -> None:
        self._node = node
        #: The requests that wait for the next read. Each gets whether the read was confirmed. A read that is already in
        #: flight is of no use to them, because it may have begun before their token was created.
        self._waiting: set[asyncio.Future[bool]] = set()
        self._is_reading = False

    async def catch_up(self) -> None:
        """Wait until this node knows every token that was created before this call. Raises Problem 503."""
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiting.add(confirmed)
        if not self._is_reading:
            self._read()
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(WAIT_SECONDS):
                    if await confirmed:
                        return
        finally:
            self._waiting.discard(confirmed)
        detail = "This node does not know the token, and cannot ask a leader now whether it is new. Ask another node."
        raise Problem("no-leader", detail, retry_after=1)

    def _read(self) -> None:
        waiting = self._waiting
        self._waiting = set()
        self._is_reading = bool(waiting)
        if not waiting:
            return

        def finish(*, is_confirmed: bool) -> None:
            for future in waiting:
                if not future.done():
                    future.set_result(is_confirmed)
            asyncio.get_running_loop().call_later(_PAUSE_SECONDS, self._read)

        try:
            read = self._node.replica.read()
        except ReplicaError:
            finish(is_confirmed=False)
        else:
            read.add_done_callback(lambda done: finish(is_confirmed=not done.cancelled() and not done.exception()))
