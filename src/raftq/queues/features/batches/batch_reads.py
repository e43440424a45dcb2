"""Read-only queries about batches: their progress, and the results of their parts."""

from itertools import islice
from typing import Final, Literal

from raftq.queues import keys
from raftq.queues.command_base import Reply
from raftq.queues.features.batches import cancellations, fail_fast, queues_with_parts
from raftq.queues.features.batches.batches import (
    BATCH_NAME,
    UNFINISHED,
    Batches,
    BatchRecord,
    dead_parts_key,
    decode_results,
    name_key,
    part_key,
)
from raftq.queues.leases import Settle
from raftq.queues.reads import Reads
from raftq.queues.records import MessagePosition

#: Maximum number of dead-letter queues that are reported for one batch.
_DEAD_LETTER_QUEUES_MAX: Final = 10


class BatchState(Reply, tag=28):
    """The state of a batch as clients see it. Times are wall time."""

    key: str
    number: int
    #: open: more parts may be added. closed: the batch waits for its parts. done: its follow-ups (`then`) were sent.
    #: failed: it was not closed in time. While its error callbacks wait for its parts, `ended_ms` is None.
    state: Literal["open", "closed", "done", "failed"]
    parts: int
    #: `left` is the number of the batch's jobs that have not finished. `dead` is how many of these are dead letters.
    left: int
    dead: int
    acked: int
    cancelled: int
    lost: int
    created_ms: int
    #: Time at which the batch fails unless it is closed first.
    fails_ms: int | None
    ended_ms: int | None
    created: bool = False


def state_of(number: int, record: BatchRecord, *, created: bool = False) -> BatchState:
    """Return the batch as clients see it."""
    running: Literal["open", "closed"] = "closed" if record.closed else "open"
    ended: Literal["done", "failed"] = "failed" if record.failed else "done"
    return BatchState(
        record.key,
        number,
        running if record.ended_ms is None and not record.failed else ended,
        *(record.parts, record.left, record.dead, record.acked, record.cancelled, record.lost, record.created_ms),
        record.due_ms if not record.closed and record.ended_ms is None else None,
        record.ended_ms,
        created,
    )


class BatchReads(Reads):
    """Queries about named batches."""

    __slots__ = ()

    def batch(self, key: str) -> BatchState | None:
        found = self._state.component(Batches).find(key)
        return None if found is None else state_of(*found)

    def batch_cancelled_by(self, key: str) -> str | None:
        """Return the name of the token that cancelled a batch ("" without tokens), or None if it was not cancelled."""
        number = self._state.component(Batches).number_of(key)
        return None if number is None else cancellations.cancelled_by(self._state, number)

    def batch_failure(self, key: str) -> fail_fast.FailureRecord | None:
        """Return the failure that has cancelled a batch, for as long as it is stored."""
        number = self._state.component(Batches).number_of(key)
        return None if number is None else fail_fast.find_failure(self._state, number)

    def batches(
        self,
        namespace: str | None,
        prefix: str = "",
        limit: int = 100,
        cursor: str | None = None,
        *,
        unfinished: bool = False,
    ) -> tuple[list[BatchState], str | None]:
        """Return a page of batches and the next cursor, like `queues`.

        With `unfinished`, return only running and failed batches.
        """
        namespace_prefix = "" if namespace is None else f"{namespace}/"
        names = UNFINISHED if unfinished else BATCH_NAME
        low = name_key(f"{namespace_prefix}{prefix}", names)
        high = low + b"\xff"
        if cursor is not None:
            low = max(low, name_key(f"{namespace_prefix}{cursor}", names) + b"\0")
        batches = self._state.component(Batches)
        numbers = [int.from_bytes(value, "big") for _, value in islice(self._state.txn.scan(low, high), limit + 1)]
        found = [state_of(number, batches.read(number)) for number in numbers[:limit]]
        return found, found[-1].key.removeprefix(namespace_prefix) if len(numbers) > limit else None

    def dead_letter_queues_of_batch(self, number: int, limit: int = _DEAD_LETTER_QUEUES_MAX) -> list[str]:
        """Return the keys of up to `limit` queues that contain dead letters for which the batch waits."""
        found = islice(self._state.txn.scan(dead_parts_key(number), dead_parts_key(number + 1)), limit)
        queues = [self.key_of(int.from_bytes(key[9:], "big")) for key, _ in found]
        return [key for key in queues if key is not None]

    def part_queues(self, key: str) -> list[str] | None:
        """Return the keys of the queues that have contained jobs of a batch, or an empty list for an unknown batch.

        Return None if the batch was created under an older machine version, which did not record these queues.
        """
        number = self._state.component(Batches).number_of(key)
        return [] if number is None else queues_with_parts.read(self._state, number)

    def batch_of(self, position: MessagePosition) -> str | None:
        """Return the key of the batch that a live message is a part of."""
        return next((batch for _, batch in self._state.component(Batches).named_parts(*position, 1)), "") or None

    def settles_parts(self, command: Settle) -> bool:
        """Return whether the command settles (for example acks or nacks) a message that belongs to a batch."""
        return self._state.component(Batches).has_parts(command.queue_number, command.leases)

    def keeps_results(self, number: int, now_ms: int) -> bool:
        """Return whether a completed batch still retains the results of its parts."""
        record = self._state.component(Batches).read(number)
        return record.ended_ms is not None and now_ms < keys.after(record.ended_ms, record.keep_ms)

    def batch_results(self, number: int, first: int, limit: int, bytes_max: int = 1024 * 1024) -> list[bytes]:
        """Return the results of up to `limit` jobs of a batch, starting at the job with the index `first`.

        A job without a result gives b"". The page ends early once its results reach `bytes_max`.
        """
        batches = self._state.component(Batches)
        results = [b""] * max(min(limit, batches.read(number).parts - first), 0)
        # A record holds consecutive results, and its key is the index of the first.
        low = part_key(number, first)
        high = part_key(number, first + len(results))
        low = next(iter(self._state.txn.keys(part_key(number, 0), low + b"\0", reverse=True)), low)
        for key, value in self._state.txn.scan(low, high):
            begin = int.from_bytes(key[9:], "big") - first
            for offset, result in enumerate(decode_results(value), begin):
                if 0 <= offset < len(results):
                    results[offset] = result
                    bytes_max -= len(result)
                    if bytes_max <= 0:
                        return results[: offset + 1]
        return results
