"""Implements `raftq backup FILE --data FOLDER`: prints up to where the backup has the data, and what it lacks."""

from collections.abc import Iterator
from typing import Any

from msgspec.structs import asdict

from raftq.cli.backups.backup_age import backup_time_ms
from raftq.cli.common.connection import wants_json
from raftq.cli.common.output import echo, echo_exact
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_utc
from raftq.client.encoding.body_encoding import encode_json
from raftq.node.offline.offline_backup import OfflineBackup
from raftq.replication.replica import MEMORY_ERROR


def print_report(backup: OfflineBackup, file: str | None, size: int) -> None:
    """Print the result. `file` is None if the backup went to standard output, and the result then goes to stderr."""
    for warning in backup.warnings:
        echo(f"raftq: {warning}", err=True)
    if wants_json():
        echo_exact(encode_json(_as_json(backup, size)), err=file is None)
    else:
        echo("\n".join(_lines(backup, file, size)), err=file is None)


def _as_json(backup: OfflineBackup, size: int) -> dict[str, Any]:
    return {
        "cluster_id": backup.head.cluster_id,
        "index": backup.head.index,
        "bytes": size,
        "backup_ms": backup_time_ms(backup.head),
        "tables_from": str(backup.tables_from),
        "log_from": str(backup.log_from),
        "last_index": backup.last_index,
        "log_complete": backup.is_log_complete,
        "voided": [[skipped[0], skipped[-1]] for skipped in backup.voided],
        "failed": backup.failed and asdict(backup.failed) | {"later_commands": backup.later_commands},
        "warnings": backup.warnings,
    }


def _lines(backup: OfflineBackup, file: str | None, size: int) -> Iterator[str]:
    head = backup.head
    failed = backup.failed
    yield f"saved cluster {head.cluster_id} at entry {head.index:,} to {file or 'standard output'}: {size:,} bytes"
    when = f", and the state of {format_utc(wall_ms)}" if (wall_ms := backup_time_ms(head)) else ""
    log = f"the log of {backup.log_from}" if backup.has_log else "no log"
    yield f"It has the tables of {backup.tables_from}, {log}{when}."
    for skipped in backup.voided:
        yield f"Left out: entries {skipped[0]:,} to {skipped[-1]:,}, which the cluster had voided."
    if backup.has_log and not backup.is_log_complete:
        yield "The log could not be read to its end: later messages may be missing, and finished jobs may run again."
    if failed is None:
        if backup.is_log_complete:
            yield "The log was replayed to its end."
        return
    yield (
        f"Entry {failed.index:,} raises {failed.error}. Left out: {failed.commands - failed.kept:,} of its "
        f"{failed.commands:,} commands, and {backup.later_commands:,} commands of later entries."
    )
    if failed.maybe_acknowledged:
        yield f"Up to {failed.maybe_acknowledged:,} of them may have been acknowledged, but cannot be applied."
    elif failed.error == MEMORY_ERROR:
        yield "If a node had enough memory for that entry, it may have acknowledged them. Keep the data folders."
    else:
        yield (
            "None of them was acknowledged, unless a node has passed that entry. If one has, make the backup with "
            "that node's folder and release."
        )
    restore = suggest("restore", file or "FILE")
    yield (
        f"The backup has the state that caused the exception. Restore it with {restore}, "
        "and follow raftq why if the exception returns. If that cluster stays halted, start an empty one, and bring "
        "each queue back with --queue NAME."
    )
