"""`raftq write`: copies a file into a queue, one message per line, in order and exactly once, even if processes are
killed.

The writer checkpoints its state in a sidecar file. Invariant: the part of the file before the sidecar's `offset` is in
the queue. Every later chunk of lines is sent with a request id that depends only on the run id and the chunk number,
and its content depends only on the file and the offset. So a writer that resumes from an old sidecar sends the same
chunks with the same ids, and the nodes deduplicate them. The sidecar may be behind the queue, but never ahead of it.

What happens if the process is killed at each step of `FileWriter.run`:

- Before the first save: nothing was sent. The next process checks the file again, and starts with a new run id.
- Before a send: the next process sends the chunk.
- During or after a send: the next process sends the chunk again with the same id, so it is enqueued once.
- After the response: the same, until the next save, which follows within a second, or at an error.
- During a save: the sidecar has the old state or the new one, and both are correct.
- Between the parts of a long line: the parts are sent again with the same ids.
- After all parts: `parts_sent` is set, and only their pointer is sent again. A reader may already have deleted the side
  queue, and with it the request ids of the parts, so resending the parts would leave them there forever.
- After the last save: `finished` is set, so the next process writes nothing and says so. If the sidecar were deleted
  instead, the next process would write the whole file a second time.

To keep the order, one chunk is in flight at a time, while the next one is read. Nodes forget a request id after
REPLY_CACHE_SECONDS. An older sidecar is refused, since nobody can tell whether its last chunk arrived. A response
does not say whether it comes from the cache, so only a chunk that no earlier process can have sent renews that age.

The sidecar of a finished run has the size and the digest of its file. A changed file that begins with those bytes may
be a log that has grown, or a new export with the same lines. Only the user knows which, so `repeated` decides.
The digests of the first lines tell a rotated log from a truncated copy, which must not replace that sidecar.
"""

import asyncio
import codecs
import contextlib
import hashlib
import re
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Literal

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.connection.request_ids import unique_id
from raftq.client.errors import FileRefused, NotApplied, NotFound, RaftqError, Refused
from raftq.client.files.line_format import (
    LineFormat,
    Pointer,
    json_message,
    json_values,
    messages,
    pointer_message,
    side_queue,
    text_messages,
)
from raftq.client.files.queue_identity import has_another_number
from raftq.client.files.sidecar import REPLY_CACHE_SECONDS, RESUME_SECONDS_MAX, Sidecar
from raftq.client.files.source_file import Chunk, FileIdentity, Limits, LongLine, SourceFile
from raftq.client.models import Cluster, NewMessage
from raftq.client.validation import qualified_name, queue_name

#: Interval between checkpoints. After a crash, the chunks since the last checkpoint are sent again.
SAVE_SECONDS = 1.0
#: Maximum number of chunks between checkpoints, and an upper bound of it for releases without that limit.
SAVE_BATCHES = 50
_UNLIMITED_BATCHES = 10_000
#: By how much this machine's clock may be behind the time of a recovery point.
_CLOCK_MARGIN_SECONDS = 3600
#: A longer first line of a table is not taken for its header.
_HEADER_BYTES_MAX = 1024 * 1024
TABLE_SUFFIXES = (".csv", ".tsv")

#: What to do with the lines of the last run, if a changed file begins with all of them. None refuses the file.
Repeated = Literal["skip", "send"] | None


