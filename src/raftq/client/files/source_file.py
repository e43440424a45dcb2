"""Reads the input file of `raftq write` in chunks of lines, one chunk per enqueue request.

A chunk depends only on the file, the offset and the limits. So after a crash, a writer that knows the offset can send
exactly the same chunk again. Lines end with `\\n` and may contain any other bytes, including `\\r`. They are not
decoded.
"""

import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from raftq.client.errors import FileRefused

_EDGE_BYTES = 64 * 1024
_SCAN_BYTES = 1024 * 1024
_BLOCK_BYTES = 1024 * 1024


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Size limits for splitting the file into chunks of lines, one per request.

    They are saved in the checkpoint file, so that another version of raftq resumes with the same chunk boundaries.
    """

    batch_lines: int = 1000
    #: The nodes' limit for a message body, and the maximum size of a chunk of lines. A longer line is sent as several
    #: messages of up to `part_bytes` each.
    line_bytes: int = 1024 * 1024
    part_bytes: int = 512 * 1024


class FileIdentity(msgspec.Struct, frozen=True):
    """Identifies a file by its size, modification time and content.

    A restored copy with the same time counts as the same file.
    """

    size: int
    mtime_ns: int
    #: Digest of the first and the last 64 KiB.
    digest: str


class Chunk(msgspec.Struct, frozen=True):
    """The complete lines between the byte offsets `offset` and `end`, without their `\\n`."""

    offset: int
    end: int
    lines: list[bytes]
    #: The last line has no trailing `\\n`, because the file ends there.
    open_end: bool


class LongLine(msgspec.Struct, frozen=True):
    """The position of a line that is too long for one message body: from byte `offset` to `end`, including its `\\n`.

    The content is not stored here, but read from the file piece by piece.
    """

    offset: int
    end: int
    open_end: bool

    @property
    def line_bytes(self) -> int:
        return self.end - self.offset - (not self.open_end)


class SourceFile:
    """The input file. The constructor opens it, and raises OSError, or FileRefused if it is not a regular file."""

    def __init__(self, path: Path) -> None:
        self.path = path
        # Without O_NONBLOCK, opening a named pipe would block until another program opens it for writing.
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            if not path.is_file():
                raise FileRefused(f"{path} is not a regular file, so it could not be read again after a crash")
            self.identity = self._identify()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def check_unchanged(self) -> None:
        """Raises FileRefused if the file has changed since it was opened."""
        stat = os.fstat(self._fd)
        if (stat.st_size, stat.st_mtime_ns) != (self.identity.size, self.identity.mtime_ns):
            raise FileRefused(
                f"{self.path} has changed while it was written into the queue: write a copy of it instead"
            )

    def blocks(self) -> Iterator[bytes]:
        """Yield the whole content."""
        for offset in range(0, self.identity.size, _BLOCK_BYTES):
            yield os.pread(self._fd, _BLOCK_BYTES, offset)

    def line_number(self, offset: int) -> int:
        """Return the number of the line that starts at `offset`, counted from 1."""
        starts = range(0, offset, _BLOCK_BYTES)
        return 1 + sum(os.pread(self._fd, min(_BLOCK_BYTES, offset - start), start).count(b"\n") for start in starts)

    def read_chunk(self, offset: int, limits: Limits) -> Chunk | LongLine | None:
        """Return the chunk of lines, or the long line, that starts at `offset`. Return None at the end of the file."""
        block = os.pread(self._fd, limits.line_bytes + 1, offset)
        if not block:
            return None
        at_end = offset + len(block) == self.identity.size
        lines = block.split(b"\n", limits.batch_lines)
        rest = lines.pop()
        if rest and at_end and len(lines) < limits.batch_lines and len(rest) <= limits.line_bytes:
            return Chunk(offset, offset + len(block), [*lines, rest], open_end=True)
        if lines:
            return Chunk(offset, offset + len(block) - len(rest), lines, open_end=False)
        return self._long_line(offset, offset + len(block))

    def parts(self, line: LongLine, part_bytes: int) -> Iterator[bytes]:
        stop = line.offset + line.line_bytes
        for offset in range(line.offset, stop, part_bytes):
            yield os.pread(self._fd, min(part_bytes, stop - offset), offset)

    def as_chunk(self, line: LongLine) -> Chunk:
        """Read a long line completely into memory, as a chunk of one line."""
        return Chunk(line.offset, line.end, list(self.parts(line, line.line_bytes)), open_end=line.open_end)

    def _long_line(self, offset: int, scanned: int) -> LongLine:
        while block := os.pread(self._fd, _SCAN_BYTES, scanned):
            found = block.find(b"\n")
            if found >= 0:
                return LongLine(offset, scanned + found + 1, open_end=False)
            scanned += len(block)
        return LongLine(offset, scanned, open_end=True)

    def _identify(self) -> FileIdentity:
        stat = os.fstat(self._fd)
        edges = hashlib.blake2b(digest_size=16)
        edges.update(os.pread(self._fd, _EDGE_BYTES, 0))
        edges.update(os.pread(self._fd, _EDGE_BYTES, max(0, stat.st_size - _EDGE_BYTES)))
        return FileIdentity(stat.st_size, stat.st_mtime_ns, edges.hexdigest())
