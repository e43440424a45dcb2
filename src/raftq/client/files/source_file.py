"""Reads the input file of `raftq write` in chunks of lines, one chunk per enqueue request.

A chunk depends only on the file, the offset and the limits. So after a crash, a writer that knows the offset can send
exactly the same chunk again. Lines end with `\\n` and may contain any other bytes, including `\\r`. They are not
decoded.
"""

import codecs
import hashlib
import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from raftq.client.errors import FileRefused

_EDGE_BYTES = 64 * 1024
_SCAN_BYTES = 1024 * 1024
_BLOCK_BYTES = 1024 * 1024
#: Number of lines that `SourceFile.head_digests` covers.
HEAD_LINES_MAX = 100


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
    #: Whether the line's content excludes a byte-order mark at its start, and a `\r` at its end.
    has_mark: bool = False
    has_cr: bool = False

    @property
    def content_offset(self) -> int:
        return self.offset + self.has_mark * len(codecs.BOM_UTF8)

    @property
    def line_bytes(self) -> int:
        return self.end - self.content_offset - self.has_cr - (not self.open_end)


class SourceFile:
    """The input file. The constructor opens it, and raises OSError, or FileRefused if it is not a regular file.

    The methods read only the first `identity.size` bytes. `may_grow`: another program may append to the file.
    """

    def __init__(self, path: Path, *, may_grow: bool = False) -> None:
        self.path = path
        self._may_grow = may_grow
        # Without O_NONBLOCK, opening a named pipe would block until another program opens it for writing.
        self._fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        try:
            if not path.is_file():
                raise FileRefused(f"{path} is not a regular file, so it could not be read again after a crash")
            stat = os.fstat(self._fd)
            self.identity = FileIdentity(stat.st_size, stat.st_mtime_ns, self._edge_digest(stat.st_size))
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        os.close(self._fd)

    def check_unchanged(self) -> None:
        """Raises FileRefused if the file has changed since it was opened."""
        stat = os.fstat(self._fd)
        size = self.identity.size
        is_unchanged = (stat.st_size, stat.st_mtime_ns) == (size, self.identity.mtime_ns)
        if not is_unchanged and not (self._may_grow and self._edge_digest(size) == self.identity.digest):
            raise FileRefused(
                f"{self.path} has changed while it was written into the queue: write a copy of it instead"
            )

    def read(self, offset: int, size: int) -> bytes:
        return os.pread(self._fd, max(min(size, self.identity.size - offset), 0), offset)

    def blocks(self, size: int) -> Iterator[bytes]:
        """Yield the first `size` bytes."""
        for offset in range(0, size, _BLOCK_BYTES):
            yield self.read(offset, min(_BLOCK_BYTES, size - offset))

    def next_line_start(self, offset: int) -> int | None:
        """Return where the line after the first `offset` bytes starts, or None if a line continues across them."""
        if offset == self.identity.size or self.read(offset - 1, 1) == b"\n":
            return offset

        following = self.read(offset, 2)
        return next((offset + len(end) for end in (b"\n", b"\r\n") if following.startswith(end)), None)

    def last_line_start(self) -> int:
        """Return the offset after the last `\\n`, or 0 if there is none."""
        for offset in reversed(range(0, self.identity.size, _SCAN_BYTES)):
            if (found := self.read(offset, _SCAN_BYTES).rfind(b"\n")) >= 0:
                return offset + found + 1
        return 0

    def end_at(self, size: int) -> None:
        """Treat the first `size` bytes as the whole file. It needs `may_grow`."""
        self.identity = FileIdentity(size, self.identity.mtime_ns, self._edge_digest(size))

    def head_digests(self) -> tuple[list[str], bool]:
        """Return a digest of each of the first complete lines, and whether the file ends after them."""
        head = self.read(0, _SCAN_BYTES)
        *lines, rest = head.split(b"\n", HEAD_LINES_MAX)
        digests = [hashlib.blake2b(line, digest_size=8).hexdigest() for line in lines]
        return digests, not rest and len(head) == self.identity.size

    def line_number(self, offset: int) -> int:
        """Return the number of the line that starts at `offset`, counted from 1."""
        return 1 + sum(block.count(b"\n") for block in self.blocks(offset))

    def read_chunk(self, offset: int, limits: Limits) -> Chunk | LongLine | None:
        """Return the chunk of lines, or the long line, that starts at `offset`. Return None at the end of the file."""
        block = self.read(offset, limits.line_bytes + 1)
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

    def as_text(self, line: LongLine) -> LongLine:
        """Return the line with only the content that an editor shows."""
        has_mark = not line.offset and self.read(0, len(codecs.BOM_UTF8)) == codecs.BOM_UTF8
        has_cr = self.read(line.offset + line.line_bytes - 1, 1) == b"\r"
        return msgspec.structs.replace(line, has_mark=has_mark, has_cr=has_cr)

    def parts(self, line: LongLine, part_bytes: int) -> Iterator[bytes]:
        stop = line.content_offset + line.line_bytes
        for offset in range(line.content_offset, stop, part_bytes):
            yield self.read(offset, min(part_bytes, stop - offset))

    def as_chunk(self, line: LongLine) -> Chunk:
        """Read a long line completely into memory, as a chunk of one line."""
        return Chunk(line.offset, line.end, list(self.parts(line, line.line_bytes)), open_end=line.open_end)

    def _long_line(self, offset: int, scanned: int) -> LongLine:
        while block := self.read(scanned, _SCAN_BYTES):
            found = block.find(b"\n")
            if found >= 0:
                return LongLine(offset, scanned + found + 1, open_end=False)
            scanned += len(block)
        return LongLine(offset, scanned, open_end=True)

    def _edge_digest(self, size: int) -> str:
        """Return `FileIdentity.digest` for the first `size` bytes."""
        edge_bytes = min(_EDGE_BYTES, size)
        edges = hashlib.blake2b(digest_size=16)
        edges.update(os.pread(self._fd, edge_bytes, 0))
        edges.update(os.pread(self._fd, edge_bytes, size - edge_bytes))
        return edges.hexdigest()
