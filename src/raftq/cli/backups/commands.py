"""The commands `raftq backup` and `raftq restore`. The file name `-` means standard output or standard input."""

import io
import os
import shutil
import stat
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import click
from click.core import ParameterSource

from raftq.cli.backups.completion_report import report_completion
from raftq.cli.backups.piped_backup import STREAM
from raftq.cli.backups.restore_modes import (
    LocalRestore,
    NodeRestore,
    QueueRestore,
    RestoreFlags,
    StrandedRestore,
    choose_mode,
)
from raftq.cli.cluster.node import setting_flags
from raftq.cli.common.connection import (
    ErrorHints,
    call_cluster,
    connection_options,
    queue_options,
    resolve_credentials,
    wants_json,
)
from raftq.cli.common.name_arguments import queue_option
from raftq.cli.common.option_types import FILE_OR_STREAM, FOLDER, Number, PastTime
from raftq.cli.common.output import echo, echo_exact
from raftq.cli.common.progress import with_byte_count
from raftq.client.encoding.body_encoding import encode_json
from raftq.client.models import BackedUp
from raftq.client.operations.backup_files import copy_access, lock_backup, replace_backup
from raftq.common import disk_errors
from raftq.common.fsync import sync_file
from raftq.common.url_secrets import printable_urls
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.local_cluster import FIRST_PORT

if TYPE_CHECKING:
    from _typeshed import ReadableBuffer

    from raftq.client.client import AsyncClient


_HINTS = ErrorHints(unavailable="check with raftq cluster which nodes run, and name one of them in --url")


@click.command()
@click.argument("file", type=FILE_OR_STREAM)
@click.option(
    "--data",
    "folders",
    type=FOLDER,
    multiple=True,
    help="Read the data folder of a stopped node instead of the running cluster. Repeat it for each node.",
)
@click.option(
    "--stop-at-memory-error",
    is_flag=True,
    help="With --data: if a log entry raises MemoryError, leave out that entry and all later ones, instead of failing.",
)
@connection_options
def backup(file: Path, folders: tuple[Path, ...], stop_at_memory_error: bool) -> None:
    """Save a backup of the cluster while it runs.

    The backup comes from the first node in --url that can provide one, after that node has caught up. Nodes without a
    leader come last. To keep the load off the leader, name a follower. If FILE is -, the backup goes to standard
    output, and status messages go to standard error.

    FILE is replaced only after the new backup is complete and verified. If the new backup is older, or may be of
    another cluster, or if FILE is no plain backup, the old file is kept as FILE.kept-1, and so on.

    With --data, the backup is made from the data folders of stopped nodes, without changing the folders. It includes
    their log up to the first command that cannot be applied. The output says what was left out. If the backup may
    lack confirmed changes, it is saved, but the exit code is 34.
    """
    if folders:
        _backup_offline(file, folders, stop_at_memory_error)
        return
    if stop_at_memory_error:
        raise click.UsageError("--stop-at-memory-error is for the folders of stopped nodes: name them with --data")
    backup_online(file)


def backup_online(file: Path, nightly_node: str | None = None) -> None:
    """Back up the running cluster, in the context of the command `backup`. Raises Fatal."""
    is_stream = file == STREAM
    if is_stream:
        cluster_id = None
        saved = _backup_to_stdout()
    else:
        cluster_id, saved = _backup_to_file(file)
    state = http_probe.cluster_status(saved.url, credentials=resolve_credentials())
    url = printable_urls(saved.url)
    if state is not None and state["leader"] is None:
        line = "has no contact with a leader, so the backup may lack the newest changes: name another node in --url"
        echo(f"raftq: {url} {line}", err=True)
    elif not is_stream:  # a stream is not verified, and may never reach a disk
        report_completion(saved.url, resolve_credentials(), nightly_node)
    if cluster_id is None and state is not None:
        cluster_id = state["cluster_id"]
    if wants_json():
        result = {"cluster_id": cluster_id, "index": saved.index, "bytes": saved.bytes, "url": url}
        echo_exact(encode_json(result), err=is_stream)
    else:
        what = f"{f'cluster {cluster_id}' if cluster_id else 'the cluster'} at entry {saved.index:,}"
        where = "standard output" if is_stream else file
        echo(f"saved {what} to {where}: {saved.bytes:,} bytes, from {url}", err=is_stream)


def _backup_to_file(file: Path) -> tuple[str, BackedUp]:
    """Download a backup, verify it, and only then replace `file`.

    Return the cluster id and the backup. Raises Fatal.
    """
    from raftq.node.offline import restore  # imported lazily: it loads the storage layer

    with _replacing(file) as staging:
        part = staging.with_name(f"{staging.name}.part")
        size = lambda: part.stat().st_size if part.exists() else 0  # noqa: E731
        saved = _download(staging, size)
        head = restore.verify_backup(staging)
    return head.cluster_id, saved


