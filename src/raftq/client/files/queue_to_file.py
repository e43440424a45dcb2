"""`raftq read`: copies a queue into a file, one line per message, in order and exactly once, even if processes are
killed.

The reader checkpoints its state in a sidecar file. Invariant: up to the sidecar's `offset`, the file contains exactly
the lines for which an ack of this reader returned `done`. The reader works in turns. Each step of a turn is durable
before the next one starts:

1. saved: the sidecar has the turn number, which determines the request ids of the lease and of the ack.
2. leased: the queue has leased messages to this reader, or had none.
3. spooled: the lines are in the spool file.
4. saved: the sidecar has the receipts (`spooled`).
5. acked: the cluster has returned a status for each receipt.
6. appended: the lines with status `done` are in the file. The others are `gone`: another reader gets them.
7. saved: the sidecar has the new offset and the next turn number.
8. deleted: the side queues of the appended long lines are deleted.

If the reader is killed, the next process resumes from the sidecar:

- Without `spooled`, it repeats the lease request with the same request id. The cluster returns the messages that are
  still leased, or leases some now. The spool is rewritten, since none of its lines was acked. Side queues that still
  exist are deleted again. (If the turn number were not saved before the lease, the lines of a lost response would
  arrive after their lease had expired, and so out of order.)
- With `spooled`, it repeats the ack with the same request id. The cluster acks the messages now, or returns its cached
  reply, even if the lease has expired since. The file is truncated at `offset`, and the `done` lines are appended
  again.

If the lease expires before the ack, the lines are `gone` for this reader, and are read by the next process that leases
them. A line could be lost only if the reply to an ack had left the nodes' reply cache, after REPLY_CACHE_SECONDS. So an
older sidecar with `spooled` is refused, and the spool is kept.

A turn without lines also gets a new number, because a repeated lease request whose messages are settled stays empty.
"""

import asyncio
import contextlib
import math
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.connection.request_ids import unique_id
from raftq.client.errors import FileRefused, NotFound, OutcomeUnknown, is_missing
from raftq.client.files.line_format import NotALine
from raftq.client.files.output_file import OutputFile, SpooledLines, Spooler, check_output_is_new, check_spool, segments
from raftq.client.files.queue_identity import has_another_number
from raftq.client.files.sidecar import REPLY_CACHE_SECONDS, RESUME_SECONDS_MAX, Sidecar
from raftq.client.models import LeasedMessage
from raftq.client.validation import qualified_name, queue_name

#: Maximum number of lines per lease request, which is also the nodes' limit.
LINES_MAX = 1000
LEASE_SECONDS = 60.0
#: Maximum duration of one long poll. The checkpoint file is saved after each poll.
POLL_SECONDS = 5.0
#: Poll interval while the queue does not exist, or while none of its messages can be leased.
CHECK_SECONDS = 1.0


class ReadState(msgspec.Struct, kw_only=True, rename={"spooled": "held", "side_queues": "forget"}):
    format: int = 1
    #: The queue's name, qualified with its namespace: see `qualified_name`.
    queue: str
    cluster_id: str
    #: Random prefix of the request ids for this file.
    run: str
    turn: int = 0
    offset: int = 0
    lines: int = 0
    #: The last line of the file has no trailing `\\n`.
    open_line: bool = False
    #: Temporary queues that hold the pieces of oversized lines. Those lines are now in the file, so the queues are to
    #: be deleted.
    side_queues: list[str] = []
    spooled: SpooledLines | None = None
    saved_at: float = 0.0
    json_lines: bool = False
    #: The queue number in the id of a spooled message, or "".
    queue_number: str = ""


