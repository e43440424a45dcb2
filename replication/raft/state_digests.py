"""Compares the tables of all nodes at one index.

A command in the log makes every node stop applying, commit, and take a read transaction. A thread hashes the tables in
it, and the node tells the others the digest.

Invariants: a digest is of exactly the tables at its index. A node hashes one state at a time and keeps few others open,
because LMDB has a limited number of readers.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

from raftq.storage import digest
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageError

#: Maximum number of indexes whose digests are remembered.
_INDEXES_MAX = 16
#: Maximum number of states that wait to be hashed. For one more, the oldest is dropped: its caller waits the longest.
_WAITING_MAX = 4


class Digests:
    def __init__(self, environment: Environment, node_id: str) -> None:
        self._environment, self._node_id = environment, node_id
        #: Index of a requested digest: apply nothing more until that is on disk and `begin` was called.
        self.due: int | None = None
        self._results: dict[int, dict[str, str]] = {}
        #: One for each caller of `gather`.
        self._changed: list[asyncio.Event] = []
        self._waiting: deque[digest.TablesState] = deque()
        self._hashing: asyncio.Task[None] | None = None
        #: Index of the newest requested digest, until this node has hashed or dropped it.
        self.newest: int | None = None

    def request(self, index: int) -> None:
        self.due = self.newest = index

    def reset(self) -> None:
        """Other tables take the place of those whose digest was requested."""
        self.due = self.newest = None

    def begin(self, announce: Callable[[int, str], None], on_failure: Callable[[BaseException], None]) -> None:
        """The requested state is on disk: hash it in a thread, and call `announce` with its index and digest, or
        `on_failure` if the data cannot be read."""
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
        """Drop what waits, and return when no thread reads the environment, so that it can be closed."""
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
        """Return the digest of each node at `index`, or None for a node that did not send it `within` seconds."""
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
