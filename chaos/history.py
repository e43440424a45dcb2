"""The history of a run as JSON lines: the only input of the checks.

Lines are written as things happen, so an aborted run leaves everything seen until then. `at` is in seconds since the
start of the run.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal, TypeVar

import msgspec

VERSION = 1

#: fail: it certainly did not happen. unknown: it may have happened.
Outcome = Literal["ok", "fail", "unknown"]


class Line(msgspec.Struct, kw_only=True, tag_field="line", tag=str.lower):
    #: Seconds since the start of the run.
    at: float = 0.0


class Run(Line, kw_only=True):
    """The first line."""

    version: int = VERSION
    workload: str
    nemeses: list[str]
    cluster: str
    seconds: float
    seed: int
    #: Command that repeats the run.
    command: str
    #: The version of raftq.
    raftq: str = ""
    started_at_ms: int = 0
    #: Nodes at the start.
    nodes: list[str] = []
    #: Queue -> settings, as defined by the workload.
    queues: dict[str, dict[str, Any]] = {}
    options: dict[str, Any] = {}


class Invoke(Line, kw_only=True):
    id: int
    client: str
    op: str
    queue: str
    #: Node that the request was sent to. None: the client chose.
    node: str | None = None
    given: dict[str, Any] = {}


class Complete(Line, kw_only=True):
    """End of an operation. Without this line the client died, and the result is unknown."""

    id: int
    outcome: Outcome
    #: Index of the entry in the log, if the answer contains it.
    index: int | None = None
    got: dict[str, Any] = {}
    error: str | None = None


class Fault(Line, kw_only=True):
    """Beginning or end of a fault. A momentary fault has both lines too."""

    id: int
    nemesis: str
    what: str
    nodes: list[str] = []
    phase: Literal["begin", "end"]


class Sample(Line, kw_only=True):
    node: str
    up: bool
    role: str | None = None
    leader: str | None = None
    term: int | None = None
    commit_index: int | None = None
    applied_index: int | None = None
    rss_bytes: int | None = None
    descriptors: int | None = None
    disk_bytes: int | None = None


class Phase(Line, kw_only=True):
    """faults: faults begin. healed: all faults have ended. drain: clients have ended, and the queues are being emptied.
    end: the run is complete."""

    name: Literal["faults", "healed", "drain", "end"]


class Final(Line, kw_only=True):
    """State of the nodes after the drain."""

    #: {"index": index, "nodes": {node: digest}}
    digests: dict[str, Any] = {}
    #: Node -> queue -> {"ready", "leased", "delayed"}.
    replicas: dict[str, dict[str, dict[str, int]]] = {}
    stats: dict[str, Any] = {}
    #: Log lines that report a defect.
    errors: list[str] = []


AnyLine = Run | Invoke | Complete | Fault | Sample | Phase | Final
LineT = TypeVar("LineT", Run, Invoke, Complete, Fault, Sample, Phase, Final)


class Writer:
    """Appends complete lines to a file, with the time since the writer was created."""

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = path.open("wb", buffering=0)
        self._encoder = msgspec.json.Encoder()
        self._clock = clock
        self._began = clock()

    def write(self, line: LineT) -> LineT:
        """Set `at`, and write the line."""
        line.at = round(self._clock() - self._began, 6)
        self._file.write(self._encoder.encode(line) + b"\n")
        return line

    def close(self) -> None:
        self._file.close()


def read(path: Path) -> Iterator[AnyLine]:
    """Yield the lines in order, except an incomplete last one. Raises ValueError for an invalid line, and for a history
    of another version."""
    decoder = msgspec.json.Decoder(AnyLine)
    with path.open("rb") as file:
        for number, text in enumerate(file, 1):
            try:
                line = decoder.decode(text)
            except msgspec.MsgspecError as error:
                if not text.endswith(b"\n"):
                    return
                raise ValueError(f"{path}, line {number}: {error}") from error
            if number == 1 and not (isinstance(line, Run) and line.version == VERSION):
                raise ValueError(f"{path} does not begin with a run of version {VERSION}")
            yield line
