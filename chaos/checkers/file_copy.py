"""Checks that a file copied through a queue arrives unchanged, even though the copying commands are killed.

`raftq write` puts a file into a queue while `raftq read` copies it to another file. Both are killed repeatedly.
"""

import asyncio
import hashlib
import random
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final

import msgspec

from raftq.chaos.checkers.verdict import Findings, Verdict
from raftq.chaos.checkers.workload import Op, Sleep, Steps, Workload
from raftq.chaos.history_db import HistoryDb
from raftq.client.errors import OutcomeUnknown
from raftq.common.node_process import RAFTQ

#: Default number of lines in the file.
LINES: Final = 10_000
_QUEUE: Final = "lines"
_TIMEOUT_SECONDS: Final = 60
_LONG_LINE_BYTES: Final = 2_000_000
_BINARY_BYTES: Final = bytes(byte for byte in range(256) if byte != ord("\n"))
_LAST: Final = "SELECT id, got FROM op WHERE kind = ? AND queue = ? AND outcome = 'ok' ORDER BY ended DESC LIMIT 1"


def _lifetimes(rng: random.Random) -> Iterator[float]:
    """Yield how many seconds each command may run before it is killed.

    The times grow, so that commands make progress on a slow machine too.
    """
    longest = 5.0
    while True:
        yield rng.uniform(1, longest)
        longest *= 1.5


def _write(_client: str, rng: random.Random, written: dict[str, Any]) -> Steps:
    for seconds in _lifetimes(rng):
        if (yield Op("write_file", _QUEUE, written, dies_seconds=seconds)).outcome == "ok":
            return
        yield Sleep(rng.uniform(0, 0.5))


def _read(_client: str, rng: random.Random, copied: dict[str, Any]) -> Steps:
    for seconds in _lifetimes(rng):
        yield Op("read_file", _QUEUE, copied, dies_seconds=seconds)
        yield Sleep(rng.uniform(0, 0.5))


def _poll_stats(_client: str, rng: random.Random) -> Steps:
    """Read the queue's counts repeatedly, so that the history shows when the cluster is available.

    The copy operations take too long to show that.
    """
    while True:
        yield Op("read", _QUEUE, {"what": "stats", "consistency": "linearizable"})
        yield Sleep(rng.uniform(0, 0.2))


def copy_workload(lines: int) -> Workload:
    """Return the workload that copies a file with this many lines.

    Its requests are small, so that the copy lasts through several faults.
    """
    written = {"path": "original", "lines": lines, "batch": max(lines // 500, 20)}
    copied = {"path": "copy", "batch": max(lines // 200, 50), "until_empty_seconds": 1.0}
    return Workload(
        summary="a file is written into a queue and read from it, by commands that are killed: the copy is the file",
        queues={_QUEUE: {}},
        clients={
            "writer": (1, partial(_write, written=written)),
            "reader": (1, partial(_read, copied=copied)),
            "r": (1, _poll_stats),
        },
        # After the faults, finish the interrupted copy.
        last=(Op("write_file", _QUEUE, written), Op("read_file", _QUEUE, copied)),
    )


async def transfer(op: str, queue: str, given: dict[str, Any], folder: Path, urls: Sequence[str]) -> dict[str, Any]:
    """Run `raftq write` or `raftq read` on the file `given["path"]` in `folder`. Return the file's number of lines and
    SHA-256.

    The command is killed if the caller is cancelled. After OutcomeUnknown, the same call resumes the copy.
    """
    path = folder / given["path"]
    if op == "write_file":
        await asyncio.to_thread(_create_file, path, given["lines"])
    process = await asyncio.create_subprocess_exec(
        *_command(op, queue, path, given, urls), stdout=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.PIPE
    )
    try:
        _, stderr = await process.communicate()
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
    if process.returncode:
        raise OutcomeUnknown(stderr.decode(errors="replace").strip() or f"it ended with {process.returncode}")
    return await asyncio.to_thread(_describe_file, path)


def _command(op: str, queue: str, path: Path, given: dict[str, Any], urls: Sequence[str]) -> list[str]:
    options = {"batch": given["batch"], "timeout": _TIMEOUT_SECONDS, "url": ",".join(urls)}
    if op == "read_file":
        options["until-empty"] = given["until_empty_seconds"]
    command = [*RAFTQ, op.removesuffix("_file"), queue, str(path)]
    return command + [f"--{name}={value}" for name, value in options.items()]


def _create_file(path: Path, lines: int) -> None:
    """Create the test file unless it exists: lines of varying length, a very long one in the middle, and no final
    newline.
    """
    if not path.exists():
        part = path.with_suffix(".part")
        made = [_line(number) for number in range(lines)]
        made[lines // 2] = b"x" * _LONG_LINE_BYTES
        made[-1] = b"the last line"
        part.write_bytes(b"\n".join(made))
        part.replace(path)


def _line(number: int) -> bytes:
    match number % 10:
        case 0:
            return b""
        case 1:
            return f"{number} Zwölf Boxkämpfer, 日本語のテキスト, עברית".encode()
        case 2:
            return b"%d %b" % (number, _BINARY_BYTES)
        case 3:
            return b"%d ends with a carriage return\r" % number
        case _:
            return b"%d %b" % (number, b"y" * (number % 300))


def _describe_file(path: Path) -> dict[str, Any]:
    data = path.read_bytes()
    return {"lines": len(data.split(b"\n")), "sha256": hashlib.sha256(data).hexdigest()}


def check(db: HistoryDb) -> Verdict:
    queues = [queue for (queue,) in db.query("SELECT DISTINCT queue FROM op WHERE kind = 'write_file'")]
    if not queues:
        return Verdict("valid", "no files")
    findings = Findings(db)
    lines = 0
    for queue in queues:
        written, read = (next(db.query(_LAST, kind, queue), None) for kind in ("write_file", "read_file"))
        if written is None or read is None:
            return Verdict("undecided", f"no copy through {queue} came to its end")
        if written[1] != read[1]:
            findings.add(f"the copy through {queue} is another file", written[0], read[0])
        lines += msgspec.json.decode(written[1])["lines"]
    return findings.verdict("copies differ", f"{lines:,} lines, copied as they were")
