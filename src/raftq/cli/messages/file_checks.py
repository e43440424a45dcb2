"""Validates a file before `raftq write` sends its lines as messages.

A file is refused if its lines cannot become the messages that the user expects. A file whose messages may surprise the
workers only causes a warning. --as-is disables both checks.
"""

import codecs
import csv
import logging
import shlex
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import msgspec

from raftq.api.http import decode_errors, problems
from raftq.api.http.request_schemas import MessageRequest
from raftq.api.http.responses import JSON
from raftq.api.interfaces import Limits as NodeLimits
from raftq.api.routes.messages import message_content
from raftq.client.errors import FileRefused
from raftq.client.files.file_to_queue import TABLE_SUFFIXES
from raftq.client.files.line_format import LineFormat, json_message
from raftq.client.files.source_file import Chunk, Limits, LongLine, SourceFile

#: `call_cluster` prints this logger's warnings to stderr.
_log = logging.getLogger("raftq.client.files")

#: Number of bytes at the start of a file that are inspected to detect its encoding and line endings.
_HEAD_BYTES = 64 * 1024
#: Magic bytes of gzip, zip (also .xlsx), zstd, xz, bzip2 and old Excel files.
_BINARY_SIGNATURES = (b"\x1f\x8b", b"PK\x03\x04", b"\x28\xb5\x2f\xfd", b"\xfd7zXZ", b"BZh91AY", b"\xd0\xcf\x11\xe0")
_JSON_SUFFIXES = (".json", ".jsonl", ".ndjson")
_DELIMITERS = ",;\t|"
#: A longer line cannot be a message: a request is at most 32 MiB, which is 43 MiB in base64.
_MESSAGE_BYTES_MAX = 48 * 1024 * 1024
#: Limits that accept any body size, because only the node knows its configured maximum.
_NO_LIMITS = NodeLimits(body_bytes=_MESSAGE_BYTES_MAX)
#: Decoders that check the JSON syntax without building Python values.
_json_decoder = msgspec.json.Decoder(msgspec.Raw)
_message_decoder = msgspec.json.Decoder(MessageRequest)
_AS_IS_HINT = "or add --as-is to write its lines unchecked"


def format_from_suffix(file: Path) -> LineFormat:
    """Guess the format of the file's lines from its suffix: JSON or raw bytes."""
    return "json" if file.suffix.lower() in _JSON_SUFFIXES else "bytes"


def is_text(file: Path) -> bool:
    """Return False if the file's start is binary, so that a `\\r` may be data."""
    with suppress(OSError, FileRefused), closing(SourceFile(file)) as source:
        return not _is_binary(source.read(0, _HEAD_BYTES))
    return True


def _is_binary(start: bytes) -> bool:
    return b"\0" in start


def check(source: SourceFile, form: LineFormat) -> Iterator[None]:
    """Check the whole file, and yield after each chunk. Raises FileRefused."""
    start = source.read(0, _HEAD_BYTES)
    if reason := _unreadable_reason(source.path, start) or _carriage_return_reason(source.path, start, form):
        raise FileRefused(reason)
    text = start.removeprefix(codecs.BOM_UTF8)
    if form != "messages" and _is_message(text.partition(b"\n")[0]):
        line = f"the lines of {source.path} look like messages that raftq read --json-lines wrote"
        _log.warning("%s: to write them with their attributes and groups, add --json-lines", line)
    if form != "bytes":
        yield from _check_json(source, text, form)
        return
    if source.path.suffix.lower() in TABLE_SUFFIXES:
        yield from _check_csv(source, start)
    if not _is_utf8(start):
        _log.warning("%s is not UTF-8, so workers get bytes and no text: if it is text, save it as UTF-8", source.path)


def count_blank_lines(file: Path) -> int:
    """Return the number of lines that have only white space, or 0 if the file can no longer be read."""
    with suppress(OSError, FileRefused), closing(SourceFile(file)) as source:
        chunks = (chunk for chunk in _iter_chunks(source) if isinstance(chunk, Chunk))
        return sum(not line.strip() for chunk in chunks for line in chunk.lines)
    return 0


def _unreadable_reason(file: Path, start: bytes) -> str | None:
    """Return an error message if the file is compressed or UTF-16, and so has no usable lines of text.

    Otherwise return None.
    """
    if start.startswith(_BINARY_SIGNATURES):
        return (
            f"{file} is a compressed file or a workbook, not lines of text: unpack it or save it as CSV, {_AS_IS_HINT}"
        )
    if encoding := _detect_utf16(start):
        convert = f"iconv -f {encoding} -t UTF-8 {shlex.quote(str(file))}"
        return (
            f"{file} is UTF-16, and its lines would be cut within a character: convert it with {convert}, {_AS_IS_HINT}"
        )
    return None


def _detect_utf16(start: bytes) -> str | None:
    """Return the encoding's name if these first bytes of a file are UTF-16, with or without a byte-order mark."""
    if start.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return "UTF-16"
    # In UTF-16, each space, digit, newline and Latin letter has one zero byte: always the first or always the second.
    zeros = {"UTF-16BE": start[::2].count(0), "UTF-16LE": start[1::2].count(0)}
    encoding = max(zeros, key=zeros.__getitem__)
    is_text = not len(start) % 2 and zeros[encoding] > len(start) // 16 and not min(zeros.values())
    return encoding if is_text else None


