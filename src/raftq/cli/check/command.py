"""The command `raftq check`: its options and its output."""

import asyncio
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import redirect_stdout
from datetime import datetime

import click

from raftq.cli.check.report import Finding, Origin, QueueReport, Source
from raftq.cli.check.scan import LIMIT, check_workers
from raftq.cli.common.connection import (
    ErrorHints,
    errors_as_fatal,
    json_option,
    namespace_option,
    print_json,
    wants_json,
)
from raftq.cli.common.name_arguments import queue_option
from raftq.cli.common.option_types import Number, PastTime
from raftq.cli.common.output import Styled, echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.workers.cluster_environment import cluster_defaults
from raftq.cli.workers.loading import check_namespace, load_worker
from raftq.node.exit_codes import Exit, Fatal

NOT_CHECKED = "follow-up messages that chains and batches have not sent yet, and rows of outbox tables"
_COLORS = {"error": "red", "warning": "yellow", "incomplete": "yellow", "ok": "green"}
_HINTS = ErrorHints("check that the cluster runs, or set RAFTQ_URL", "nothing was changed, so run the check again")


@click.command()
@click.argument("workers", metavar="MODULE:NAME...", nargs=-1, required=True)
@queue_option(
    "--queue", "queues", multiple=True, help="Check only this queue. May be repeated.  [all queues that have a handler]"
)
@click.option("--prefix", help="Also report queues with this prefix that get messages, but have no handler.")
@click.option(
    "--since", type=PastTime(), help="Check only archived messages that were acked since this time, such as 10m."
)
@click.option(
    "--limit",
    type=Number(1),
    default=LIMIT,
    metavar="N",
    help=f"Maximum number of waiting messages, and of archived ones, to read from each queue.  [{LIMIT}]",
)
@click.option("--details", is_flag=True, help="Add the texts of validators, which may contain values of messages.")
@click.option(
    "--fail-on-reject", is_flag=True, help="Also fail for warnings about messages that the worker would reject."
)
@click.option("--strict", is_flag=True, help="Treat warnings and incomplete checks as errors.")
@json_option
@namespace_option
def check(
    workers: tuple[str, ...],
    queues: tuple[str, ...],
    prefix: str | None,
    since: datetime | None,
    limit: int,
    details: bool,
    fail_on_reject: bool,
    strict: bool,
) -> None:
    """Check that a worker's handlers accept the messages in the cluster.

    Run it from a new release, before its workers start. MODULE:NAME names a raftq.Worker, as for `raftq worker`, and
    the command connects as that worker would.

    It checks waiting messages, the newest 500 acked messages of each handler, schedules, dead letters and the
    settings that the code declares. It only reads, and calls no handler. The exit code is 40 if there are errors.

    \b
    Example:
      raftq check tasks:worker --prefix shop.
    """
    try:
        with redirect_stdout(sys.stderr):  # what the program prints must not mix with the result
            with cluster_defaults() as imported:
                loaded = {name: load_worker(name) for name in workers}
                imported.workers += loaded.values()
            for worker in loaded.values():
                check_namespace(worker)
                worker._warn_of_atomic_requests()  # the import may have set up Django after the declarations
            with errors_as_fatal(_HINTS):
                reports = asyncio.run(check_workers(loaded, queues=queues, prefix=prefix, since=since, limit=limit))
    except SystemExit as error:  # from an import or a validator. Its code may be 0, which would count as a passed check
        raise Fatal(Exit.USAGE, f"the check did not finish: the program called sys.exit({error.code!r})") from error
    findings = [finding for report in reports for finding in report.findings]
    for finding in () if details else findings:
        finding.details = None
    failing = ("error", "warning", "incomplete") if strict else ("error",)
    has_passed = not any(finding.level in failing or (fail_on_reject and finding.rejects) for finding in findings)
    not_checked = NOT_CHECKED
    if not all(report.has_all_schedules for report in reports):
        not_checked = f"schedules without the prefix `{prefix}` (the token cannot list them), {NOT_CHECKED}"
    if wants_json():
        fields = "queue", "namespace", "worker", "status", "exists", "checked", "handlers", "findings"
        listed = [{name: getattr(report, name) for name in fields} for report in reports]
        print_json({"passed": has_passed, "queues": listed, "not_checked": not_checked})
    else:
        _print_reports(reports)
        echo(f"Not checked: {not_checked}.")
    if not has_passed:
        click.get_current_context().exit(Exit.CHECK_FAILED)


def _print_reports(reports: Sequence[QueueReport]) -> None:
    width = (
        max(len(label) for report in reports for label in ["no data", *(each.level for each in report.findings)]) + 2
    )

    def print_entry(label: str, first: str, *rest: str | None) -> None:
        echo(Styled(label.ljust(width), color=_COLORS.get(label)), first)
        for line in filter(None, rest):
            echo(" " * width, " ".join(line.splitlines()))

    report_counts = Counter(report.queue for report in reports)
    for report in reports:
        is_shared = report.worker and report_counts[report.queue] > 1
        name = f"{report.queue} ({report.worker})" if is_shared else report.queue
        checked = _counts_text(report.checked)
        for finding in report.findings:
            counts = _counts_text(finding.counts, report.checked.get("recent"), finding.schedules)
            if finding.level == "incomplete":
                counts = f"Checked: {checked or 'nothing'}"
            print_entry(finding.level, f"{name}: {finding.text}", counts, _example(report, finding), finding.details)
        if len(report.handlers) > 1 and report.checked:
            is_complete = all(finding.level != "incomplete" for finding in report.findings)
            for handler, result in sorted(report.handlers.items()):
                if not result.checked:
                    print_entry("no data", f"{name}: `{handler}`: none waiting, and none of {report.searched:,} recent")
                elif result.status == "ok" and is_complete:
                    print_entry("ok", f"{name}: `{handler}`: {_counts_text(result.checked)}")
        elif not report.findings:
            nothing = "no waiting or recent messages" if report.exists else "the queue does not exist"
            print_entry(report.status, f"{name}: {checked or nothing}")


def _counts_text(counts: Mapping[Source, int], all_recent: int | None = None, schedules: Sequence[str] = ()) -> str:
    def text(source: Source, count: int) -> str:
        plural = "" if count == 1 else "s"
        if source == "schedule" and schedules:
            return f"the schedule{plural} " + ", ".join(f"`{name}`" for name in schedules)
        recent = "recent" if all_recent is None else f"of {all_recent:,} recent"
        words = {"failed": "already failing", "recent": recent, "dead": f"dead letter{plural}"}
        return f"{count:,} {f'schedule{plural}' if source == 'schedule' else words.get(source, source)}"

    return ", ".join(text(source, count) for source, count in counts.items())


def _example(report: QueueReport, finding: Finding) -> str | None:
    options = {"namespace": report.namespace} if report.namespace else {}
    match finding.example if finding.level != "untyped" else None:
        case Origin("schedule", _, name):
            return f"Example: {suggest('schedules show', name, **options)}"
        case Origin(_, queue, message_id):
            return f"Example: {suggest('messages show', queue, message_id, **options)}"
    return None
