"""Spawns the node processes of a local cluster (`raftq up`), with their flags, log files and port checks."""

import os
import socket
import subprocess
import tomllib
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from urllib.parse import urlsplit

from raftq.common.node_process import spawn_node
from raftq.node.local.cluster_file import LocalClusterState, LocalNode
from raftq.node.settings.config_file import read_toml_text

HOST = "127.0.0.1"
_LOG_BYTES_MAX = 64 << 20
#: Environment variables that are not passed to the node. It needs no token, and its environment is visible in /proc.
_WITHHELD_VARIABLES = frozenset(("RAFTQ_TOKEN", "RAFTQ_CA"))


def spawn(state: LocalClusterState, node: LocalNode, flags: Sequence[str]) -> subprocess.Popen[bytes]:
    """Start the process of `node`. If its log file is too large, the file is first rotated to `.log.1`."""
    log = Path(node.log)
    if log.exists() and log.stat().st_size > _LOG_BYTES_MAX:
        log.replace(log.with_suffix(".log.1"))
    # Set RAFTQ_JOIN=false, because the user's RAFTQ_CONFIG may name a file that sets `join`, and variables override
    # that file. A node that should join gets the flag --join, which overrides the variable.
    environ = {name: value for name, value in os.environ.items() if name not in _WITHHELD_VARIABLES} | {
        "RAFTQ_JOIN": "false"
    }
    if state.archive and not _file_sets_archive(environ.get("RAFTQ_CONFIG")):
        environ.setdefault("RAFTQ_ARCHIVE_SECONDS", "1d")
    return spawn_node([*setting_flags(state, node), *flags], log, env=environ)


def _file_sets_archive(config_file: str | None) -> bool:
    """Return whether the user's settings file has `archive_seconds`, which a variable would override."""
    with suppress(OSError, ValueError):  # the node reports a file that it cannot read
        return bool(config_file) and "archive_seconds" in tomllib.loads(read_toml_text(Path(config_file or "")))
    return False


def setting_flags(state: LocalClusterState, node: LocalNode) -> list[str]:
    """Return the node's command-line flags.

    `--members` lists all nodes for a joining node, and only the initial members for the others. A sole initial
    member joins too once the cluster has grown, or it would start a second cluster on an empty folder.
    """
    joins = node.joins or sum(not member.joins for member in state.nodes) == 1
    listed = [member for member in state.nodes if joins or not member.joins]
    members = ",".join(f"{member.id}={member.peer_address}" for member in listed)
    settings = {
        "node-id": node.id,
        "cluster-id": state.cluster_id,
        "data": node.data,
        "members": members,
        "api-listen": urlsplit(node.api_url).netloc,
        "api-url": node.api_url,
        "peer-listen": node.peer_address,
        "peer-address": node.peer_address,
        "log-format": "logfmt",
    }
    switches = ["--join"] if joins and len(state.nodes) > 1 else []
    return [*switches, *(f"--{name}={value}" for name, value in settings.items())]


def is_port_taken(port: int) -> bool:
    """Return whether a process listens on the port. Lingering connections of an exited process do not count."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((HOST, port))
        except OSError:
            return True
    return False


def port_of(address: str) -> int:
    """Return the port at the end of a URL or an address."""
    return int(address.rpartition(":")[2])
