"""Generates the reference tables in docs/ from the code: HTTP API, scopes, settings, exit codes, causes and metrics.

`make docs` writes each table between its marker comments, and a test checks that the tables are up to date.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from raftq import __version__
from raftq.api.diagnosis.cause_types import TEMPLATES, CauseType
from raftq.api.monitoring.metric_families import FAMILIES
from raftq.api.request.routing import Permission
from raftq.api.route_table import ROUTES
from raftq.node.exit_codes import Exit, needs_operator
from raftq.node.metrics import METRICS
from raftq.node.settings import config_table
from tools import api_tables

#: Text of the column "Run it again?" for exit codes that need neither a restart nor an operator.
_NORMAL_EXITS = {Exit.STOPPED: "", Exit.NOT_ALL: "this is the normal end of a `raftq lease` loop"}


def exit_codes() -> str:
    lines = ["| Code | Meaning | Run it again? |", "|---|---|---|"]
    for code in Exit:
        again = _NORMAL_EXITS.get(code, "not until an operator has checked" if needs_operator(code) else "yes")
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
    """Placeholder values for the example messages. A missing value is shown as the placeholder's name in capitals."""

    def __missing__(self, name: str) -> str:
        return name.upper()


#: Example values for the placeholders in `raftq why` messages: the defaults, and below them the overrides per cause
#: type.
_DEFAULT_FACTS = {
    "queue": "thumbnails",
    "worker": "worker-3",
    "wait": "59 messages wait",
    "since": "00:30 UTC",
    "node": "n2",
    "length": "12 s",
}
_MORE_WORKERS = "Start more workers, unless a limit of the queue holds them back."
_FAILURE_FACTS = {"failed": "failed", "since": "since 14:02 UTC", "last": ', last with "503"', "how": "", "details": ""}
_VERSION = " This began under version `2.4.1`, deployed at 00:29 UTC."
_FACTS_BY_TYPE: dict[CauseType, dict[str, str]] = {
    "no-consumer": {"since": "since 00:30 UTC", "wait": "1,961 messages wait"},
    "silent-worker": {"leased": "5 messages", "seen": " then"},
    "long-lease": {
        "message": "9-0-1",
        "usual": "Other jobs take about 2 s",
        "wait": "1,961 messages wait",
        "advice": "The handler may be hanging. Check the log of that worker, and restart the worker.",
    },
    "blocked-group": {
        "message": "9-0-1",
        "group": "customer-4711",
        "until": "until 01:30 UTC",
        "advice": "Restart that worker.",
    },
    "failing-message": {
        "message": "8-9-1",
        "failures": "89 times",
        "last": ', last with "500 from partner"',
        "next": "The next attempt is in 4 s",
        "advice": "If you set `max_failures` and a dead-letter queue, such messages leave the queue automatically.",
    },
    "failing-queue": {"queue": "crm", "workers": ", on 3 workers", "attempts": "185", **_FAILURE_FACTS},
    "failing-worker": {"queue": "crm", "who": "Only `worker-3`", "attempts": "96", **_FAILURE_FACTS},
    "failing-jobs": {
        "queue": "mails",
        "attempts": "All 31",
        "of_handler": " of `Reminder`",
        "latest": "00:31 UTC",
        "last": ' with "TemplateNotFound: reminder.html"',
        "how": "",
        "details": "",
        "version": _VERSION,
    },
    "crash-loop": {
        "verdict": "may be crashing its workers",
        "message": "9-0-1",
        "of_handler": " of `resize`",
        "attempts": "3",
        "workers": ", on 3 workers",
        "others": "",
        "version": "",
    },
    "slower-jobs": {"usual": "2 s", "version": _VERSION},
    "timed-out-waits": {
        "queue": "orders",
        "count": "14",
        "state": "and the last 52 new signals have woken no job",
        "names": " The last wait was for `payment-7`, and the last signal was `payment_45`.",
        "version": "",
    },
    "signal-store": {"namespace": "default", "percent": "83"},
    "all-delayed": {"all": "All 41 messages are", "next": "The next is due in 5 h 40 min"},
    "paused": {
        "paused": "has been paused since 00:30 UTC",
        "wait": "807 messages wait",
        "operator": " The operator `ops` paused it.",
    },
    "timed-pause": {
        "queue": "crm",
        "who": "The worker `worker-3`",
        "until": "14:05 UTC",
        "left": "48 s",
        "wait": "807 messages wait",
    },
    "paused-group": {
        "queue": "crm",
        "who": "The worker `worker-3`",
        "group": "acme",
        "until": "until 14:05 UTC, for another 48 s",
        "wait": "807 messages wait",
        "others": "",
    },
    "full": {"has": "10,000", "most": "10,000 messages", "advice": _MORE_WORKERS},
    "group-limit": {
        "ready": "All 12 ready messages",
        "retried": "",
        "most": "1",
        "first": " `customer-4711` waits for 9-0-1, which `worker-3` has leased since 00:30 UTC.",
    },
    "large-group": {
        "group": "acme",
        "has": "99,812",
        "ready": "100,000",
        "others": "other 12 groups are",
        "advice": " More workers would empty the queue sooner.",
    },
    "lease-limit": {"most": "4 messages"},
    "rate-limit": {"most": "100 messages are", "window": "1 min"},
    "dead-letters": {
        "queue": "emails.dead",
        "letters": "679 dead letters",
        "reasons": ': 463 "no such mailbox", 216 "template missing"',
    },
    "slow-consumers": {"come": "46", "acked": "17", "growth": "1,740", "advice": _MORE_WORKERS},
    "failing-group": {"failures": "12 times", "last": ', last with "500 from partner"'},
    "long-wait": {
        "age": "4 min",
        "estimate": "At 2 acks a second, the last one starts in about 16 min. The backlog will be gone in about 33 min",
        "ahead": " In a sample, 92 % are for `Import`.",
        "advice": _MORE_WORKERS,
    },
    "release-loop": {"count": "290"},
    "starved-priority": {
        "priority": "0",
        "higher": "5",
        "end": "The backlog is not shrinking",
        "advice": _MORE_WORKERS,
    },
    "stopped-producer": {
        "producer": "The producer `cron-1:812`",
        "rhythm": "every 30 s",
        "advice": "If this is a scheduler such as Celery's beat, read its log, and start it again.",
    },
    "discarded-jobs": {
        "messages": "52 messages",
        "kinds": "50 were rejected and 2 expired",
        "of_handler": ", for `resize`,",
        "latest": "00:31 UTC",
        "last": ' after "unknown format"',
        "advice": "Set a dead-letter queue. [List and replay](archive.md) the messages with `--outcome dropped` and "
        "`--outcome expired`.",
    },
    "quarantined": {
        "owner": "queue `thumbnails`",
        "entry": "48211",
        "release": __version__,
        "error": "KeyError at leases.py:214",
        "wait": " 59 messages wait.",
        "advice": "See [a queue is quarantined](halts.md#a-queue-is-quarantined).",
    },
    "held-messages": {"queue": "thumbnails-held-in-quarantine", "target": "thumbnails"},
    "failing-schedule": {"schedule": "nightly", "failures": "13 times", "failure": "its queue is full"},
    "waiting-batch": {
        "batch": "import-7",
        "letters": "2 dead letters",
        "queues": "`resize.dead`",
        "dead_letter_queue": "resize.dead",
    },
    "open-batch": {"batch": "import-7", "parts": "41 parts", "length": "25 min"},
    "cancelled-batch": {"batch": "import-7", "part_queue": "pictures"},
    "failed-batch": {"batch": "import-7", "length": "1 h"},
    "silent-node": {
        "stopped": "",
        "advice": "Start it again, or look at its machine. If it is lost, replace it: `raftq cluster replace n2 NEW`.",
    },
    "certificate": {
        "certificate": "the CA certificate `CN=issuing` in /etc/raftq/n2.crt",
        "state": "expires in 3 days, at 29 December 09:41 UTC",
    },
    "other-cluster": {
        "state": "The cluster `orders`, which this cluster has replaced, runs on `n1`. Clients can still use `n1`",
        "advice": "Shut down these nodes and the workers that use them, and keep their data folders.",
    },
    "few-voters": {"voters": "2 voters", "recovered": ""},
    "damaged-node": {
        "state": "has left the cluster, because its data is damaged",
        "advice": "Its log says what is damaged, and whether the node repairs itself. If it does not, start it with an "
        "empty folder and `--join`, then `raftq cluster replace n2 n2`.",
    },
    "differing-nodes": {
        "nodes": "`n1` and `n2`",
        "advice": "Start the nodes that are down, then run `raftq cluster verify`. If they still differ, save a "
        "backup from each, and replace the nodes that you do not trust.",
    },
    "unverified": {"length": "2 days"},
    "no-majority": {
        "others": ", and does not reach `n1` and `n3`",
        "advice": "More than half of the voters must reach each other. There is no connection to `n1` and `n3`: start "
        "what is down, or repair the network.",
    },
    "halted": {
        "entry": "4711",
        "error": "KeyError",
        "place": "queues/leases.py:120 in lease",
        "nodes": "`n1` and `n2`",
        "obstacle": "n3 did not promise to skip the entry",
        "advice": "Start `n3`, or [skip the entry without that node](halts.md#when-the-cluster-has-halted).",
    },
    "disk": {"state": "900 MiB of free disk. Below its reserve, the cluster refuses enqueues", "advice": ""},
    "slow-disk": {
        "write_ms": "120",
        "fastest": "n1",
        "effect": "It leads, so every request waits for it",
        "advice": "",
    },
    "missed-backup": {"last_backup": "The cluster's last complete backup was 3 h ago"},
    "expiring-token": {"token": "3f9a0c41d7e2", "state": "expires in 12 days, at 9 March 14:00 UTC"},
    "discarded-messages": {
        "time": "08:15 UTC",
        "did": "discarded 1,000 messages",
        "advice": "[Replay them](archive.md) with `--outcome expired`, or redrive them from the dead-letter queue.",
    },
    "dropped-log-lines": {"lines": "1,200 lines"},
    "lagging-node": {"entries": "4,000 entries", "did": "reduced its lag", "length": "2 min"},
    "lagging-standby": {
        "node": "dr1",
        "state": "lacks the changes of the last 5 min",
        "advice": "Check its link, its disk and its process. See [monitor a standby](standby.md#monitor-the-lag).",
    },
    "failed-copy": {
        "state": "its disk needs at least 300 MiB more",
        "advice": "Enlarge its disk, delete other files there, or reduce the backlog. The copy then starts by itself. "
        "After another failure, search the node's log for `snapshot not loaded`.",
    },
    "overdue-sweep": {"length": "2 h"},
    "outdated-standby": {"node": "dr1"},
    "reseed": {
        "state": "has damaged data, and waits to copy the data again: n4 is a learner, and does not vote yet",
        "advice": "The node keeps asking the leader. If you know that the other nodes have the right data, run "
        "`raftq cluster replace n2 n2`.",
    },
    "clock": {
        "state": "The clock of `n2` is 3 s ahead of the cluster's, so `n2` cannot lead",
        "advice": "Correct the clock, and enable NTP.",
    },
}


