"""The results of a check. They hold only counters and one example per finding, so they stay small."""

from typing import Literal, NamedTuple, get_args

import msgspec

#: Sorted by severity, worst first.
Level = Literal["error", "warning", "incomplete", "untyped"]
LEVELS: tuple[Level, ...] = get_args(Level)
#: Where a message was found. `failed` is a waiting message that has already failed, and `dead` is a dead letter.
Source = Literal["waiting", "failed", "recent", "dead", "schedule"]

#: Limit of different findings per queue, since field names and kinds come from the messages.
FINDINGS_MAX = 50


class Problem(NamedTuple):
    level: Level
    #: Contains no values of the message.
    text: str
    #: The text of the validator or the codec, which may contain values.
    details: str | None = None
    #: True for a warning about a message that the worker would probably reject. Errors need not set it.
    rejects: bool = False


class Verdict(NamedTuple):
    problems: list[Problem]
    #: The name of the handler or Django task that would get the message.
    handler: str | None = None


class Origin(msgspec.Struct):
    source: Source
    #: The queue that holds or held the message.
    queue: str
    #: The id of the message, or the name of the schedule.
    id: str


class Finding(msgspec.Struct):
    level: Level
    text: str
    #: Number of affected messages by source.
    counts: dict[Source, int] = {}
    schedules: list[str] = []
    example: Origin | None = None
    #: `Problem.details` of the example.
    details: str | None = None
    #: Whether the worker would reject the messages, even if the level is only a warning.
    rejects: bool = False


class HandlerReport(msgspec.Struct):
    """What was checked for one handler or Django task."""

    status: Level | Literal["ok", "no data"] = "no data"
    checked: dict[Source, int] = {}

    def count(self, source: Source, levels: list[Level]) -> None:
        self.checked[source] = self.checked.get(source, 0) + 1
        self.status = next((level for level in LEVELS if level in (self.status, *levels)), "ok")


class QueueReport:
    """worker: MODULE:NAME, or None for a queue that no worker handles."""

    def __init__(self, queue: str, namespace: str | None, worker: str | None) -> None:
        self.queue = queue
        self.namespace = namespace
        self.worker = worker
        #: Number of checked messages by source.
        self.checked: dict[Source, int] = {}
        self.handlers: dict[str, HandlerReport] = {}
        #: Number of archived messages from which the sample was taken.
        self.searched = 0
        self.exists = self.has_all_schedules = True
        self._findings: dict[str, Finding] = {}

    @property
    def findings(self) -> list[Finding]:
        return sorted(self._findings.values(), key=lambda finding: LEVELS.index(finding.level))

    @property
    def status(self) -> str:
        if self._findings:
            return self.findings[0].level
        has_data = self.checked and all(handler.checked for handler in self.handlers.values())
        return "ok" if has_data else "no data"

    def note(self, level: Level, text: str) -> None:
        """Add a finding that concerns no particular message."""
        self._findings[text] = Finding(level, text)

    def count(self, origin: Origin, verdict: Verdict) -> None:
        """Count a checked message and its problems."""
        self.checked[origin.source] = self.checked.get(origin.source, 0) + 1
        counted = set[str]()
        levels = list[Level]()
        for level, text, details, rejects in verdict.problems:
            rejects |= level == "error"
            if level == "error" and origin.source in ("failed", "dead"):  # the deployment is not what broke it
                level = "warning"
            if text not in self._findings and len(self._findings) >= FINDINGS_MAX:
                text = f"more {level} findings than can be listed"
            finding = self._findings.setdefault(text, Finding(level, text))
            finding.rejects |= rejects
            levels.append(level)
            if finding.example is None or LEVELS.index(level) < LEVELS.index(finding.level):
                finding.level = level
                finding.example = origin
                finding.details = details
            if text not in counted:
                counted.add(text)
                finding.counts[origin.source] = finding.counts.get(origin.source, 0) + 1
                if origin.source == "schedule":
                    finding.schedules.append(origin.id)
        if verdict.handler is not None:
            self.handlers.setdefault(verdict.handler, HandlerReport()).count(origin.source, levels)