def _download(target: Path | BinaryIO, size: Callable[[], int]) -> BackedUp:
    """Save a backup to `target`, and show its `size` meanwhile. Raises Fatal."""
    from raftq.client.connection.download import DownloadFailed  # imported lazily, as in `call_cluster`

    async def download(client: AsyncClient) -> BackedUp:
        try:
            return await with_byte_count(size, client.backup(target))
        except DownloadFailed as error:  # the node runs, so the advice of `_HINTS` would mislead
            raise Fatal(Exit.UNAVAILABLE, str(error)) from error

    return call_cluster(download, hints=_HINTS)


def _backup_offline(file: Path, given: Sequence[Path], stop_at_memory_error: bool) -> None:
    """Make a backup from the data folders of stopped nodes. Raises Fatal."""
    # imported lazily: they load the storage layer and the state machine
    from raftq.cli.backups.offline_backup import print_report
    from raftq.node.offline import offline_backup, restore

    if click.get_current_context().get_parameter_source("url") is ParameterSource.COMMANDLINE:
        raise click.UsageError("--data reads stopped nodes, and --url a running cluster: leave one of them out")
    folders = offline_backup.node_folders(given)
    is_stream = file == STREAM
    for folder in () if is_stream else folders:
        if file.resolve().is_relative_to(folder.resolve()):
            raise Fatal(Exit.FILE_REFUSED, f"{file} is inside the data folder {folder}: name a file outside of it")
    with _copying_to_stdout() if is_stream else _replacing(file) as staging:
        saved = offline_backup.write(folders, staging, stop_at_memory_error=stop_at_memory_error)
        restore.verify_backup(staging)
        size = staging.stat().st_size
    print_report(saved, None if is_stream else str(file), size)

    if saved.may_lack_acknowledged:
        line = "the backup is saved, but may lack confirmed messages"
        raise Fatal(Exit.NOT_ALL, f"{line}: keep the data folders, and add those of other nodes if you have any")


@contextmanager
def _replacing(file: Path) -> Iterator[Path]:
    """Yield a temporary path, whose file replaces `file` if the `with` block succeeds. Raises Fatal."""
    if file.exists() and not file.is_file():
        line = f"{file} is a device or a pipe, and a backup replaces FILE: name another file, or - for standard output"
        raise Fatal(Exit.FILE_REFUSED, line)
    target = file.resolve() if file.is_symlink() else file
    if _is_node_data(target):
        line = f"{file} is part of the data of a node, and a backup replaces FILE: name another file"
        raise Fatal(Exit.FILE_REFUSED, line)
    staging = target.with_name(f"{target.name}.unread")
    try:
        with lock_backup(target), ExitStack() as cleanup:
            cleanup.callback(staging.unlink, missing_ok=True)
            staging.unlink(missing_ok=True)  # what a killed backup has left must not be kept
            staging.touch(0o600)
            copy_access(target, staging)
            yield staging
            if (warning := replace_backup(staging, target)) is not None:
                echo(f"raftq: {warning}", err=True)
    except BlockingIOError as error:
        raise Fatal(Exit.FILE_REFUSED, f"another raftq backup writes {target}: wait until it has ended") from error
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, disk_errors.format_write_error(file, error)) from error


@contextmanager
def _copying_to_stdout() -> Iterator[Path]:
    """Yield a temporary path, whose file goes to standard output if the `with` block succeeds. Raises Fatal."""
    with _standard_output() as out, tempfile.TemporaryDirectory(prefix="raftq-backup-") as folder:
        staging = Path(folder) / "backup"
        yield staging
        with staging.open("rb") as source:
            shutil.copyfileobj(source, out)


def _is_node_data(file: Path) -> bool:
    if file.suffix == ".wal":
        return (file.absolute().parent.parent / "data.mdb").exists()
    return file.name in ("data.mdb", "lock.mdb") and any(file.parent.glob("log.*"))


class _CountingWriter(io.BufferedWriter):
    size = 0

    def write(self, data: ReadableBuffer) -> int:
        written = super().write(data)
        self.size += written
        return written


def _backup_to_stdout() -> BackedUp:
    """Stream a backup to standard output. Raises Fatal, and BrokenPipeError if the pipe's reader has exited."""
    with _standard_output() as out:
        return _download(out, lambda: out.size)


