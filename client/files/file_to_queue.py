"""`FileWriter`: writes a file into a queue, line by line. The order is kept, and each line is written exactly once,
even if processes are killed.

Invariant: the part of the file before `offset` in the sidecar is in the queue. Every batch after it is sent with a
request id that depends only on the run and the number of the batch, and its content depends only on the file and the
offset. So a writer that continues from an old sidecar sends the same batches with the same ids, and nodes answer
repeated ones without enqueueing them again. The sidecar may be behind the queue, but never ahead of it.

What happens after a kill at each step of `FileWriter.run`:

before the first save    nothing was sent: the next process checks the file again, and starts with a new run id
before a send            the next process sends the batch
during or after a send   the next process sends the batch again, with the same id: it is in the queue once
after the answer         the same, until the next save, which follows within a second
during a save            the sidecar has the old state or the new one, and both are correct
between parts of a line  the parts are sent again with the same ids
after all parts          `parts_sent` is set: only their pointer is sent again. A reader may already have deleted the
side
                         queue with the ids of the parts, so sending them again would leave them there forever
after the last save      `finished` is set: the next process writes nothing and says so. If the sidecar were deleted
                         instead, the next process would write the whole file a second time

One batch is in flight at a time, to keep the order, while the next one is read. Nodes forget a request id after
KEEP_SECONDS. An older sidecar is refused, since nobody can tell whether its last batch arrived.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.errors import FileRefused, NotApplied
from raftq.client.files.line_format import (
    LineFormat,
    Pointer,
    json_message,
    json_values,
    messages,
    pointer_message,
    side_queue,
)
from raftq.client.files.sidecar import REPLY_CACHE_SECONDS, RESUME_SECONDS_MAX, Sidecar
from raftq.client.files.source_file import Chunk, FileIdentity, Limits, LongLine, SourceFile
from raftq.client.models import NewMessage
from raftq.client.validation import qualified_name, queue_name

#: Time between two saves. After a crash, batches since the last save are sent again.
SAVE_SECONDS = 1.0


class WriteState(msgspec.Struct, kw_only=True):
    format: int = 1
    #: With its namespace: see `qualified_name`.
    queue: str
    cluster_id: str
    #: Random prefix of the request ids of this run.
    run: str
    file: FileIdentity
    limits: Limits
    form: LineFormat = "bytes"
    #: All bytes before this are in the queue.
    offset: int = 0
    #: Number of the batch at `offset`.
    batch: int = 0
    #: Number of lines before `offset` that became messages.
    lines: int = 0
    #: The batch at `offset` is a long line, and all of its parts are in the side queue.
    parts_sent: bool = False
    saved_at: float
    finished: bool = False

    def after(self, offset: int, lines: int) -> WriteState:
        """Return the state after the batch that ends at `offset`."""
        return msgspec.structs.replace(
            self, offset=offset, batch=self.batch + 1, lines=self.lines + lines, parts_sent=False, saved_at=time.time()
        )


class WriteResult(msgspec.Struct, frozen=True):
    lines: int
    #: Offset at which this process started. More than 0 if an earlier one was stopped.
    resumed_at: int
    #: An earlier run had already finished the file, so nothing was sent.
    already: bool = False
    #: False: `stop` was called before the end.
    finished: bool = True


class FileWriter:
    """Writes one file into one queue.

    form: what the lines of the file are.
    check: yields while it checks a file of which nothing was sent yet. Raises FileRefused if nothing may be sent.
    progress: called with the number of bytes that are in the queue.
    reached: called with the name of each completed step. Tests simulate crashes there.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        path: Path,
        *,
        limits: Limits | None = None,
        form: LineFormat = "bytes",
        check: Callable[[SourceFile], Iterator[None]] = lambda _: iter(()),
        save_seconds: float = SAVE_SECONDS,
        progress: Callable[[int], None] = lambda _: None,
        reached: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._client, self._queue, self._path = client, queue_name(queue), path
        self._qualified_queue = qualified_name(client.namespace, queue)
        self._limits, self._form, self._check = limits or Limits(), form, check
        self._save_seconds = save_seconds
        self._progress, self._on_step = progress, reached
        self._stopping = False

    @property
    def sidecar_path(self) -> Path:
        return self._path.with_name(f"{self._path.name}.raftq-write-{self._qualified_queue}")

    def stop(self) -> None:
        """End after the present batch."""
        self._stopping = True

    async def run(self, *, again: bool = False) -> WriteResult:
        """Write the file. After an error, a later run continues. Raises FileRefused and the errors of the client.

        again: start from the beginning, even if the sidecar has a state."""
        with contextlib.closing(SourceFile(self._path)) as self._source:
            cluster_id = (await self._client.cluster()).cluster_id
            with contextlib.closing(Sidecar(self.sidecar_path, WriteState)) as self._sidecar:
                return await self._run(cluster_id, again)

    async def _run(self, cluster_id: str, again: bool) -> WriteResult:
        state = None if again else self._resume_state(cluster_id)
        if state is not None and state.finished:
            return WriteResult(state.lines, state.offset, already=True)
        self._is_new = state is None
        if state is None:
            if not await self._run_check():
                return WriteResult(0, 0, finished=False)
            state = self._begin(cluster_id)
        resumed_at = state.offset
        self._progress(resumed_at)
        state = await self._send_all(state)
        return WriteResult(state.lines, resumed_at, finished=state.finished)

    def _resume_state(self, cluster_id: str) -> WriteState | None:
        """Return the state to continue from, or None to start from the beginning. Raises FileRefused if neither is
        safe."""
        state = self._sidecar.state
        if state is None:
            return None
        same_file, same_cluster = state.file == self._source.identity, state.cluster_id == cluster_id
        if state.finished:
            return state if same_file and same_cluster else None
        if not same_file:
            raise self._refusal(state, "has changed since a part of it was written: restore the old file")
        if not same_cluster:
            other = f"another cluster, {state.cluster_id}"
            raise self._refusal(state, f"is partly written into {other}: add the --url of that cluster")
        if (state.form == "messages") != (self._form == "messages"):
            how = "with" if state.form == "messages" else "without"
            raise self._refusal(state, f"was started {how} --json-lines: continue so")
        if time.time() - state.saved_at > RESUME_SECONDS_MAX:
            days = RESUME_SECONDS_MAX // 86_400
            raise self._refusal(state, f"was partly written more than {days} days ago: check what the queue has")
        return state

    def _refusal(self, state: WriteState, reason: str) -> FileRefused:
        written = f"{state.lines:,} lines are written"
        return FileRefused(f"{self._path} {reason}, or start from the beginning with --again ({written})")

    async def _run_check(self) -> bool:
        """Return False if `stop` was called before the whole file was checked. Raises FileRefused."""
        checking, is_checked = self._check(self._source), False
        try:
            while not is_checked and not self._stopping:
                is_checked = await asyncio.to_thread(next, checking, True) is True
            return is_checked
        finally:
            if not is_checked and self._sidecar.state is None:
                self.sidecar_path.unlink()

    def _begin(self, cluster_id: str) -> WriteState:
        state = WriteState(
            queue=self._qualified_queue,
            cluster_id=cluster_id,
            run=secrets.token_hex(16),
            file=self._source.identity,
            limits=self._limits,
            form=self._form,
            saved_at=time.time(),
        )
        self._save(state)
        return state

    async def _send_all(self, state: WriteState) -> WriteState:
        saved = time.monotonic()
        chunk = await asyncio.to_thread(self._source.read_chunk, state.offset, state.limits)
        while chunk is not None and not self._stopping:
            self._source.check_unchanged()
            read_next = asyncio.to_thread(self._source.read_chunk, chunk.end, state.limits)
            try:
                lines, after = await asyncio.gather(self._send(state, chunk), read_next)
            except NotApplied:
                if self._is_new and not state.batch and isinstance(chunk, Chunk):
                    self.sidecar_path.unlink()  # nothing was written: the next run may use other limits
                raise
            self._on_step("answered")
            state = state.after(chunk.end, lines)
            self._progress(state.offset)
            if time.monotonic() - saved >= self._save_seconds:
                self._save(state)
                saved = time.monotonic()
            chunk = after
        self._source.check_unchanged()
        state = msgspec.structs.replace(state, finished=chunk is None)
        self._save(state)
        return state

    async def _send(self, state: WriteState, chunk: Chunk | LongLine) -> int:
        """Return the number of messages."""
        if new_messages := await self._build_messages(state, chunk):
            request_id = f"{state.run}-{state.batch}"
            await self._client.enqueue(
                self._queue, new_messages, request_id=request_id, request_seconds=REPLY_CACHE_SECONDS
            )
        return len(new_messages)

    async def _build_messages(self, state: WriteState, chunk: Chunk | LongLine) -> list[NewMessage]:
        if state.form == "messages":
            lines = (self._source.as_chunk(chunk) if isinstance(chunk, LongLine) else chunk).lines
            return [json_message(line) for line in json_values(lines, at_start=not chunk.offset)]
        if isinstance(chunk, LongLine):
            return [pointer_message(await self._send_parts(state, chunk), open_end=chunk.open_end)]
        if state.form == "bytes":
            return messages(chunk.lines, open_end=chunk.open_end)
        last = json_values(chunk.lines[-1:], at_start=not chunk.offset)
        return messages(json_values(chunk.lines, at_start=not chunk.offset), open_end=chunk.open_end and bool(last))

    async def _send_parts(self, state: WriteState, line: LongLine) -> Pointer:
        """Send the parts of a long line into its side queue, and return the pointer to them."""
        queue = side_queue(self._queue, state.run, state.batch)
        if not state.parts_sent:
            for number, part in enumerate(self._source.parts(line, state.limits.part_bytes)):
                request_id = f"{state.run}-{state.batch}.{number}"
                new_messages = messages([part], open_end=False)
                await self._client.enqueue(
                    queue, new_messages, request_id=request_id, request_seconds=REPLY_CACHE_SECONDS
                )
                self._on_step("part")
            self._source.check_unchanged()
            self._save(msgspec.structs.replace(state, parts_sent=True))
        return Pointer(queue, -(-line.line_bytes // state.limits.part_bytes), line.line_bytes)

    def _save(self, state: WriteState) -> None:
        self._sidecar.save(state)
        self._on_step("saved")
