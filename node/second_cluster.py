"""Remembers that a data folder has founded its cluster a second time, so that a restart does not let it serve again.

The other members stop dialing such a node once it is removed, so it may never be told again. No other cause of exit
code 22 is stored, because such a folder can be the only good copy.

The record names the folder's uuid. A recovery changes the uuid, and so clears the record in the same atomic step.
"""

from pathlib import Path
from typing import Final

import structlog

from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local.cluster_file import ClusterFile
from raftq.node.settings.config import Config
from raftq.replication.members.bootstrap_guard import SecondCluster
from raftq.storage.fsync import replace_file

FILE: Final = "second-cluster"

_log = structlog.get_logger("raftq.node")


def can_start_alone(config: Config) -> bool:
    """Return whether a later start on an empty folder would create the cluster again, even after it has grown."""
    if len(config.first_members) > 1 or config.join or config.bootstrap_record_file:
        return False
    try:
        local = ClusterFile(config.data.parent).read()
    except Fatal:
        return True
    # `raftq up` chooses the settings for each start, and lets the first node of a grown cluster join.
    return local is None or all(Path(node.data) != config.data for node in local.nodes)


def remember(folder: Path, node_uuid: str, error: BaseException) -> None:
    """Write the record if the fatal `error` says that `folder` is a second cluster."""
    if not isinstance(error, SecondCluster):
        return
    try:
        replace_file(folder / FILE, f"{node_uuid}\n{error}\n".encode())
    except OSError as failure:
        _log.error(f"cannot record that {folder} is a second cluster: {failure.strerror}. Do not start a node on it")


def verdict(folder: Path, node_uuid: str) -> str:
    """Return why the folder is a second cluster, or "" if it is none. Raises Fatal."""
    try:
        uuid, _, reason = (folder / FILE).read_text(encoding="utf-8", errors="replace").partition("\n")
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise Fatal(Exit.CONFIG, f"cannot read {folder / FILE}: {error.strerror}") from error
    return reason.strip() if uuid == node_uuid else ""


def check(folder: Path, node_uuid: str) -> None:
    """Raise SecondCluster if an earlier start has found that the folder is one."""
    if reason := verdict(folder, node_uuid):
        raise SecondCluster(reason)
