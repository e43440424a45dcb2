"""The file format of a chaos run's history: JSON lines, which are the only input of the checkers.

Lines are written as events happen, so an aborted run leaves a history up to that point. `at` is in seconds since the
start of the run.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

import msgspec

VERSION = 1

#: Outcome of an operation. fail: it certainly did not take effect. unknown: it may have taken effect.
Outcome = Literal["ok", "fail", "unknown"]


class Line(msgspec.Struct, kw_only=True, tag_field="line", tag=str.lower):
    #: Seconds since the start of the run.
    at: float = 0.0


class Run(Line, kw_only=True):
    """The first line of a history, which describes the run."""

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
    #: Names of the nodes at the start of the run.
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
    """The completion of an operation. If this line is missing, the client crashed, and the outcome is unknown."""

    id: int
    outcome: Outcome
    #: Index of the Raft log entry, if the response contains it.
    index: int | None = None
    got: dict[str, Any] = {}
    error: str | None = None


class Fault(Line, kw_only=True):
    """The beginning or end of a fault. An instantaneous fault has both lines too."""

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
    """The start of a phase of the run. faults: faults begin. healed: all faults have ended. drain: clients have
    stopped, and the queues are being emptied. end: the run is complete.
    """

    name: Literal["faults", "healed", "drain", "end"]


class Recovery(Line, kw_only=True):
    """All voters were lost, and a standby was recovered. The standby starts as a new cluster after this line."""

    #: When the voters were killed, in seconds since the start of the run.
    lost_at: float
    #: The time up to which the standby has all acknowledged changes, as `raftq recover` reported it.
    data_until: float


class Final(Line, kw_only=True):
    """State of the nodes after the drain."""

    #: Digests of the nodes' tables at one log index: {"index": index, "nodes": {node: digest}}.
    digests: dict[str, Any] = {}
    #: Message counts on each node: node -> queue -> {"ready", "leased", "delayed"}.
    replicas: dict[str, dict[str, dict[str, int]]] = {}
    stats: dict[str, Any] = {}
    #: Log lines that report a defect.
    errors: list[str] = []


AnyLine = Run | Invoke | Complete | Fault | Sample | Phase | Recovery | Final


class Writer:
    """Appends whole lines to a history file, each stamped with the seconds since the writer was created."""

    def __init__(self, path: Path, *, clock: Callable[[], float] = time.monotonic) -> None:
        self._file = path.open("wb", buffering=0)
        self._encoder = msgspec.json.Encoder()
        self._clock = clock
        self._began = clock()

    def write[LineT: (Run, Invoke, Complete, Fault, Sample, Phase, Recovery, Final)](self, line: LineT) -> LineT:
        """Set the timestamp `line.at`, and write the line."""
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