#: The causes that are described in the runbook of an alert. problems.md describes all others.
CAUSES_BY_ALERT: dict[str, list[CauseType]] = {
    alert: [name for name, row in TEMPLATES.items() if row.alert == alert]
    for alert in dict.fromkeys(row.alert for row in TEMPLATES.values())
    if alert is not None
}


def causes(names: Iterable[CauseType]) -> str:
    sections = []
    for name in names:
        row = TEMPLATES[name]
        facts = _Facts(_DEFAULT_FACTS | _FACTS_BY_TYPE.get(name, {}))
        facts["whole_queue"] = facts["queue"]
        text = row.text.format_map(facts)
        advice = row.help.format_map(facts)
        details = f"- **Level:** `{row.level}`\n- **Condition:** {row.condition}\n- **Advice:** {advice}"
        sections.append(f"### `{name}`\n\n> {text}\n\n{details}\n")
    return "\n".join(sections)


def all_causes() -> str:
    """Link to the causes that have a runbook, and describe the others."""
    alerts = {name: alert for alert, names in CAUSES_BY_ALERT.items() for name in names}
    rows = [f"| [`{name}`](runbooks.md#{name}) | {alert} |" for name, alert in sorted(alerts.items())]
    others = causes(name for name in TEMPLATES if name not in alerts)
    return "\n".join(["| Cause | Alert |", "|---|---|", *rows, "", others])


#: The function that generates each table, by (file in docs/, name in the marker comments).
TABLES: dict[tuple[str, str], Callable[[], str]] = {
    **api_tables.TABLES,
    ("reference/api-cluster.md", "scopes"): scopes,
    ("reference/configuration.md", "settings"): config_table.markdown,
    ("reference/exit-codes.md", "exit codes"): exit_codes,
    ("operating/problems.md", "causes"): all_causes,
    **{("runbooks.md", alert): partial(causes, names) for alert, names in CAUSES_BY_ALERT.items()},
    ("operating/monitoring.md", "metrics"): metrics,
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
