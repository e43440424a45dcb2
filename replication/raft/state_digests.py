"""Computes and collects digests (hashes) of all nodes' tables at one log index, to check that the replicas agree.

A `TakeDigest` command in the log makes every node pause applying, write a checkpoint, and open a read transaction. A
thread hashes the tables in that transaction, and the node sends the digest to the others.

Invariants: a digest covers exactly the tables at its index. A node hashes one state at a time and keeps few other read
transactions open, because LMDB has a limited number of readers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from raftq.storage import digest
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageError

#: Maximum number of log indexes for which digests are remembered.
_INDEXES_MAX = 16
#: Maximum number of open read transactions that wait to be hashed, one for each requested digest. If there are more,
#: the oldest request is dropped.
_WAITING_MAX = 4


class Digests:
    def __init__(self, environment: Environment, node_id: str) -> None:
        self._environment, self._node_id = environment, node_id
        #: Log index of a requested digest. Applying pauses until a checkpoint has reached this index and `begin` was
        #: called.
        self.due: int | None = None
        self._results: dict[int, dict[str, str]] = {}
        #: One event for each running `gather` call. They are set when a digest arrives.
        self._changed: list[asyncio.Event] = []
        self._waiting: deque[digest.TablesState] = deque()
        self._hashing: asyncio.Task[None] | None = None
        #: Log index of the newest requested digest, until this node has computed or dropped it.
        self.newest: int | None = None

    def request(self, index: int) -> None:
        self.due = self.newest = index

    def reset(self) -> None:
        """Drop the pending digest request, because a snapshot has replaced the tables."""
        self.due = self.newest = None

    def begin(self, announce: Callable[[int, str], None], on_failure: Callable[[BaseException], None]) -> None:
        """Hash the tables in a thread, once the requested index is checkpointed.

        Then call `announce` with the index and the digest, or `on_failure` if the data cannot be read.
        """
        requested, self.due = self.due, None
        assert requested is not None
        state = digest.TablesState(self._environment)
        assert state.applied == requested, f"the digest at {requested} would be of {state.applied}"
        self._waiting.append(state)
        if len(self._waiting) > _WAITING_MAX:
            self._waiting.popleft().close()
        if self._hashing is None:
            self._hashing = asyncio.get_running_loop().create_task(self._hash(announce, on_failure))

    async def drain(self) -> None:
        """Drop the queued digests, and wait until no thread reads LMDB, so that it can be closed."""
        while self._waiting or self._hashing is not None:
            while self._waiting:
                self._waiting.popleft().close()
            if self._hashing is not None:
                await asyncio.wait([self._hashing])

    async def _hash(self, announce: Callable[[int, str], None], on_failure: Callable[[BaseException], None]) -> None:
        try:
            while self._waiting:
                state = self._waiting.popleft()
                result = await asyncio.to_thread(state.digest)
                if self.newest == state.applied:
                    self.newest = None
                announce(state.applied, result)
        except StorageError as error:
            on_failure(error)
        finally:
            self._hashing = None

    def record(self, node: str, index: int, hexadecimal: str) -> None:
        self._results.setdefault(index, {})[node] = hexadecimal
        while len(self._results) > _INDEXES_MAX:
            del self._results[min(self._results)]
        for event in self._changed:
            event.set()

    async def gather(self, index: int, nodes: list[str], within: float) -> dict[str, str | None]:
        """Return each node's digest at `index`, or None for a node that did not send it within `within` seconds."""
        event = asyncio.Event()
        self._changed.append(event)
        try:
            async with asyncio.timeout(within):
                while len(self._results.get(index, {})) < len(nodes):
                    event.clear()
                    await event.wait()
        except TimeoutError:
            pass
        finally:
            self._changed.remove(event)
        result = self._results.get(index, {})
        return {node: result.get(node) for node in nodes}
