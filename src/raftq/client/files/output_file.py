"""The files that `raftq read` writes: a spool file that holds leased lines until they are acked, and the output file.

For each lease request, the spool is rewritten from the start and fsynced before the sidecar (the checkpoint file)
refers to it (`SpooledLines`). It then stays unchanged until the sidecar no longer needs it. A process that resumes
after a crash verifies the spool before using it.

Up to the offset in the sidecar, the output file contains lines that were acked. Beyond that offset there can only be
lines from a reader that was killed while appending them. If another program has changed the file, the reader refuses to
continue instead of overwriting it.
"""

import os
import time
import zlib
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import BinaryIO, NamedTuple

import msgspec

from raftq.client.client import AsyncClient
from raftq.client.errors import FileRefused, NotFound
from raftq.client.files.line_format import NotALine, Pointer, check_is_line, to_json_line, to_line
from raftq.client.files.sidecar import write_all
from raftq.client.models import LeasedMessage
from raftq.common.fsync import sync_file, sync_folder

_BLOCK_BYTES = 1024 * 1024
#: A line that exceeds the body size limit is stored as several messages. This many of them are fetched, and held in
#: memory, at a time.
_PAGE_PARTS = 4


class SpooledLines(msgspec.Struct, kw_only=True):
    """Describes the spool file, which holds leased lines until they are acked: one line per receipt.

    Each length includes the line's `\\n`, if it has one.
    """

    receipts: list[str]
    lengths: list[int]
    #: Indexes of the lines that have no trailing `\\n`.
    open_ends: list[int]
    #: For each oversized line: the receipt of its message -> the temporary queue that holds its pieces. That queue is
    #: deleted after the ack.
    side_queues: dict[str, str]
    crc: int


class Segment(NamedTuple):
    """A byte range of consecutive lines in the spool file, which is copied to the output in one go."""

    start: int
    end: int
    #: The last line has no trailing `\\n`.
    open_end: bool


def segments(lines: SpooledLines, done: Sequence[bool]) -> Iterator[Segment]:
    """Yield the byte ranges in the spool file of all lines whose entry in `done` is true, merging adjacent lines.

    A line without a trailing `\\n` ends its range.
    """
    open_ends = set(lines.open_ends)
    start = position = 0
    for number, length in enumerate(lines.lengths):
        end = position + length
        if not done[number]:
            if position > start:
                yield Segment(start, position, False)
            start = end
        elif number in open_ends:
            yield Segment(start, end, True)
            start = end
        position = end
    if position > start:
        yield Segment(start, position, False)


def check_spool(lines: SpooledLines, spool: Path) -> None:
    """Raises FileRefused unless the spool file has the length and checksum that were saved in the
    checkpoint (`lines`).
    """
    crc = length = 0
    if spool.is_file():
        with spool.open("rb") as file:
            while block := file.read(_BLOCK_BYTES):
                crc = zlib.crc32(block, crc)
                length += len(block)
    if (crc, length) != (lines.crc, sum(lines.lengths)):
        count = f"{len(lines.lengths):,} leased lines"
        raise FileRefused(f"{spool} has changed or is missing: restore it, since it contains {count}")


class Spooler:
    """Writes leased messages as lines into the spool file, which holds them until they are acked.

    An oversized line is fetched in pieces from a separate queue, and the leases are extended meanwhile.
    """

    def __init__(
        self,
        client: AsyncClient,
        queue: str,
        spool: Path,
        lease_seconds: float,
        *,
        json_lines: bool,
        acks_workflows: bool,
    ) -> None:
        self._client = client
        self._queue = queue
        self._spool = spool
        self._lease_seconds = lease_seconds
        self._json_lines = json_lines
        self._acks_workflows = acks_workflows

    async def write(self, leased: Sequence[LeasedMessage]) -> SpooledLines | None:
        """Write the messages durably to the spool file. Return None if their lease has expired meanwhile.

        A message that cannot be written as a line is released, together with all messages after it. Raises NotALine if
        that is the first message, and FileRefused if pieces of an oversized line are missing although the lease is
        still valid.
        """
        leased = await self._valid_prefix(leased)
        self._receipts = [message.receipt for message in leased]
        # If the lease request was a retry, its leases may be about to expire. -inf makes `_extend_if_due` extend them
        # at its first call, when an oversized line is fetched.
        self._extended_at = float("-inf")
        writer = _SpoolWriter(self._spool)
        try:
            for message in leased:
                if not await self._add(writer, message):
                    await self._client.release(self._queue, self._receipts)
                    return None
            return writer.finish()
        finally:
            writer.close()

    async def _valid_prefix(self, leased: Sequence[LeasedMessage]) -> Sequence[LeasedMessage]:
        for index, message in enumerate(leased):
            try:
                check_is_line(message, json_lines=self._json_lines, acks_workflows=self._acks_workflows)
            except NotALine:
                await self._client.release(self._queue, [rest.receipt for rest in leased[index:]])
                if index:
                    return leased[:index]
                raise
        return leased

    async def _add(self, writer: _SpoolWriter, message: LeasedMessage) -> bool:
        added = to_json_line(message) if self._json_lines else to_line(message)
        if isinstance(added.content, Pointer):
            writer.add(added.prefix)
            if not await self._add_parts(writer, added.content, message.receipt):
                return False
            writer.add(added.suffix)
            writer.end(message.receipt, open_end=added.open_end, side_queue=added.content.side_queue)
        else:
            writer.add(added.prefix + added.content + added.suffix)
            writer.end(message.receipt, open_end=added.open_end)
        return True

    async def _add_parts(self, writer: _SpoolWriter, pointer: Pointer, receipt: str) -> bool:
        try:
            async for part in _parts(self._client, pointer):
                writer.add(part)
                await self._extend_if_due()
        except _PartsMissing as error:
            # A reader deletes the pieces of a line only after it has acked the message that points to them. If our
            # lease of that message is still valid, no other reader can have done so, and the pieces are really lost.
            [extended] = await self._client.extend(self._queue, [receipt], lease_seconds=self._lease_seconds)
            if extended.status == "done":
                give_up = f"to give up the line: raftq ack {self._queue} {receipt}"
                raise FileRefused(f"parts of a long line are missing in {pointer.side_queue} ({give_up})") from error
            return False
        return True

    async def _extend_if_due(self) -> None:
        if time.monotonic() - self._extended_at > self._lease_seconds / 3:
            await self._client.extend(self._queue, self._receipts, lease_seconds=self._lease_seconds)
            self._extended_at = time.monotonic()


