"""Writes benchmark results as JSON, and as Markdown between two markers in an otherwise hand-written page."""

import datetime
import math
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from raftq.bench import system_stats
from raftq.bench.system_stats import MIB
from raftq.bench.thresholds import Threshold, format_number

#: One row of a table. Numbers are shown with three significant digits, and None as a dash.
Row = Sequence[str | float | None]


@dataclass(frozen=True)
class Table:
    head: Sequence[str]
    rows: Sequence[Row]

    def __str__(self) -> str:
        return format_table(self.head, [[_cell(cell) for cell in row] for row in self.rows])


@dataclass(frozen=True)
class BenchmarkResult:
    """Result of a benchmark."""

    #: Tables and paragraphs for the Markdown page.
    parts: Sequence[Table | str]
    thresholds: Sequence[Threshold]
    #: Additional values for the JSON file, which the page does not show.
    extra: Mapping[str, Any] = field(default_factory=dict)

    @property
    def body(self) -> str:
        return "\n\n".join(map(str, self.parts))


@dataclass(frozen=True)
class Report:
    """The results of one benchmark. `name` is its section of the page."""

    name: str
    command: str
    date: datetime.date
    machine: system_stats.Machine
    outcome: BenchmarkResult

    def as_json(self) -> str:
        tables = [part for part in self.outcome.parts if isinstance(part, Table)]
        thresholds = [{**asdict(threshold), "verdict": threshold.verdict} for threshold in self.outcome.thresholds]
        content = {
            "name": self.name,
            "command": self.command,
            "date": self.date,
            "machine": self.machine,
            "outcome": {"tables": tables, "bars": thresholds, **self.outcome.extra},
        }
        return msgspec.json.format(msgspec.json.encode(content), indent=2).decode() + "\n"

    def as_markdown(self) -> str:
        """Return the section for the benchmark page.

        It leaves out the thresholds, which matter only to raftq's developers.
        """
        machine = self.machine
        return (
            f"{self.outcome.body}\n\nMeasured by `{self.command}` on {self.date}, "
            f"with {machine.cores} cores ({machine.processor}), commit {machine.commit}."
        )


def save(report: Report, results: Path, page: Path) -> Path:
    """Write the JSON file, and the sections `machine` and `report.name` of the page. Return the JSON file's path."""
    results.mkdir(parents=True, exist_ok=True)
    file = results / f"{report.date.isoformat()}-{report.name}.json"
    file.write_text(report.as_json())
    before = page.read_text() if page.exists() else "# Benchmarks\n"
    page.parent.mkdir(parents=True, exist_ok=True)
    with_machine = with_section(before, "machine", format_machine(report.machine))
    page.write_text(with_section(with_machine, report.name, report.as_markdown()))
    return file


def with_section(page: str, name: str, content: str) -> str:
    """Return `page` with `content` between the markers of section `name`. Without markers, add them at the end."""
    begin = f"<!-- {name}: generated, do not edit -->"
    end = f"<!-- {name}: end -->"
    section = f"{begin}\n{content}\n{end}"
    pattern = re.compile(re.escape(begin) + ".*?" + re.escape(end), re.DOTALL)
    if pattern.search(page):
        return pattern.sub(lambda _: section, page)
    return f"{page.rstrip()}\n\n## {name.capitalize()}\n\n{section}\n"


def format_machine(machine: system_stats.Machine) -> str:
    versions = ", ".join(f"{name} {number}" for name, number in machine.versions.items())
    sync = machine.sync
    return (
        f"{machine.cores} cores ({machine.processor}), {machine.memory_bytes / 2**30:.0f} GiB, {machine.system}, "
        f"{machine.file_system}. Appending 4 KiB with fdatasync takes {sync.p50_ms:.2f} ms (p50) and {sync.p99_ms:.2f} "
        f"ms (p99). Python {machine.python}, {versions}."
    )


def format_table(head: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a Markdown table with the first column aligned left and the others right."""
    line = ["---", *["---:"] * (len(head) - 1)]
    return "\n".join("| " + " | ".join(cells) + " |" for cells in (head, line, *rows))


def _cell(value: str | float | None) -> str:
    if isinstance(value, str):
        return value
    return "-" if value is None or math.isnan(value) else format_number(value)


def with_range(values: Iterable[float]) -> str:
    """Format the median of the rounds, followed by the lowest and the highest round: `1.06 (0.910 to 1.20)`."""
    ordered = sorted(values)
    median, lowest, highest = map(format_number, (system_stats.median(ordered), ordered[0], ordered[-1]))
    return f"{median} ({lowest} to {highest})"


def describe_rounds(rounds: int) -> str:
    """Return the sentence that says how many rounds are behind the values of `with_range`."""
    return f"Each value is the median of {rounds} rounds."


def mib(size: float, digits: int = 0) -> str:
    return f"{size / MIB:,.{digits}f}"


def print_progress(line: str) -> None:
    """Print a progress message to stderr."""
    print(line, file=sys.stderr, flush=True)
