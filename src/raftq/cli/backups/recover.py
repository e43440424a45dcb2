"""The command `raftq recover`: forced recovery from one node's data folder after the quorum is permanently lost."""

import os
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

import click

from raftq.cli.backups.backup_age import standby_warning, voter_warning
from raftq.cli.common.option_types import FOLDER, PATH
from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.common.table_output import format_utc, print_table
from raftq.node import bootstrap_record, data_folders
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.folder_lock import FolderLock
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState
from raftq.node.offline import recovery
from raftq.node.offline.recovery import FolderSummary
from raftq.node.old_site import records
from raftq.node.settings import config_file, config_sources
from raftq.node.settings.config import Config

_DATA_LOSS_WARNING = """
This turns {node} into a new cluster of one node. It cannot be undone. Do it only if a majority of the nodes is
permanently lost: their disks are gone, not only their processes or the network.
  - Acknowledged changes that are only in the logs of the lost nodes are lost.
  - Entries above {applied:,} may never have been acknowledged, or were answered as unknown. They are now committed.
  - All leases end, and their receipts return `gone`. Leased messages are delivered again.
  - The cluster gets a new id. It refuses the other nodes if they come back. Their data stays in their folders.
Choose the folder with the longest log: sudo raftq recover --look FOLDER ...
If there is room, copy the folder first.
"""
_STANDBY_WARNING = """
This turns the standby {node} into a new cluster of one node. It cannot be undone.
  - If the main site still runs and only the link to it is cut, you get two clusters that both deliver the same
    messages. Make sure that no client can reach the old site. For a planned move, use raftq cluster promote instead.
  - All leases end, and their receipts return `gone`. Leased messages are delivered again.
  - The cluster gets a new id. It refuses the other nodes if they come back. Their data stays in their folders.
If you have several standbys, choose the one with the latest time: sudo raftq recover --look FOLDER
"""
_NEXT_STEPS = """Next steps:
  1. {start}
  2. Point producers and workers at this node, and remove the URLs of the old nodes. Tokens stay valid.
  3. Add two nodes, because a single node tolerates no failure. Start them with empty folders, join = true and
     cluster_id = "{cluster_id}", then run: raftq cluster add NODE --peer-address HOST:PORT
     If you use raftq setup, run this on your computer instead: raftq setup sync FOLDER --from {node}
     See "After a recovery" in docs/operating/machines.md.
  4. If the old nodes come back, shut them down, and keep their folders: they have the messages that are missing
     here. See docs/operating/old-site.md."""


@click.command()
@click.option(
    "--look",
    is_flag=True,
    help="Only compare the data FOLDERs, to choose the node to recover. This does not change them.",
)
@click.argument("folders", nargs=-1, type=FOLDER, metavar="[FOLDER]...")
@click.option("--data", type=FOLDER, help="Data folder of the node to recover.")
@click.option(
    "--config",
    "settings_file",
    type=PATH,
    help="Settings file of the node to recover, instead of --data. The command updates it for the new cluster.",
)
@click.option("--cluster-id", metavar="NAME", help="New id of the cluster.  [default: a generated one]")
@click.option(
    "--peer-address",
    metavar="HOST:PORT",
    help="Address at which other nodes will reach the recovered node.  [default: unchanged]",
)
@click.option(
    "--stop-old-site",
    is_flag=True,
    help="Make the nodes of the old cluster stop serving clients when they reach this node. This needs a cluster "
    "secret. Leave it out in a drill.",
)
@click.option(
    "--serve-again",
    is_flag=True,
    help="Recover nothing, but let a node that --stop-old-site has stopped serve clients again. A later recovery can "
    "stop it again. The node may be running.",
)
@click.option("--yes", is_flag=True, help="Do not prompt for confirmation.")
def recover(
    look: bool,
    folders: tuple[Path, ...],
    data: Path | None,
    settings_file: Path | None,
    cluster_id: str | None,
    peer_address: str | None,
    stop_old_site: bool,
    serve_again: bool,
    yes: bool,
) -> None:
    """Turn one node into a new cluster after a majority of nodes is permanently lost.

    Use it on a surviving voter, or on a standby after the main site is lost. Stop the node first.

    The new cluster contains all log entries in the node's data folder, whether they were committed or not. Entries that
    this folder lacks are lost. Afterwards, add other nodes with empty data folders, using raftq cluster add.
    """
    if serve_again and (look or stop_old_site or cluster_id or peer_address):
        raise click.UsageError("--serve-again takes only --config or --data")
    if look:
        if data is not None or settings_file is not None or not folders:
            raise click.UsageError("--look takes the data folders to compare, without --data or --config")
        _compare_folders(folders)
        return
    settings = None
    if settings_file is not None:
        if data is not None:
            raise click.UsageError("--config already names the data folder: leave out --data")
        settings = config_sources.load({}, os.environ, settings_file)
        data = settings.data
        peer_address = peer_address or settings.public_peer_address
    if data is None or folders:
        raise click.UsageError("add --data FOLDER or --config FILE of the node to recover, or --look FOLDER ...")
    if serve_again:
        _serve_again(data)
        return
    if stop_old_site:
        _require_secret(settings)
    if peer_address is not None:
        config_sources.parse_setting("peer_address", peer_address, "--peer-address")
    new_id = config_sources.parse_setting(
        "cluster_id", cluster_id or f"recovered-{uuid.uuid4().hex[:8]}", "--cluster-id"
    )
    local = _LocalCluster(data)
    try:
        node = _recover(
            data, new_id, peer_address or local.peer_address, settings, yes=yes, stop_old_site=stop_old_site
        )
        local.make_single_node(new_id)
    finally:
        local.unlock()
    if settings is not None and settings.bootstrap_record_file:
        _record_cluster(Path(settings.bootstrap_record_file), data)
    is_updated = False
    if settings_file is not None and settings is not None and peer_address is not None:
        is_updated = _update_settings(settings_file, settings, new_id, peer_address)
    echo(local.next_steps() or _next_steps(node, new_id, is_updated=is_updated))