def _carriage_return_reason(file: Path, start: bytes, form: LineFormat) -> str | None:
    """Return an error message if the lines end in a bare CR (classic Mac OS), so that they would become one message."""
    if b"\n" in start or b"\r" not in start.rstrip(b"\r") or _is_binary(start):
        return None

    convert = f"tr '\\r' '\\n' < {shlex.quote(str(file))}"
    other_way = "" if form == "messages" else f", {_AS_IS_HINT}"
    return f"the lines of {file} end in \\r, so they become one message: convert them with {convert}{other_way}"


def _is_utf8(start: bytes) -> bool:
    """The last character of `start` may be truncated."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(start)
    except UnicodeDecodeError:
        return False
    return True


def _iter_chunks(source: SourceFile) -> Iterator[Chunk | LongLine]:
    offset = 0
    limits = Limits()
    while chunk := source.read_chunk(offset, limits):
        yield chunk
        offset = chunk.end


def _is_message(line: bytes) -> bool:
    try:
        json_message(line)
    except msgspec.MsgspecError, ValueError:
        return False
    return True


def _check_json(source: SourceFile, start: bytes, form: LineFormat) -> Iterator[None]:
    file = source.path
    number = 0
    find_error = _json_error if form == "json" else _message_error
    for chunk in _iter_chunks(source):
        lines = _lines_to_check(source, chunk, number + 1, form)
        if not chunk.offset:
            lines[0] = lines[0].removeprefix(codecs.BOM_UTF8)
        for line_number, line in enumerate(lines, number + 1):
            if reason := find_error(line):
                location = f"line {line_number} of {file}"
                description = (
                    reason.replace("The request", location) if "The request" in reason else f"{location}: {reason}"
                )
                if not description.endswith((".", "?")):
                    description += "."
                raise FileRefused(f"{description} {_advice(file, line, reason, form)}")
        number += len(lines)
        yield
    if form == "json" and number == 1 and start.startswith(b"["):
        _log.warning("%s has one list, which becomes one message: for one per item, use %s", file, _jq_command(file))


def _lines_to_check(source: SourceFile, chunk: Chunk | LongLine, number: int, form: LineFormat) -> list[bytes]:
    """Return the lines of a chunk to validate. An oversized line that needs no check is replaced by a valid
    placeholder. Raises FileRefused.

    `number` is the line number of the chunk's first line.
    """
    if isinstance(chunk, Chunk):
        return chunk.lines
    location = f"line {number} of {source.path} has {chunk.line_bytes:,} bytes"
    if form == "json" and source.as_text(chunk).line_bytes > Limits().line_bytes:
        _log.warning("%s: raftq read puts it together again, but other workers get an empty message", location)
        return [b"null"]
    if chunk.line_bytes > _MESSAGE_BYTES_MAX:
        raise FileRefused(f"{location}, which is more than a message can have: split it")
    return source.as_chunk(chunk).lines


def _json_error(line: bytes) -> str | None:
    """Return why the line is not a JSON value, or None if it is valid or blank."""
    try:
        line.decode()
        _json_decoder.decode(line)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        return _explain_decode_error(error, line)
    return None


def _message_error(line: bytes) -> str | None:
    """Return why a node would refuse the line as a message, or None if it is valid or blank."""
    try:
        line.decode()
        message_content.pack(_message_decoder.decode(line), JSON, "", _NO_LIMITS)
    except problems.Problem as problem:
        return problem.detail
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        return _explain_decode_error(error, line, MessageRequest)
    return None


def _explain_decode_error(error: Exception, line: bytes, kind: Any = None) -> str | None:
    if not line.strip():
        return None
    detail = decode_errors.decode_problem(error, line, kind).detail
    return detail.removeprefix("request: ").partition(" Send one value; several")[0]


def _advice(file: Path, line: bytes, reason: str, form: LineFormat) -> str:
    if "incomplete" in reason or "more follows" in reason:
        return f"Each line must be one JSON value: to convert the file, use {_jq_command(file, line)}"
    return "Correct the file" + (f", {_AS_IS_HINT}" if form == "json" else "")


def _jq_command(file: Path, start: bytes = b"[") -> str:
    """Return the jq command that converts the file to JSON Lines: one line per list item, or per top-level value."""
    values = "'.[]'" if start.lstrip().startswith(b"[") else "."
    return f"jq -c {values} {shlex.quote(str(file))}"


def _check_csv(source: SourceFile, start: bytes) -> Iterator[None]:
    """Raise FileRefused if a CSV cell contains a line break, since its row would become several messages."""
    lines = start.decode("latin-1").split("\n")
    # the first line with a delimiter, skipping any title
    first = next((line for line in lines if any(map(line.count, _DELIMITERS))), "")
    rows = csv.reader(_text_lines(source), delimiter=max(_DELIMITERS, key=first.count))
    lines_done = 0
    while True:
        try:
            if next(rows, None) is None:
                return
        except csv.Error:  # raised for a cell of more than 128 KiB
            pass
        if rows.line_num > lines_done + 1:
            reason = "a cell in quotes contains a line break, so its row would become several messages"
            raise FileRefused(f"line {lines_done + 1} of {source.path}: {reason}. Remove the line break, {_AS_IS_HINT}")
        lines_done = rows.line_num
        if not lines_done % 1000:
            yield


def _text_lines(source: SourceFile) -> Iterator[str]:
    for chunk in _iter_chunks(source):
        for line in chunk.lines if isinstance(chunk, Chunk) else [b""]:
            yield line.decode("latin-1").replace("\r", " ")
