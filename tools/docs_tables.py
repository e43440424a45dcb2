"""Generates the reference tables in docs/ from the code, such as those of the HTTP API, options and metrics.

`make docs` writes each table between its marker comments, and a test checks that the tables are up to date.
"""

import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from raftq.api.diagnosis.cause_types import TEMPLATES, CauseType
from raftq.api.monitoring.metric_families import FAMILIES
from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from raftq.node.exit_codes import Exit, needs_operator
from raftq.node.metrics import METRICS
from raftq.node.settings import config_table
from tools import api_tables, option_tables

#: Text of the column "Run it again?" for exit codes that need neither a restart nor an operator.
_NORMAL_EXITS = {Exit.STOPPED: "", Exit.NOT_ALL: "this is the normal end of a `raftq lease` loop"}


def exit_codes() -> str:
    lines = ["| Code | Meaning | Run it again? |", "|---|---|---|"]
    for code in Exit:
        again = _NORMAL_EXITS.get(code, "check first" if needs_operator(code) else "yes")
        lines.append(f"| {code:d} | {code.meaning} | {again} |")
    return "\n".join(lines)


def metrics() -> str:
    lines = ["| Metric | Type | Labels | Description |", "|---|---|---|---|"]
    for name, kind, description, _, labels in FAMILIES:
        # the page states this once for all metrics
        text = re.sub(r" All queues together(, including deleted ones)?\.", "", description)
        lines.append(f"| `{name}` | {kind} | {', '.join(labels)} | {text} |".replace("|  |", "| |"))
    lines += [f"| `{name}` | {kind} | | {text} |" for name, kind, text, _ in METRICS]
    return "\n".join(lines)


def scopes() -> str:
    lines = ["| the request needs | routes |", "|---|---|"]
    for need in Permission:
        routes = [f"`{route.method} {route.pattern}`" for route in ROUTES if route.needs is need]
        if need is Permission.SIGNATURE:  # ROUTES does not contain the one route of the AWS APIs
            routes.append("`POST /`, which serves the [SQS](sqs.md) and [SNS](sns.md) APIs")
        lines.append(f"| {need.value} | {'<br>'.join(routes)} |")
    return "\n".join(lines)


class _Facts(dict[str, str]):
    """Values for the placeholders in a cause's advice. A missing value is shown as its name in capitals."""

    def __missing__(self, name: str) -> str:
        return name.upper()


_MORE_WORKERS = "Start more workers, unless a limit of the queue holds them back."
#: A typical value of the placeholder `advice`, which depends on the situation.
_TYPICAL_ADVICE: dict[CauseType, str] = {
    "blocked-group": "Restart that worker.",
    "failing-message": "If you set `max_failures` and a dead-letter queue, such messages leave the queue "
    "automatically.",
    "full": _MORE_WORKERS,
    "large-group": " More workers would empty the queue sooner.",
    "slow-consumers": _MORE_WORKERS,
    "long-wait": _MORE_WORKERS,
    "starved-priority": _MORE_WORKERS,
    "stopped-producer": "If this is a scheduler such as Celery's beat, read its log, and start it again.",
    "discarded-messages": "[Replay them](archive.md) with `--outcome expired`, or redrive them from the dead-letter "
    "queue.",
    "failed-copy": "Enlarge its disk, delete other files there, or reduce the backlog. The copy then starts by "
    "itself. After another failure, search the node's log for `snapshot not loaded`.",
    "reseed": "The node keeps asking the leader. If you know that the other nodes have the right data, run `raftq "
    "cluster replace NODE NODE`.",
}
#: The causes that are described in the runbook of an alert. causes.md describes all others.
CAUSES_BY_ALERT: dict[str, list[CauseType]] = {
    alert: [name for name, row in TEMPLATES.items() if row.alert == alert]
    for alert in dict.fromkeys(row.alert for row in TEMPLATES.values())
    if alert is not None
}


def causes(names: Iterable[CauseType], *, with_advice: bool = True) -> str:
    sections = []
    for name in names:
        row = TEMPLATES[name]
        sections.append(f"### `{name}`\n\nLevel `{row.level}`. {row.condition}\n")
        has_own_runbook = row.alert not in {None, "RaftqStuck"}
        if with_advice and not has_own_runbook:  # a runbook gives the advice under "Fix"
            facts = _Facts(whole_queue="QUEUE", advice=_TYPICAL_ADVICE.get(name, ""))
            sections.append(f"**Advice:** {row.help.format_map(facts).strip()}\n")
    return "\n".join(sections)


def all_causes() -> str:
    """Link to the causes that have a runbook, and describe the others."""
    with_runbook = sorted(name for names in CAUSES_BY_ALERT.values() for name in names)
    links = ",\n".join(f"[`{name}`](runbooks.md#{name})" for name in with_runbook)
    others = causes((name for name in TEMPLATES if name not in with_runbook), with_advice=False)
    return f"These causes are described in the runbook of their alert:\n{links}.\n\n{others}"


#: The function that generates each table, by (file in docs/, name in the marker comments).
TABLES: dict[tuple[str, str], Callable[[], str]] = {
    **api_tables.TABLES,
    **option_tables.TABLES,
    ("reference/api-cluster.md", "scopes"): scopes,
    ("reference/configuration.md", "settings"): config_table.markdown,
    ("reference/exit-codes.md", "exit codes"): exit_codes,
    ("reference/causes.md", "causes"): all_causes,
    **{("runbooks.md", alert): partial(causes, names) for alert, names in CAUSES_BY_ALERT.items()},
    ("reference/metrics.md", "metrics"): metrics,
}


def replace_table(text: str, mark: str, table: str) -> str:
    """Return `text` with `table` between the marker comments named `mark`.

    Raises ValueError if the markers are missing.
    """
    begin = f"<!-- {mark}: made by `make docs` -->\n"
    end = f"\n<!-- end of {mark} -->"
    before, rest = text.split(begin, 1)
    _, after = rest.split(end, 1)
    return before + begin + table + end + after


def render(folder: Path, name: str, mark: str) -> str:
    """Generate a table of the page `name`. The code links to pages by file name, so add the path to each."""

    def relative_path(link: re.Match[str]) -> str:
        [target] = folder.rglob(link[0])
        return os.path.relpath(target, (folder / name).parent)

    return re.sub(r"(?<=\]\()[\w-]+\.md", relative_path, TABLES[name, mark]())


def main(folder: Path) -> None:
    for name, mark in TABLES:
        table = render(folder, name, mark)
        file = folder / name
        file.write_text(replace_table(file.read_text(encoding="utf-8"), mark, table), encoding="utf-8")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