def _record_cluster(file: Path, data: Path) -> None:
    """Record the new cluster now, because the node's first start may already find an empty disk."""
    owner = recovery.inspect_folder(data).identity
    with suppress(OSError, ValueError):  # the node tries again, and logs the error
        if file.exists():  # root must not create a file that the node cannot read
            bootstrap_record.add(file, owner.cluster_id, owner.node_uuid)


def _require_secret(settings: Config | None) -> None:
    if not (settings.peer_secret_file if settings else os.environ.get("RAFTQ_PEER_SECRET_FILE")):
        advice = (
            "this node has none, so leave out the flag, and shut down the old nodes by hand"
            if settings
            else "use --config, or set RAFTQ_PEER_SECRET_FILE as for the node"
        )
        line = f"--stop-old-site needs a cluster secret (peer_secret_file), or the old nodes ignore it: {advice}"
        raise Fatal(Exit.USAGE, line)


def _serve_again(data: Path) -> None:
    data_folders.require_data_folder(data)
    try:
        with data_folders.keep_owner(data):
            overruled = records.allow_serving(data, time.time_ns() // 1_000_000)
    except OSError as error:
        raise Fatal(Exit.CONFIG, f"cannot write to {data}: {error.strerror}. Run this as the node's user") from error
    which = "all recoveries so far" if overruled is None else f"the recovery as {overruled.cluster_id}"
    since = "RECOVERY_POINT" if overruled is None else f"'{format_utc(overruled.point_ms)}'"
    echo(
        f"The node of {data} serves clients again, despite {which}. A later recovery can stop it. Repeat this on the "
        "other nodes.\nWhile the recovered cluster runs too, both deliver the same messages.\n"
        "Warning: this cluster lacks all messages that the recovered cluster has confirmed. Keep that cluster's data, "
        "back it up, and bring them over with:\n"
        f"  raftq restore FILE --stranded --since {since}"
    )


def _update_settings(file: Path, settings: Config, cluster_id: str, peer_address: str) -> bool:
    """Change the settings file for the new cluster. If that is not possible, print why and return False."""
    try:
        text = config_file.with_single_member(
            config_file.read_toml_text(file), cluster_id, settings.node_id, peer_address
        )
        file.write_text(text, encoding="utf-8")  # in place, which keeps the file's owner and mode
    except OSError as error:
        echo(f"cannot update {file}: {error.strerror}")
        return False
    echo(f"updated cluster_id, members and join in {file}")
    return True


def _next_steps(node: str, cluster_id: str, *, is_updated: bool) -> str:
    start = "Start the node. With systemd: sudo systemctl start raftq"
    if not is_updated:
        edit = f'In the settings, set cluster_id = "{cluster_id}" (in a container: RAFTQ_CLUSTER_ID).'
        start = f"{edit}\n     {start}"
    return _NEXT_STEPS.format(start=start, node=node, cluster_id=cluster_id)


def _recover(
    data: Path, cluster_id: str, peer_address: str | None, settings: Config | None, *, yes: bool, stop_old_site: bool
) -> str:
    """Recover the folder, and return the name of its node."""
    summary = recovery.inspect_folder(data)
    node = summary.identity.node_id
    _print_folders([summary])
    if summary.damage:
        raise Fatal(Exit.DAMAGED, summary.damage)
    _refuse_useless_recovery(summary, settings)
    if summary.is_standby:
        echo(standby_warning(node, summary.recovery_point_ms))
    else:
        echo(voter_warning(node, summary.committed_ms))
    if summary.changed_ms > summary.committed_ms:
        echo(
            f"The entries above {summary.committed_index:,} are kept, although the old cluster may have dropped them. "
            "Their messages can have ids that the old cluster has confirmed for other messages."
        )
    if not yes:
        warning = _STANDBY_WARNING if summary.is_standby else _DATA_LOSS_WARNING
        echo(warning.format(node=node, applied=summary.committed_index))
        try:
            typed_name = click.prompt(f"Type {node} to continue", default="", show_default=False)
        except click.Abort as error:
            if sys.stdin.isatty():  # on a terminal, Abort means that the user pressed Ctrl-C
                raise
            echo()
            raise Fatal(Exit.USAGE, "cannot ask for confirmation without a terminal: add --yes") from error
        if typed_name != node:
            raise Fatal(Exit.USAGE, "nothing was changed")
    recovery.recover(data, cluster_id, peer_address, time.time_ns() // 1_000_000, stops_old_site=stop_old_site)
    echo(f"{node} is now the only node of the new cluster {cluster_id}")
    if stop_old_site:
        echo(f"each node of {summary.identity.cluster_id} stops serving clients when it reaches {node}")
    return node


def _refuse_useless_recovery(summary: FolderSummary, settings: Config | None) -> None:
    """Raise Fatal if the recovery would create an empty cluster, or has already been completed."""
    owner = summary.identity
    if summary.is_standby:
        has_no_data = summary.recovery_point_ms is None
    else:  # a standby does not know its role until it has received data
        has_no_data = settings is not None and settings.join and not summary.last_term
    if has_no_data:
        raise Fatal(
            Exit.USAGE,
            f"{owner.node_id} has not received any data, so the new cluster would be empty: "
            "recover another node, or restore a backup",
        )
    is_configured = settings is not None and settings.cluster_id == owner.cluster_id
    if is_configured and not owner.boot and summary.configuration and len(summary.configuration.members) == 1:
        raise Fatal(Exit.USAGE, f"{owner.node_id} was already recovered or restored as {owner.cluster_id}: start it")


def _compare_folders(folders: tuple[Path, ...]) -> None:
    """Print a comparison of all readable data folders.

    Then raise Fatal if any folder is not the data folder of a stopped node.
    """
    summaries = list[FolderSummary]()
    lines = list[str]()
    refusals = list[Fatal]()
    for folder in folders:
        try:
            summaries.append(recovery.inspect_folder(folder))
        except Fatal as refusal:
            if refusal.code is Exit.DAMAGED:
                lines.append(str(refusal))
            else:
                refusals.append(refusal)
    if summaries:
        _print_folders(summaries)
    for summary in summaries:
        if summary.is_standby and not summary.damage:
            echo(standby_warning(summary.identity.node_id, summary.recovery_point_ms))
    for line in lines:
        echo(line)
    if refusals:
        raise refusals[0]
    if len({summary.identity.cluster_id for summary in summaries}) > 1:
        raise Fatal(Exit.USAGE, "these folders belong to different clusters: name only those of one cluster")
    usable = [summary for summary in summaries if not summary.unusable_reason]
    if usable and len(folders) > 1:
        best = max(usable, key=lambda summary: summary.last_log_position)
        echo(f"{best.identity.node_id} has the longest log: {suggest('recover', data=best.folder)}")


def _print_folders(summaries: list[FolderSummary]) -> None:
    rows: list[tuple[str, ...]] = [
        ("folder", "node", "cluster", "starts", "term", "last entry", "its term", "committed", "usable")
    ]
    for summary in summaries:
        owner = summary.identity
        numbers = (owner.boot, summary.term, summary.last_index, summary.last_term, summary.committed_index)
        text = [f"{number:,}" for number in numbers]
        usable = f"no: {summary.unusable_reason}" if summary.unusable_reason else "yes"
        rows.append((str(summary.folder), owner.node_id, owner.cluster_id, *text, usable))
    print_table(rows)
    for summary in summaries:
        if summary.damage:
            echo(summary.damage)
        if summary.torn is not None:
            path, offset = summary.torn
            echo(f"{path} ends with an incomplete record at byte {offset}, which does not count")


class _LocalCluster:
    """The local `raftq up` cluster that contains the data folder, if any. Its folder stays locked until `unlock`."""

    def __init__(self, data: Path) -> None:
        self._data = data.absolute()
        self._lock: FolderLock | None = None
        self._file = ClusterFile(self._data.parent)
        state = self._file.read()
        self._secure = state is not None and state.secure
        nodes = state.nodes if state else []
        self._node = next((node for node in nodes if Path(node.data).name == self._data.name), None)
        if self._node is not None:
            folder = self._data.parent
            self._lock = FolderLock(folder, f"another process uses {folder}: stop raftq up first")

    @property
    def peer_address(self) -> str | None:
        return self._node.peer_address if self._node else None

    def make_single_node(self, cluster_id: str) -> None:
        if self._node is not None:
            with data_folders.keep_owner(self._data.parent):
                self._file.create(LocalClusterState(cluster_id, [self._node], self._secure))

    def next_steps(self) -> str | None:
        if self._node is None:
            return None
        folder = self._data.parent
        start = suggest("up", data=folder)
        add = suggest("cluster add", "NODE", data=folder)
        return f"start it: {start}. Then add other nodes: {add}"

    def unlock(self) -> None:
        if self._lock is not None:
            self._lock.unlock()