@contextmanager
def _standard_output() -> Iterator[_CountingWriter]:
    """Yield standard output for a backup, and sync it at the end if it is a file."""
    if sys.stdout.isatty():
        raise Fatal(Exit.USAGE, "standard output is a terminal: add > FILE, or | and a program that takes the backup")
    try:
        with _CountingWriter(io.FileIO(sys.stdout.fileno(), "wb", closefd=False)) as out:
            yield out
            out.flush()
            if stat.S_ISREG(os.fstat(out.fileno()).st_mode):
                sync_file(out.fileno())
    except BrokenPipeError:
        raise
    except OSError as error:
        raise Fatal(Exit.FILE_REFUSED, f"cannot write the backup to standard output: {error.strerror}") from error


@click.command()
@click.argument("file", type=FILE_OR_STREAM)
@click.option("--nodes", type=Number(1, 9), help="For raftq up: number of nodes.  [3]")
@click.option("--port", type=Number(1, 60_000), help=f"For raftq up: first API port.  [{FIRST_PORT}]")
@click.option(
    "--at-ms",
    type=Number(0),
    help="For a single node: time of the restore in milliseconds since 1970, the same for every node. The cluster's "
    "clock starts no earlier. Rarely needed.  [when FILE was made]",
)
@click.option(
    "--restart-retention",
    "restarts_retention",
    is_flag=True,
    help="Let the retention of all messages count from the restore. For a single node, this needs --at-ms.",
)
@click.option(
    "--reset-clock",
    "resets_clock",
    is_flag=True,
    help="Start from the time of the restore, although the clocks were ahead when FILE was made. Includes "
    "--restart-retention. For a single node, this needs --at-ms.",
)
@click.option(
    "--revoke",
    multiple=True,
    metavar="ID,...",
    help="Revoke these tokens before the new cluster starts. Name all that were revoked after the backup, "
    "and the same on every node. The list may be empty.",
)
@queue_option("--queue", help="Restore only this queue, into the running cluster at --url.")
@click.option("--as", "target", metavar="NAME", help="With --queue: restore the queue under this name.  [its old name]")
@click.option(
    "--add",
    "adds",
    is_flag=True,
    help="With --queue: add the messages to an existing queue. Messages that a restore or an undo has added to it "
    "within 7 days are left out. So are those that it still has under the same id, also after a full restore. That "
    "needs a token with admin: otherwise the command warns, and adds them again.",
)
@click.option(
    "--again",
    is_flag=True,
    help="With --queue or --stranded: fill a queue that was purged or deleted after an earlier run, although some "
    "messages of that run may have run. Without --stranded, also add messages that the queue still has, or that a "
    "finished repair has added.",
)
@click.option(
    "--partial",
    "is_partial",
    is_flag=True,
    help="With --queue or --stranded: leave out the stored signals that the cluster refuses, instead of stopping.",
)
@click.option(
    "--stranded",
    is_flag=True,
    help="After raftq recover: FILE is a backup of the old site. Add the messages that never reached the recovered "
    "cluster at --url to its queues, or only to --queue.",
)
@click.option(
    "--since",
    type=PastTime(),
    help="With --stranded: add the messages that the cluster of FILE got since this time (UTC), although the cluster "
    "at --url was not recovered from it. Use this to take back a failover.",
)
@queue_options
@setting_flags
def restore(file: Path, **options: Any) -> None:
    """Create a new cluster from a backup.

    With only --data, the command creates a local cluster for `raftq up --data DATA`. With the settings of a node (the
    same as for raftq node), it creates the data folder of that node. Do this for every node, with the same FILE,
    cluster_id and members, before you start any node.

    The new cluster has all messages of the backup, but discards those that are past their queue's retention. The
    command first lists these queues. Messages that were leased are ready again, and receipts of the old cluster return
    `gone`. Work that was finished after the backup runs again. The command lists the backup's tokens, which are valid
    unless you name them in --revoke. If FILE is -, the backup comes from standard input.

    With --queue, the command restores one queue into a running cluster instead. It restores the queue's settings and
    subscriptions, and enqueues its messages again, with new ids. It prints what it could not restore.
    """
    mode = choose_mode(RestoreFlags.of(options), os.environ, time.time_ns() // 1_000_000)

    # imported lazily: they load the storage layer, and the last two also the state machine
    match mode:
        case LocalRestore():
            from raftq.cli.backups.full_restore import restore_local

            restore_local(file, mode)
        case NodeRestore():
            from raftq.cli.backups.full_restore import restore_node

            restore_node(file, mode)
        case QueueRestore():
            from raftq.cli.backups.restore_queue import restore_queue

            restore_queue(file, mode)
        case StrandedRestore():
            from raftq.cli.backups.stranded_messages import restore_stranded

            restore_stranded(file, mode)
