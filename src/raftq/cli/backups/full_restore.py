"""Implements the full restore, which creates the data folders of a new cluster from a backup."""

import time
from pathlib import Path

from raftq.cli.backups.backup_age import backup_time_ms, backup_warning, future_backup_warning
from raftq.cli.backups.backup_tokens import BackupTokens
from raftq.cli.backups.expiring_queues import ExpiringQueues
from raftq.cli.backups.piped_backup import rereadable_file
from raftq.cli.backups.restore_modes import ClusterStart, LocalRestore, NodeRestore
from raftq.cli.backups.table_scan import TableScan
from raftq.cli.cluster.node import load_config
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.common import text_files
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.offline import restore
from raftq.storage.snapshot import SnapshotHead

#: `--add` skips the messages that a queue still has, so only a longer retention keeps those.
IF_STARTED = """\
If it has started, run both commands for each queue, before workers connect: --add also returns finished jobs.
  raftq queues set NAME --retention-seconds 3650d
  raftq restore FILE --queue NAME --add
Keep that retention until the old messages are done. If they became dead letters, redrive them instead of --add.\
"""


def restore_node(file: Path, mode: NodeRestore) -> None:
    """Raises Fatal."""
    node_config = load_config(mode.config_file, mode.settings)
    if node_config.join:
        raise Fatal(Exit.CONFIG, "a restored node starts a new cluster and cannot join another one: leave out join")

    with restore.guard_empty_folder(node_config.data), rereadable_file(file, node_config.data) as backup_file:
        head, token_lines = _verify(backup_file, mode.start, at_ms=mode.at_ms)
        head, identity = restore.restore_node(
            backup_file,
            node_config.data,
            cluster_id=node_config.cluster_id,
            node_id=node_config.node_id,
            members=node_config.first_members,
            wall_ms=mode.at_ms,
            restarts_retention=mode.start.restarts_retention,
            resets_clock=mode.start.resets_clock,
            revoked=mode.start.revoked,
            head=head,
        )

    echo("\n".join([backup_warning(head), *token_lines]))
    echo(
        f"{node_config.data} is {node_config.node_id} of the new cluster {node_config.cluster_id}, "
        f"with the data of {head.cluster_id} at entry {head.index:,}. "
        f"Restore all members before you start one: {', '.join(node_config.first_members)}"
    )
    echo(f"Use a copy of the same file on each. All must print: {identity}")


def restore_local(file: Path, mode: LocalRestore) -> None:
    """Raises Fatal."""
    data = text_files.expand_path(mode.data)
    with rereadable_file(file, data) as backup_file:
        head, token_lines = _verify(backup_file, mode.start, at_ms=None)
        state, _ = restore.restore_local_cluster(
            backup_file,
            data,
            mode.nodes,
            mode.port,
            restarts_retention=mode.start.restarts_retention,
            resets_clock=mode.start.resets_clock,
            revoked=mode.start.revoked,
            head=head,
        )

    echo("\n".join([backup_warning(head), *token_lines]))
    size = "1 node" if mode.nodes == 1 else f"{mode.nodes} nodes"
    echo(
        f"{data} is the new cluster {state.cluster_id} of {size}, with the data of {head.cluster_id} at entry "
        f"{head.index:,}. To start it: {suggest('up', data=data)}"
    )


def _verify(file: Path, start: ClusterStart, *, at_ms: int | None) -> tuple[SnapshotHead, list[str]]:
    """Verify the backup, and print what its time means for the new cluster. Raises Fatal.

    Return its head, and the report on its tokens. `at_ms` is None for a local cluster, which is restored at the present
    time.
    """
    scan = TableScan()
    queues = ExpiringQueues(scan)
    tokens = BackupTokens(scan)
    now_ms = time.time_ns() // 1_000_000
    head = restore.verify_restorable(file, scan.on_chunk)
    scan.finish()

    is_single_node = at_ms is not None
    if warning := future_backup_warning(head, resets_clock=start.resets_clock, is_single_node=is_single_node):
        echo(warning)

    restarted_ms = None if start.retention_flag is None else at_ms or now_ms
    backup_ms = min(backup_time_ms(head), at_ms or now_ms) if start.resets_clock else backup_time_ms(head)
    if lines := queues.lines(backup_ms, max(now_ms, at_ms or 0), restarted_ms):
        flag = start.retention_flag or "--restart-retention"
        flags = f"{flag} --at-ms {now_ms} on every node" if is_single_node else flag
        echo("Warning: these messages are past their retention when the new cluster starts, or within an hour:")
        echo("\n".join(lines))
        echo(f"To keep them, do not start this cluster. Restore into empty folders again, with {flags}.")
        echo(IF_STARTED)
    return head, tokens.lines(start.revoked, now_ms)
