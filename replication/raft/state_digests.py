"""Computes and collects digests (hashes) of all nodes' tables at one log index, to check that the replicas agree.

A `TakeDigest` command in the log makes every node pause applying, write a checkpoint, and open a read transaction. A
thread hashes the tables in that transaction in small steps, and the node sends the digest to the others. The steps are
throttled, unless a client waits for the digest.

Invariants: a digest covers exactly the tables at its index. A node hashes one state at a time and keeps few other read
transactions open, because LMDB has a limited number of readers. LMDB cannot reuse pages while a transaction is
open, so a node drops a digest when its disk runs low. A digest for a repair goes on until it would fill the disk.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import structlog

from raftq.replication.long_read import LongRead
from raftq.replication.peer_messages import SourceFields
from raftq.replication.raft.metadata_keys import decode_clocks
from raftq.storage import digest
from raftq.storage.environment import Environment
from raftq.storage.errors import StorageError

#: Maximum number of log indexes for which digests are remembered.
_INDEXES_MAX = 16
#: Maximum number of open read transactions that wait to be hashed, one for each requested digest. If there are more,
#: the oldest request is dropped.
_WAITING_MAX = 4
#: A throttled digest pauses this many times as long as its last step took, within the two limits. A step takes longer
#: on a busy node, so the digest slows down there.
_PAUSE_FACTOR = 9
_PAUSE_SECONDS_MIN = 0.002
_PAUSE_SECONDS_MAX = 0.1
#: Number of chunks in one step of a digest that is not throttled.
_FAST_CHUNKS = 32
#: The throttle ends when this much disk space was used up, or kept from reuse, during a digest.
_THROTTLED_GROWTH_BYTES_MAX = 1 << 30
#: The throttle ends when a repair has waited this long. A throttled digest of 100 GB takes hours.
_REPAIR_WAIT_SECONDS = 60.0

_log = structlog.get_logger("raftq.replica")


class Digests:
    def __init__(self, environment: Environment, reserve_bytes: int) -> None:
        self._environment = environment
        self._reserve_bytes = reserve_bytes

        #: Called with (log index, cluster time of that entry) when this node has opened the tables for a digest.
        self.on_begin: Callable[[int, int], None] = lambda _index, _wall_ms: None
        #: Called with (node, log index, digest) for each digest, including this node's.
        self.on_digest: Callable[[str, int, str], None] = lambda _node, _index, _digest: None
        #: Called with (error, log index) if the tables cannot be read.
        self.on_failure: Callable[[StorageError, int], None] = lambda _error, _index: None
        #: Returns further fields for the message that announces this node's digest.
        self.extra_fields: Callable[[], SourceFields] = SourceFields

        #: Digests up to this log index are not throttled.
        self.hurried = 0
        #: Log index of the last digest that a repair needs, and the event loop's time since which the repair waits.
        self.required = 0
        self._required_at = 0.0
        self._is_draining = False

        #: Log index of a requested digest. Applying pauses until a checkpoint has reached this index and `begin` was
        #: called.
        self.due: int | None = None
        self._results: dict[int, dict[str, str]] = {}
        #: One event for each running `gather` call. They are set when a digest arrives.
        self._changed: list[asyncio.Event] = []
        self._waiting: deque[tuple[digest.TablesState, LongRead]] = deque()
        self._hashing: asyncio.Task[None] | None = None
        #: Log index of the newest requested digest, until this node has computed or dropped it.
        self.newest: int | None = None

    def request(self, index: int) -> None:
        self.due = self.newest = index

    def hurry(self, index: int) -> None:
        """Stop throttling the digests up to `index`, because a client waits for that one."""
        self.hurried = max(self.hurried, index)

    def require(self, index: int) -> None:
        """Keep working on the digest at `index` although the disk runs low, because a repair waits for it."""
        if index > self.required:
            self.required = index
            self._required_at = asyncio.get_running_loop().time()

    def reset(self) -> None:
        """Drop the pending digest request, because a snapshot has replaced the tables."""
        self.due = self.newest = None

    def begin(self, announce: Callable[[int, str], None]) -> None:
        """Hash the tables in a thread, once the requested index is checkpointed.

        Then call `announce` with the index and the digest.
        """
        requested = self.due
        self.due = None
        assert requested is not None

        state = digest.TablesState(self._environment)
        assert state.applied == requested, f"the digest at {requested} would be of {state.applied}"
        self.on_begin(requested, decode_clocks(self._environment.value("clocks")).wall_ms)

        self._waiting.append((state, LongRead(self._environment, self._reserve_bytes)))
        if len(self._waiting) > _WAITING_MAX:
            self._waiting.popleft()[0].close()
        if self._hashing is None:
            self._hashing = asyncio.get_running_loop().create_task(self._hash(announce))

    async def drain(self) -> None:
        """Drop all digests, and wait until no thread reads LMDB, so that it can be closed."""
        self._is_draining = True
        while self._waiting or self._hashing is not None:
            while self._waiting:
                self._waiting.popleft()[0].close()
            if self._hashing is not None:
                await asyncio.wait([self._hashing])
        self._is_draining = False

    async def _hash(self, announce: Callable[[int, str], None]) -> None:
        try:
            while self._waiting:
                state, read = self._waiting.popleft()
                try:
                    result = await self._hash_in_steps(state, read)
                except StorageError as error:
                    self.on_failure(error, state.applied)
                    result = None
                except (OSError, MemoryError) as error:  # these may pass, and say nothing about the data
                    _log.warning("the verification of the data was stopped", reason=repr(error))
                    result = None
                state.close()  # not `finally`: after a cancellation, the thread may still use the transaction

                if self.newest == state.applied:
                    self.newest = None
                if result is not None:
                    announce(state.applied, result)
        finally:
            self._hashing = None

    async def _hash_in_steps(self, state: digest.TablesState, read: LongRead) -> str | None:
        """Return the digest of `state`, or None if it was dropped."""
        loop = asyncio.get_running_loop()
        first_room = self._room_bytes()
        # A disk that is below its reserve already takes only leases and acks, and still gets a chance.
        growth_max = max(first_room // 2, self._reserve_bytes // 8)

        while not self._is_draining:
            growth = first_room - self._room_bytes()
            is_low = growth > growth_max or read.should_yield()
            if read.exhausts_disk() or (is_low and state.applied != self.required):
                _log.warning("the verification of the data was stopped, because it would fill the disk")
                break

            began = loop.time()
            is_fast = (
                state.applied <= self.hurried
                or max(growth, read.kept_bytes) > min(growth_max // 4, _THROTTLED_GROWTH_BYTES_MAX)
                or (state.applied <= self.required and began - self._required_at >= _REPAIR_WAIT_SECONDS)
            )
            chunks = _FAST_CHUNKS if is_fast else 1
            result = await asyncio.to_thread(state.step, chunks)
            if result is not None:
                return result

            if not is_fast:
                pause = _PAUSE_FACTOR * (loop.time() - began)
                await asyncio.sleep(min(max(pause, _PAUSE_SECONDS_MIN), _PAUSE_SECONDS_MAX))
        return None

    def _room_bytes(self) -> int:
        """Return the space for new records above the reserve."""
        return self._environment.free_bytes() + self._environment.reusable_bytes - self._reserve_bytes

    def record(self, node: str, index: int, hexadecimal: str) -> None:
        self._results.setdefault(index, {})[node] = hexadecimal
        while len(self._results) > _INDEXES_MAX:
            del self._results[min(self._results)]

        for event in self._changed:
            event.set()
        self.on_digest(node, index, hexadecimal)

    async def gather(self, index: int, nodes: list[str], within: float) -> dict[str, str | None]:
        """Return each node's digest at `index`, or None for a node that did not send it within `within` seconds."""
        event = asyncio.Event()
        self._changed.append(event)
        try:
            async with asyncio.timeout(within):
                while not self._results.get(index, {}).keys() >= set(nodes):
                    event.clear()
                    await event.wait()
        except TimeoutError:
            pass
        finally:
            self._changed.remove(event)

        result = self._results.get(index, {})
        return {node: result.get(node) for node in nodes}