class FileReader:
    """Reads a queue into one file.

    until_empty: stop if no line has arrived for this many seconds and the queue is empty. Delayed messages and messages
    leased by others count as content, since they may become ready. None: read until `stop` is called.
    json_lines: write each message as a line of JSON. Otherwise write only the body, which must be a single line.
    acks_workflows: with `json_lines`, also read the steps of chains and the parts of batches, instead of stopping.
    progress: called with the number of bytes and lines in the file.
    reached: called with the name of each completed step. Tests use it to simulate crashes.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        path: Path,
        *,
        until_empty: float | None = None,
        lease_seconds: float = LEASE_SECONDS,
        lines_max: int = LINES_MAX,
        json_lines: bool = False,
        acks_workflows: bool = False,
        progress: Callable[[int, int], None] = lambda _offset, _lines: None,
        reached: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._client = client
        self._queue = queue_name(queue)
        self._path = path
        self._qualified_queue = qualified_name(client.namespace, queue)
        self._until_empty = math.inf if until_empty is None else until_empty
        self._lease_seconds = lease_seconds
        self._lines_max = lines_max
        self._progress = progress
        self._on_step = reached
        self._spool = path.with_name(path.name + ".raftq-read.lines")
        self._json_lines = json_lines
        self._spooler = Spooler(
            client, queue, self._spool, lease_seconds, json_lines=json_lines, acks_workflows=acks_workflows
        )
        self._stop = asyncio.Event()

    @property
    def sidecar_path(self) -> Path:
        return self._path.with_name(self._path.name + ".raftq-read")

    def stop(self) -> None:
        """Stop once the lines that are currently leased have been acked and appended to the file."""
        self._stop.set()

    async def run(self) -> ReadState:
        """Read the queue and return the final state.

        After an error, a later run resumes where this one stopped. Raises FileRefused and the client's errors.
        """
        if not self.sidecar_path.exists():
            check_output_is_new(self._path)
        cluster_id = (await self._client.cluster()).cluster_id
        with contextlib.closing(Sidecar(self.sidecar_path, ReadState)) as self._sidecar:
            self._state = self._load_state(cluster_id)
            with contextlib.closing(OutputFile(self._path)) as self._output:
                await self._resume()
                await self._read()
                self._spool.unlink(missing_ok=True)
                return self._state

    def _load_state(self, cluster_id: str) -> ReadState:
        state = self._sidecar.state
        if state is None:
            check_output_is_new(self._path)
            state = ReadState(
                queue=self._qualified_queue,
                cluster_id=cluster_id,
                run=unique_id(),
                json_lines=self._json_lines,
            )
            self._sidecar.save(state)
            self._on_step("saved")
        if (state.queue, state.cluster_id) != (self._qualified_queue, cluster_id):
            other = f"{self._path} has lines of {state.queue} in the cluster {state.cluster_id}"
            if state.spooled is not None:
                lines = f"the {len(state.spooled.receipts):,} lines in {self._spool}"
                doubt = f"{other}, and may lack {lines}, which may have been acked"
                raise FileRefused(f"{doubt}: continue with that queue, or keep these lines and choose another file")
            raise FileRefused(f"{other}: continue with that queue, or choose another file")
        if state.json_lines != self._json_lines:
            if state.offset or state.spooled:
                how = "with" if state.json_lines else "without"
                raise FileRefused(f"{self._path} was started {how} --json-lines: continue so, or choose another file")
            state = msgspec.structs.replace(state, json_lines=self._json_lines)
        return state

    async def _resume(self) -> None:
        """Finish the work of an earlier process that was interrupted: ack the lines that it had spooled, and append
        them to the file.
        """
        state = self._state
        spooled = self._state.spooled
        self._output.check(state.offset, sum(spooled.lengths) + len(spooled.lengths) if spooled else 0)
        if spooled is not None:
            if time.time() - state.saved_at > RESUME_SECONDS_MAX:
                lines = f"{self._spool} has {len(spooled.receipts):,} lines"
                doubt = f"{lines} that may have been acked, too long ago for the cluster to know"
                raise FileRefused(f"{doubt}: keep the lines that no other reader has, and choose another file")
            check_spool(spooled, self._spool)
            await self._settle(spooled)
        self._progress(self._state.offset, self._state.lines)
        await self._delete_side_queues()

    async def _read(self) -> None:
        idle_until = time.monotonic() + self._until_empty
        while not self._stop.is_set():
            if await self._turn(min(POLL_SECONDS, max(0.0, idle_until - time.monotonic()))):
                idle_until = time.monotonic() + self._until_empty
            elif time.monotonic() >= idle_until:
                if not await self._count_messages():
                    return
                await self._pause(CHECK_SECONDS)

    async def _turn(self, wait_seconds: float) -> bool:
        """Lease a set of lines, save them in the spool file, ack them, and append them to the output file.

        Return False if the queue had none.
        """
        leased = await self._lease(wait_seconds)
        self._on_step("leased")
        if not leased and self._stop.is_set():
            # The long poll that `stop` cancelled may still lease lines. Leave `turn` unchanged, so that the next run
            # repeats the request with the same id and gets those lines.
            return False
        try:
            spooled = await self._spooler.write(leased) if leased else None
        except NotALine as error:
            self._save(turn=self._state.turn + 1, side_queues=[])
            raise FileRefused(str(error)) from error
        if spooled is None:
            self._save(turn=self._state.turn + 1, side_queues=[])
            return bool(leased)
        self._on_step("spooled")
        try:
            self._output.check(self._state.offset, 0)
        except FileRefused:
            await self._client.release(self._queue, spooled.receipts)
            raise
        self._save(spooled=spooled, side_queues=[], queue_number=leased[0].id.partition("-")[0])
        await self._settle(spooled)
        await self._delete_side_queues()
        return True

    async def _lease(self, wait_seconds: float) -> list[LeasedMessage]:
        """Lease messages. Waits up to `wait_seconds` for the first one, or until `stop` is called."""
        lease = partial(
            self._client.lease,
            self._queue,
            max=self._lines_max,
            lease_seconds=self._lease_seconds,
            request_id=f"{self._state.run}-{self._state.turn}",
            request_seconds=REPLY_CACHE_SECONDS,
        )
        polling = asyncio.ensure_future(lease(wait_seconds=wait_seconds))
        stopping = asyncio.ensure_future(self._stop.wait())
        try:
            await asyncio.wait((polling, stopping), return_when=asyncio.FIRST_COMPLETED)
            return await (polling if polling.done() else lease())
        except (NotFound, OutcomeUnknown) as error:
            # The queue does not exist, which counts as empty. That is safe even if the response to an earlier attempt
            # was lost: any messages that the attempt leased were deleted with the queue.
            if not is_missing(error) and not is_missing(error.__cause__):
                raise
            await self._pause(min(wait_seconds, CHECK_SECONDS))
            return []
        finally:
            polling.cancel()
            stopping.cancel()

    async def _settle(self, spooled: SpooledLines) -> None:
        """Ack the lines in the spool file, and append those whose ack succeeded to the output file."""
        state = self._state
        request_id = f"{state.run}-{state.turn}.ack"
        try:
            results = await self._client.ack(
                self._queue, spooled.receipts, request_id=request_id, request_seconds=REPLY_CACHE_SECONDS
            )
        except NotFound as error:
            raise self._deletion_error(spooled) from error
        self._on_step("acked")
        acked = {result.receipt for result in results if result.status == "done"}
        if not acked and await self._is_new_queue(spooled.receipts):
            raise self._deletion_error(spooled)
        appended = segments(spooled, [receipt in acked for receipt in spooled.receipts])
        offset, open_line = self._output.append(state.offset, state.open_line, self._spool, appended)
        self._on_step("appended")
        lines = state.lines + len(acked)
        self._save(
            turn=state.turn + 1,
            offset=offset,
            open_line=open_line,
            lines=lines,
            side_queues=[name for receipt, name in spooled.side_queues.items() if receipt in acked],
            spooled=None,
        )
        self._progress(offset, lines)

    async def _is_new_queue(self, receipts: list[str]) -> bool:
        """Return whether the queue was created again, so that it has forgotten an earlier ack. A purge forgets none."""
        totals = (await self._client.stats(self._queue))["totals"]
        if totals["delivered"] < len(receipts):
            return True
        number = self._state.queue_number
        return not totals["removed"] and await has_another_number(self._client, self._queue, [number])

    def _deletion_error(self, spooled: SpooledLines) -> FileRefused:
        doubt = f"it is unknown whether the {len(spooled.receipts):,} lines in {self._spool} were acked before"
        return FileRefused(f"the queue {self._queue} was deleted, and {doubt}")

    async def _delete_side_queues(self) -> None:
        for name in self._state.side_queues:
            with contextlib.suppress(NotFound):
                await self._client.delete_queue(name)
            self._on_step("deleted")

    def _save(self, **changes: Any) -> None:
        self._state = msgspec.structs.replace(self._state, saved_at=time.time(), **changes)
        self._sidecar.save(self._state)
        self._on_step("saved")

    async def _pause(self, seconds: float) -> None:
        """Sleep for `seconds`, or until `stop` is called."""
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stop.wait(), seconds)

    async def _count_messages(self) -> int:
        """Return the number of messages in the queue, including delayed and leased ones."""
        try:
            stats = await self._client.stats(self._queue)
        except NotFound:
            return 0
        return int(stats["ready"] + stats["delayed"] + stats["leased"])