class WriteState(msgspec.Struct, kw_only=True):
    format: int = 1
    #: The queue's name, qualified with its namespace: see `qualified_name`.
    queue: str
    cluster_id: str
    #: Random prefix of the request ids of this run.
    run: str
    file: FileIdentity
    limits: Limits
    form: LineFormat = "bytes"
    #: Whether a `\r` at the end of a line and a byte-order mark stay out of the bodies.
    is_text: bool = False
    #: All bytes of the file before this offset are in the queue.
    offset: int = 0
    #: Sequence number of the chunk of lines that starts at `offset`. It is part of that chunk's request id.
    batch: int = 0
    #: Number of lines before `offset` that became messages in this run, and in the earlier runs that it continues.
    lines: int = 0
    skipped_lines: int = 0
    #: True if the line at `offset` is too long for one message, and all of its pieces are already in the temporary
    #: queue created for them. Only the message that points to that queue remains to be sent.
    parts_sent: bool = False
    #: No chunk from `batch` on was sent before this time. With `finished`: the time of completion.
    saved_at: float
    #: No chunk from this number on was sent. None in a sidecar written before 0.10.0.
    unsent_batch: int | None = None
    finished: bool = False
    #: SHA-256 of the whole file, which may change while its `FileIdentity` does not. Empty in old sidecars.
    digest: str = ""
    #: See `SourceFile.head_digests`. Empty in old sidecars.
    head_digests: list[str] = []
    #: The queue numbers in the ids of the messages: one for each partition, unless a purge has changed it.
    queue_numbers: frozenset[str] = frozenset()

    def after(self, offset: int, lines: int) -> WriteState:
        """Return the state after the chunk that ends at `offset` has been enqueued."""
        return msgspec.structs.replace(
            self, offset=offset, batch=self.batch + 1, lines=self.lines + lines, parts_sent=False
        )


class WriteResult(msgspec.Struct, frozen=True):
    lines: int
    #: File offset at which this process started. More than 0 if it resumed an earlier run.
    resumed_at: int
    #: An earlier run had already finished the file, so nothing was sent.
    already: bool = False
    #: False if `stop` was called before the end of the file.
    finished: bool = True
    #: The queue was purged, deleted or restored since the first line, perhaps before the lines were processed.
    queue_replaced: bool = False
    #: Number of lines at the start of the file that earlier runs had written. They are not counted in `lines`.
    skipped_lines: int = 0
    #: Size of the last line, if it was held back because it has no line end.
    held_bytes: int = 0