class _PartsMissing(Exception):
    """Some pieces of an oversized line are missing from the temporary queue that should hold them."""


async def _parts(client: AsyncClient, pointer: Pointer) -> AsyncIterator[bytes]:
    """Yield the pieces of an oversized line in order, from the temporary queue that `pointer` names.

    The pieces are read without a lease, since this reader has leased the message that points to them. Raises
    _PartsMissing, possibly only after the last piece.
    """
    count = line_bytes = 0
    cursor: str | None = None
    while True:
        try:
            page = await client.peek(pointer.side_queue, limit=_PAGE_PARTS, cursor=cursor)
        except NotFound as error:
            raise _PartsMissing from error
        for message in page.messages:
            count += 1
            line_bytes += len(message.body)
            yield message.body
        cursor = page.cursor
        if cursor is None:
            break
    if (count, line_bytes) != (pointer.parts, pointer.line_bytes):
        raise _PartsMissing


class _SpoolWriter:
    """Appends lines to the spool file through a buffer. They are durable once `finish` has returned."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
        self._buffer = bytearray()
        self._lines = SpooledLines(receipts=[], lengths=[], open_ends=[], side_queues={}, crc=0)
        #: Number of bytes written so far for the current line.
        self._length = 0

    def add(self, data: bytes) -> None:
        """Append data to the current line."""
        self._buffer += data
        self._length += len(data)
        if len(self._buffer) >= _BLOCK_BYTES:
            self._flush()

    def end(self, receipt: str, *, open_end: bool, side_queue: str | None = None) -> None:
        """Finish the current line, and record its receipt and length."""
        if open_end:
            self._lines.open_ends.append(len(self._lines.lengths))
        else:
            self.add(b"\n")
        if side_queue is not None:
            self._lines.side_queues[receipt] = side_queue
        self._lines.receipts.append(receipt)
        self._lines.lengths.append(self._length)
        self._length = 0

    def finish(self) -> SpooledLines:
        self._flush()
        sync_file(self._fd)
        return self._lines

    def close(self) -> None:
        os.close(self._fd)

    def _flush(self) -> None:
        write_all(self._fd, self._buffer)
        self._lines.crc = zlib.crc32(self._buffer, self._lines.crc)
        self._buffer.clear()


def check_output_is_new(path: Path) -> None:
    """Raises FileRefused if the path is a non-empty file that `raftq read` did not create, or is not a regular file."""
    if path.exists() and not path.is_file():
        raise FileRefused(f"{path} is not a regular file, so it could not be continued after a crash: name a file")
    if path.exists() and path.stat().st_size:
        raise FileRefused(f"{path} already exists, and raftq read did not create it: choose another name")


class OutputFile:
    """The file into which a queue is read. The constructor opens or creates the file, and raises OSError."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        sync_folder(path.parent)

    def close(self) -> None:
        os.close(self._fd)

    def check(self, offset: int, spooled_bytes: int) -> None:
        """Raises FileRefused if the file was moved or replaced, or if its size is not between `offset` and
        `offset + spooled_bytes`.
        """
        stat = os.fstat(self._fd)
        changed = ""
        if not self.path.exists() or not os.path.samestat(stat, self.path.stat()):
            changed = f"{self.path} was moved or replaced while raftq read wrote it"
        elif not offset <= stat.st_size <= offset + spooled_bytes:
            changed = f"{self.path} has {stat.st_size:,} bytes, but raftq read wrote {offset:,}"
        if changed:
            raise FileRefused(f"{changed}: restore the file, or choose another name")

    def append(self, offset: int, open_line: bool, spool: Path, segments: Iterator[Segment]) -> tuple[int, bool]:
        """Truncate the file at `offset`, then durably append segments of the spool.

        Returns the new offset, and whether the last line lacks a trailing `\\n`. Such a line gets its `\\n` when more
        lines follow.

        open_line: the line before `offset` has no trailing `\\n`.
        """
        os.ftruncate(self._fd, offset)
        os.lseek(self._fd, offset, os.SEEK_SET)
        with spool.open("rb") as lines:
            for segment in segments:
                if open_line:
                    write_all(self._fd, b"\n")
                for block in _blocks(lines, segment.start, segment.end):
                    write_all(self._fd, block)
                open_line = segment.open_end
        sync_file(self._fd)
        return os.lseek(self._fd, 0, os.SEEK_CUR), open_line


def _blocks(file: BinaryIO, start: int, end: int) -> Iterator[bytes]:
    file.seek(start)
    while start < end:
        block = file.read(min(_BLOCK_BYTES, end - start))
        assert block, "the spool has become shorter since it was checked"
        start += len(block)
        yield block
