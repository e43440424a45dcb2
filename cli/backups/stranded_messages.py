"""Implements `raftq restore FILE --stranded`: copies from a backup of the old site the messages and signals that never
reached the recovered cluster.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

from raftq.api.http import identifiers
from raftq.api.queue_copy import CopyReport
from raftq.cli.backups.queue_copy import QueueCopier
from raftq.cli.backups.restore_queue import effective_namespace, open_backup, queue_exists
from raftq.cli.common.connection import call_cluster, print_result
from raftq.cli.common.interruption import reporting_interruption
from raftq.cli.common.left_out import copied_signals_lines, left_out_lines
from raftq.cli.common.output import echo
from raftq.cli.common.table_output import format_utc_ms
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.offline import restore
from raftq.queues.features.queue_export import QueueCopy
from raftq.queues.views.view import View
from raftq.storage.snapshot import SnapshotHead

if TYPE_CHECKING:
    from raftq.client.client import AsyncClient
    from raftq.client.models import Recovery

_PAGE_QUEUES = 500
#: A standby that has heard from the leader this long after its last entry has all entries of that millisecond.
_SETTLED_MS = 500


def restore_stranded(file: Path, queue: str | None, *, is_partial: bool) -> None:
    """Enqueue the stranded messages of one queue, or of all queues of the namespace. Raises Fatal."""
    advice = "To continue, run the same command within 7 days: later, messages are added twice"
    with reporting_interruption(f"some stranded messages are still missing. {advice}"):
        head = restore.verify_backup(file)
        with open_backup(file) as view:
            since_ms, reports = call_cluster(lambda client: _copy_all(client, view, head, queue, is_partial=is_partial))
    total = CopyReport()
    lines = []
    for name, report in reports.items():
        before = f", and {report.restored_before:,} by an earlier run" if report.restored_before else ""
        lines.append(f"{name}: {report.messages:,} added{before}")
        total.messages += report.messages
        total.signals += report.signals
        for kind, count in report.counts.items():
            total.leave_out(kind, count)
            total.details.setdefault(kind, []).extend(f"{name}: {text}" for text in report.details.get(kind, []))
    left_out = total.left_out()
    lines.append(f"added {total.messages:,} messages that {head.cluster_id} got since {format_utc_ms(since_ms)}")
    lines += copied_signals_lines(total.signals)
    result = {"since_ms": since_ms, "queues": {name: report.messages for name, report in reports.items()}}
    result["signals"] = total.signals
    print_result(result | {"left_out": left_out}, "\n".join([*lines, *left_out_lines(left_out)]))
    if "refused" in left_out:
        raise Fatal(Exit.REFUSED, f"the cluster refused {left_out['refused']['count']:,} of the messages")


def first_missing_ms(recovery: Recovery) -> int:
    """Return the earliest enqueue time of a message that the recovered cluster may lack.

    This is not the recovery point: a message gets its time before it is acknowledged. Several log entries can share a
    millisecond, so in doubt the millisecond of the last entry counts as missing. A duplicate is better than a loss.
    """
    return recovery.last_entry_ms + (recovery.point_ms >= recovery.last_entry_ms + _SETTLED_MS)


async def _copy_all(
    client: AsyncClient, view: View, head: SnapshotHead, queue: str | None, *, is_partial: bool
) -> tuple[int, dict[str, CopyReport]]:
    cluster = await client.cluster(of_leader=True)
    recovery = next((item for item in cluster.recoveries if item.old_cluster_id == head.cluster_id), None)
    if recovery is None:
        line = f"the backup is of {head.cluster_id}, and {cluster.cluster_id} has no record of a recovery from it"
        raise Fatal(Exit.REFUSED, f"{line}: back up the old site, and name the recovered cluster in --url")
    since_ms = first_missing_ms(recovery)
    namespace = effective_namespace(client.namespace, (await client.read("/v1/token", dict[str, Any]))["token"])
    if queue is not None and view.queue(f"{namespace}/{queue}") is None:
        raise Fatal(Exit.REFUSED, f"the backup has no queue {namespace}/{queue}: name another one, or add --namespace")
    reports, other_namespaces = {}, set[str]()
    for key in dict.fromkeys(_queue_keys(view)) if queue is None else [f"{namespace}/{queue}"]:
        key_namespace, name = identifiers.split_key(key)
        stranded = _stranded(view, key, since_ms)
        if not stranded.signals and next(stranded.messages, None) is None:
            continue
        if key_namespace != namespace:
            other_namespaces.add(key_namespace)
            continue
        copier = QueueCopier(client, _stranded(view, key, since_ms), name, f"s{head.digest}", is_partial=is_partial)
        await (copier.add_stranded(since_ms) if await queue_exists(client, name) else copier.create())
        reports[name] = copier.report
    for other in sorted(other_namespaces):
        echo(f"raftq: another namespace has stranded messages: repeat this with --namespace {other}", err=True)
    return since_ms, reports


def _queue_keys(view: View) -> Iterator[str]:
    """Yield the keys of the queues that have messages or signals. A partition stands for its partitioned queue."""
    cursor: str | None = ""
    while cursor is not None:
        page, cursor = view.counters_page(None, "", _PAGE_QUEUES, cursor, oldest=False)
        for counters in page:
            if any(counters.values[:3]) or view.has_signals(counters.key):
                yield view.names(counters.key)[-1]


def _stranded(view: View, key: str, since_ms: int) -> QueueCopy:
    source = view.copy(key, time.time_ns() // 1_000_000)
    assert source is not None, key
    return source._replace(
        messages=(item for item in source.messages if item.message.enqueued_at_ms >= since_ms),
        # An older signal has reached the recovered cluster, where someone may have deleted it since.
        signals=[item for item in source.signals if not item.sent_ms or item.sent_ms >= since_ms],
    )