class FileWriter:
    """Writes one file into one queue.

    form: the format of the file's lines.
    is_text: move a `\\r` at the end of a line and a byte-order mark from the body into attributes.
    repeated: see `Repeated`. With "skip", the file may also grow during a run, and after an interrupted one.
    holds_last_line: leave a last line without `\\n` to a later run. It needs `repeated="skip"`.
    check: validates the file before anything is sent. A generator that yields periodically, and raises FileRefused if
    the file must not be sent.
    progress: called with the number of bytes that are in the queue.
    reached: called with the name of each completed step. Tests use it to simulate crashes.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        path: Path,
        *,
        limits: Limits | None = None,
        form: LineFormat = "bytes",
        is_text: bool = False,
        repeated: Repeated = None,
        holds_last_line: bool = False,
        check: Callable[[SourceFile], Iterator[None]] = lambda _: iter(()),
        save_seconds: float = SAVE_SECONDS,
        progress: Callable[[int], None] = lambda _: None,
        reached: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._client = client
        self._queue = queue_name(queue)
        self._path = path
        self._qualified_queue = qualified_name(client.namespace, queue)
        self._limits = limits or Limits()
        self._form = form
        self._is_text = is_text
        self._repeated = repeated
        self._holds_last_line = holds_last_line
        self._check = check
        self._save_seconds = save_seconds
        self._progress = progress
        self._on_step = reached
        self._stopping = False
        #: Whether this process has started a new run, which overwrites the checkpoint file.
        self.has_begun = False
        #: An earlier process may have sent the chunks before this number.
        self._first_new_batch = 0

    @property
    def sidecar_path(self) -> Path:
        return self._path.with_name(f"{self._path.name}.raftq-write-{self._qualified_queue}")

    def stop(self) -> None:
        """Stop after the current chunk of lines."""
        self._stopping = True

    async def run(self, *, again: bool = False) -> WriteResult:
        """Write the file into the queue. After an error, a later run resumes where this one stopped. Raises FileRefused
        and the client's errors.

        again: start from the beginning, even if the checkpoint file has a saved state.
        """
        with contextlib.closing(SourceFile(self._path, may_grow=self._repeated == "skip")) as self._source:
            cluster = await self._client.cluster()
            with contextlib.closing(Sidecar(self.sidecar_path, WriteState)) as self._sidecar:
                saved = self._sidecar.state
                held_bytes = await self._hold_last_line(saved) if self._holds_last_line else 0

                if saved is not None and not again and await self._has_grown_since_interruption(saved):
                    result = await self._run_on_grown_file(cluster, saved)
                else:
                    result = await self._run(cluster, again)
                return msgspec.structs.replace(result, held_bytes=held_bytes)

    async def _hold_last_line(self, saved: WriteState | None) -> int:
        """Leave out a last line without `\\n`, unless the last run has included it. Return the number of its bytes."""
        size = self._source.identity.size
        end = await asyncio.to_thread(self._source.last_line_start)
        if saved is not None and saved.file.size > end and await self._begins_with_file_of(saved):
            end = saved.file.size

        self._source.end_at(end)
        return size - end

    async def _has_grown_since_interruption(self, saved: WriteState) -> bool:
        may_have_grown = self._repeated == "skip" and not saved.finished and saved.file != self._source.identity
        return may_have_grown and await self._begins_with_file_of(saved)

    async def _run_on_grown_file(self, cluster: Cluster, saved: WriteState) -> WriteResult:
        """Finish the interrupted run with the chunks that it has begun, and then send the new lines in another run."""
        whole_file = self._source.identity
        self._source.identity = saved.file
        old_part = await self._run(cluster, again=False)
        if not old_part.finished:
            return old_part

        self._source.identity = whole_file
        new_part = await self._run(cluster, again=False)
        lines = old_part.lines + new_part.lines
        return msgspec.structs.replace(
            new_part, lines=lines, resumed_at=old_part.resumed_at, skipped_lines=old_part.skipped_lines
        )

    async def _run(self, cluster: Cluster, again: bool) -> WriteResult:
        cluster_id = cluster.cluster_id
        self._digest = await asyncio.to_thread(self._read_digest, self._source.identity.size)
        if not self._digest:
            if (saved := self._sidecar.state) is None:
                self.sidecar_path.unlink()
            elif not again and (saved.file, saved.cluster_id) == (self._source.identity, cluster_id):
                return WriteResult(saved.lines, 0, finished=False)
            return WriteResult(0, 0, finished=False)
        state = None if again else self._resume_state(cluster)
        is_replaced = state is not None and state.lines > 0 and await self._has_lost_lines(state)
        if state is not None and state.finished:
            # No error: scripts repeat the command for old files, whose lines were processed long before a purge.
            return WriteResult(
                state.lines, state.offset, already=True, queue_replaced=is_replaced, skipped_lines=state.skipped_lines
            )
        if state is not None and is_replaced:
            raise self._lost_lines_error(state)
        self._queue_numbers = frozenset[str]() if state is None else state.queue_numbers
        self._is_new = state is None
        #: The finished run that a new run replaces, unless that is to be forgotten.
        self._last_run = self._sidecar.state if self._is_new and not again else None
        if state is None:
            if (known_lines := self._lines_of_truncated_copy(cluster)) is not None:
                return WriteResult(0, 0, skipped_lines=known_lines)
            offset = await self._first_offset(cluster)
            if not await self._run_check():
                return WriteResult(0, 0, finished=False)
            state = self._begin(cluster_id, offset)
        else:
            unsent = state.unsent_batch
            self._first_new_batch = state.batch + _UNLIMITED_BATCHES if unsent is None else unsent
            self._save(state)
        resumed_at = state.offset
        self._progress(resumed_at)
        state, is_finished = await self._send_all(state)
        # A resumed run gets cached replies for chunks that a purge has removed since.
        is_replaced = is_finished and state.lines > 0 and await self._has_lost_lines(state)
        if is_replaced and not self._is_new:
            raise self._lost_lines_error(state)
        if is_finished:
            self._save(msgspec.structs.replace(state, finished=True, saved_at=time.time()))
        return WriteResult(
            state.lines, resumed_at, finished=is_finished, queue_replaced=is_replaced, skipped_lines=state.skipped_lines
        )

    def _lines_of_truncated_copy(self, cluster: Cluster) -> int | None:
        """Return the number of lines, if the file is a beginning of the last run. Raises FileRefused if in doubt."""
        last = self._last_run
        if last is None or self._repeated != "skip" or self._source.identity.size >= last.file.size:
            return None

        digests, is_whole_file = self._source.head_digests()
        if any(new != old for new, old in zip(digests, last.head_digests, strict=False)):
            return None
        if last.cluster_id != cluster.cluster_id and not self._was_recovered(last, cluster):
            return None

        if is_whole_file and len(digests) <= len(last.head_digests):
            return len(digests)
        doubt = f"is shorter than the file that was written into {self._queue} earlier, and may be its beginning"
        advice = "run the command again when the file is complete, or use --repeated send if its lines are new"
        raise FileRefused(f"{self._path} {doubt}: {advice}")

    async def _first_offset(self, cluster: Cluster) -> int:
        """Return the offset at which a new run begins. Raises FileRefused if it would repeat lines unasked."""
        last = self._last_run
        if last is None or self._repeated == "send" or not self._is_work(last.file.size):
            return 0
        if not await self._begins_with_file_of(last):
            return 0
        if last.cluster_id != cluster.cluster_id and not self._was_recovered(last, cluster):
            return 0

        count = last.skipped_lines + last.lines
        lines = "the line that was" if count == 1 else f"the {count:,} lines that were"
        repetition = f"{self._path} begins with {lines} written into {self._queue} earlier"
        offset = self._source.next_line_start(last.file.size)
        if offset is None:
            advice = "write the rest from another file, or add --repeated send to send all lines"
            raise FileRefused(f"{repetition}, but the last line was incomplete then: {advice}")
        if self._repeated is None:
            advice = "add --repeated skip to send only new lines, or --repeated send to send all"
            raise FileRefused(f"{repetition}: {advice}. If a program still appends to it, also add --last-line hold")
        return offset

    def _is_work(self, size: int) -> bool:
        """Return False if the first `size` bytes are only what any export begins with: a mark, or a table's header."""
        if size > _HEADER_BYTES_MAX:
            return True

        start = self._source.read(0, size).removeprefix(codecs.BOM_UTF8)
        is_header = self._path.suffix.lower() in TABLE_SUFFIXES and b"\n" not in start.rstrip()
        return bool(start) and (self._repeated == "skip" or not is_header)

    async def _begins_with_file_of(self, run: WriteState) -> bool:
        size = run.file.size
        is_possible = bool(run.digest) and size <= self._source.identity.size
        return is_possible and await asyncio.to_thread(self._read_digest, size) == run.digest

    def _lost_lines_error(self, state: WriteState) -> FileRefused:
        reason = f"was partly written into {self._queue} before that queue was purged, deleted or restored"
        return self._refusal(state, f"{reason}: check whether its lines were processed")

    def _read_digest(self, size: int) -> str:
        """Return the digest of the first `size` bytes, or "" if `stop` was called."""
        digest = hashlib.sha256()
        for block in self._source.blocks(size):
            if self._stopping:
                return ""
            digest.update(block)
        return digest.hexdigest()

    async def _has_lost_lines(self, state: WriteState) -> bool:
        """The counters also reveal a new cluster with the old id, whose queues may have the old numbers."""
        try:
            totals = (await self._client.stats(self._queue))["totals"]
        except NotFound:
            return True
        if totals["enqueued"] + totals["duplicates"] < state.lines:
            return True
        return await has_another_number(self._client, self._queue, state.queue_numbers)

    def _resume_state(self, cluster: Cluster) -> WriteState | None:
        """Return the saved state to resume from, or None to start from the beginning.

        Raises FileRefused if neither is safe.
        """
        state = self._sidecar.state
        if state is None:
            return None
        same_file = state.file == self._source.identity and state.digest in ("", self._digest)
        same_cluster = state.cluster_id == cluster.cluster_id
        if state.finished:
            return state if same_file and (same_cluster or self._was_recovered(state, cluster)) else None
        if not same_file:
            raise self._refusal(state, "has changed since a part of it was written: restore the old file")
        if not same_cluster:
            other = f"another cluster, {state.cluster_id}"
            raise self._refusal(state, f"is partly written into {other}: add the --url of that cluster")
        if (state.form == "messages") != (self._form == "messages"):
            how = "with" if state.form == "messages" else "without"
            raise self._refusal(state, f"was started {how} --json-lines: continue so")
        self._check_age(state)
        return state

    def _was_recovered(self, state: WriteState, cluster: Cluster) -> bool:
        """Return whether a failover has brought a finished file into this cluster. Raises FileRefused if in doubt."""
        points_ms = [item.point_ms for item in cluster.recoveries if item.old_cluster_id == state.cluster_id]
        if points_ms and state.saved_at + _CLOCK_MARGIN_SECONDS > min(points_ms) / 1000:
            reason = f"was written into {state.cluster_id} close to its recovery point, or after it"
            raise self._refusal(state, f"{reason}: check what the queue has")
        return bool(points_ms)

    def _check_age(self, state: WriteState) -> None:
        if time.time() - state.saved_at > RESUME_SECONDS_MAX:
            days = RESUME_SECONDS_MAX // 86_400
            raise self._refusal(state, f"was partly written more than {days} days ago: check what the queue has")

    def _refusal(self, state: WriteState, reason: str) -> FileRefused:
        written = f"at least {state.lines:,} lines were sent"
        return FileRefused(f"{self._path} {reason}, or start from the beginning with --again ({written})")

    async def _run_check(self) -> bool:
        """Validate the whole file with the `check` callback.

        Return False if `stop` was called first. Raises FileRefused.
        """
        checking = self._check(self._source)
        is_checked = False
        try:
            while not is_checked and not self._stopping:
                is_checked = await asyncio.to_thread(next, checking, True) is True
            return is_checked
        finally:
            if not is_checked and self._sidecar.state is None:
                self.sidecar_path.unlink()

    def _begin(self, cluster_id: str, offset: int) -> WriteState:
        last = self._last_run
        state = WriteState(
            queue=self._qualified_queue,
            cluster_id=cluster_id,
            run=unique_id(),
            file=self._source.identity,
            limits=self._limits,
            form=self._form,
            is_text=self._is_text,
            offset=offset,
            skipped_lines=last.skipped_lines + last.lines if last is not None and offset else 0,
            digest=self._digest,
            head_digests=self._source.head_digests()[0],
            saved_at=time.time(),
        )
        self._first_new_batch = 0
        self._save(state)
        self.has_begun = True
        return state

    def _abandon_run(self) -> None:
        """Forget a run that has enqueued nothing, so that the next one is free to use other options or another file."""
        if self._last_run is None:
            self.sidecar_path.unlink()
        else:
            self._sidecar.save(self._last_run)

    async def _send_all(self, state: WriteState) -> tuple[WriteState, bool]:
        """Return the saved state, and whether all lines are sent."""
        saved = time.monotonic()
        chunk = await asyncio.to_thread(self._source.read_chunk, state.offset, state.limits)
        while chunk is not None and not self._stopping:
            self._source.check_unchanged()
            if state.batch < self._first_new_batch:
                self._check_age(state)  # the process may have been suspended
            read_next = asyncio.to_thread(self._source.read_chunk, chunk.end, state.limits)
            try:
                lines, after = await asyncio.gather(self._send(state, chunk), read_next)
            except Exception as error:
                if isinstance(error, NotApplied) and self._is_new and not state.batch and isinstance(chunk, Chunk):
                    self._abandon_run()
                elif isinstance(error, RaftqError):
                    # The saved state of the same chunk may have `parts_sent`.
                    self._save(state if self._saved.batch < state.batch else self._saved, batches_ahead=1)
                raise
            self._on_step("answered")
            # The first queue number lets the next run notice a purge. A second one reveals a purge of a queue without
            # partitions, even if the token may not read messages. So both are saved at once.
            has_new_number = len(state.queue_numbers) < min(len(self._queue_numbers), 2)
            state = msgspec.structs.replace(state.after(chunk.end, lines), queue_numbers=self._queue_numbers)
            if state.batch >= self._first_new_batch:
                state.saved_at = time.time()
            self._progress(state.offset)
            is_due = time.monotonic() - saved >= self._save_seconds or state.batch >= self._saved.batch + SAVE_BATCHES
            if has_new_number or is_due:
                self._save(state)
                saved = time.monotonic()
            if has_new_number and not self._is_new and await self._has_lost_lines(state):
                raise self._lost_lines_error(state)
            chunk = after
        self._source.check_unchanged()
        if self._saved.batch < state.batch or chunk is not None:
            self._save(state, batches_ahead=0)
        return state, chunk is None

    async def _send(self, state: WriteState, chunk: Chunk | LongLine) -> int:
        """Enqueue one chunk of lines, or one line that exceeds the body size limit. Return the number of messages."""
        if new_messages := await self._build_messages(state, chunk):
            request_id = f"{state.run}-{state.batch}"
            try:
                sent = await self._client.enqueue(
                    self._queue, new_messages, request_id=request_id, request_seconds=REPLY_CACHE_SECONDS
                )
            except Refused as error:
                if (line := await asyncio.to_thread(self._refused_line, state, chunk, error)) is None:
                    raise
                detail = f"line {line} of {self._path}: {error.detail}"
                raise type(error)(error.status, error.fields | {"detail": detail}) from error
            # The original of a duplicate may be from before a purge.
            self._queue_numbers |= {each.id.partition("-")[0] for each in sent.messages if not each.duplicate}
        return len(new_messages)

    def _refused_line(self, state: WriteState, chunk: Chunk | LongLine, error: Refused) -> int | None:
        """Return the number of the line that the refusal is about, or None if it names no message."""
        found = re.match(r"messages\[(\d+)]", str(error.fields.get("field")))
        if found is None:
            return None
        offsets = [0]
        if isinstance(chunk, Chunk):
            offsets = [
                offset
                for offset, line in enumerate(chunk.lines)
                if state.form == "bytes" or json_values([line], at_start=not (chunk.offset or offset))
            ]
        index = int(found[1])
        return self._source.line_number(chunk.offset) + offsets[index] if index < len(offsets) else None

    async def _build_messages(self, state: WriteState, chunk: Chunk | LongLine) -> list[NewMessage]:
        if state.form == "messages":
            lines = (self._source.as_chunk(chunk) if isinstance(chunk, LongLine) else chunk).lines
            return [json_message(line) for line in json_values(lines, at_start=not chunk.offset)]

        if isinstance(chunk, LongLine):
            line = self._source.as_text(chunk) if state.is_text else chunk
            if line.line_bytes > state.limits.line_bytes:
                pointer = await self._send_parts(state, line)
                has_mark = line.has_mark and state.form == "bytes"
                return [pointer_message(pointer, open_end=line.open_end, has_mark=has_mark, has_cr=line.has_cr)]
            chunk = self._source.as_chunk(chunk)  # only its `\r` or its mark exceeds the limit

        lines = chunk.lines
        at_start = not chunk.offset
        open_end = chunk.open_end
        if state.form == "json":
            open_end = open_end and bool(json_values(lines[-1:], at_start=at_start))
            lines = json_values(lines, at_start=at_start)
            at_start = False

        if state.is_text:
            return text_messages(lines, at_start=at_start, open_end=open_end)
        return messages(lines, open_end=open_end)

    async def _send_parts(self, state: WriteState, line: LongLine) -> Pointer:
        """Send a line that exceeds the body size limit in pieces, into a temporary queue of its own (the side queue).

        Return the `Pointer` with which a reader finds the pieces.
        """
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

    def _save(self, state: WriteState, batches_ahead: int | None = None) -> None:
        """batches_ahead: how many chunks from `state.batch` on this process has sent, if it will send no more."""
        unsent = max(state.batch + (SAVE_BATCHES if batches_ahead is None else batches_ahead), self._first_new_batch)
        self._saved = msgspec.structs.replace(state, queue_numbers=self._queue_numbers, unsent_batch=unsent)
        self._sidecar.save(self._saved)
        self._on_step("saved")
