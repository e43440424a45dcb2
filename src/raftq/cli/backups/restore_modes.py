"""Decides which of four restores the flags of `raftq restore` ask for. Nothing here reads a file, a clock or a node."""

import re
from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, fields
from datetime import datetime
from pathlib import Path
from typing import Any, Final

import click

from raftq.node.local.local_cluster import FIRST_PORT
from raftq.node.settings import config_sources

#: A cluster whose time was reset to much earlier than its clocks would end all its delays at once, and a
#: retention that restarted much earlier would keep no messages.
_RESET_TOLERANCE_MS: Final = 86_400_000
#: The year 2286. A larger --at-ms is in microseconds or nanoseconds, and would end every delay, retention and token.
_AT_MS_MAX: Final = 10**13
_TOKEN_ID: Final = re.compile(r"[0-9a-f]{12}")


@dataclass(frozen=True, kw_only=True)
class RestoreFlags:
    """The flags as the user has given them. `commands.restore` has their help."""

    nodes: int | None = None
    port: int | None = None
    at_ms: int | None = None
    restarts_retention: bool = False
    resets_clock: bool = False
    #: The value of each --revoke.
    revoke: Sequence[str] = ()
    queue: str | None = None
    target: str | None = None
    adds: bool = False
    again: bool = False
    is_partial: bool = False
    stranded: bool = False
    since: datetime | None = None
    config_file: Path | None = None
    #: The given settings of a node, by name, in the order of the command line.
    settings: Mapping[str, str] = field(default_factory=dict)

    @classmethod
    def of(cls, options: Mapping[str, Any]) -> RestoreFlags:
        """Convert the parameters that click passes to the command."""
        own_names = {each.name for each in fields(cls)}
        own = {name: value for name, value in options.items() if name in own_names}
        settings = {name: value for name, value in options.items() if name not in own_names and value is not None}
        return cls(**own, settings=settings)


@dataclass(frozen=True, kw_only=True)
class ClusterStart:
    """What a new cluster changes in the data of the backup when it starts."""

    restarts_retention: bool
    resets_clock: bool
    #: The ids of the tokens to revoke.
    revoked: frozenset[str] = frozenset()

    @property
    def retention_flag(self) -> str | None:
        """The flag that lets the retention count from the restore, if one is given."""
        if self.resets_clock:
            return "--reset-clock"
        return "--restart-retention" if self.restarts_retention else None


@dataclass(frozen=True, kw_only=True)
class LocalRestore:
    """Creates all data folders of a cluster for `raftq up`."""

    start: ClusterStart
    #: The folder, before `~` is expanded.
    data: str
    nodes: int
    port: int


@dataclass(frozen=True, kw_only=True)
class NodeRestore:
    """Creates the data folder of one node of a new cluster."""

    start: ClusterStart
    #: 0 stands for the time of the backup.
    at_ms: int
    config_file: Path | None
    settings: Mapping[str, str]


@dataclass(frozen=True, kw_only=True)
class QueueRestore:
    """Copies the queue `queue` of the backup into the queue `target` of a running cluster."""

    queue: str
    target: str
    #: Whether the target may already exist.
    adds: bool = False
    is_partial: bool = False
    again: bool = False


@dataclass(frozen=True, kw_only=True)
class StrandedRestore:
    """Copies the messages that never reached a recovered cluster into that cluster."""

    #: None stands for all queues of the namespace.
    queue: str | None
    #: None stands for the time of the cluster's recovery.
    since_ms: int | None
    is_partial: bool
    again: bool


type RestoreMode = LocalRestore | NodeRestore | QueueRestore | StrandedRestore


def choose_mode(flags: RestoreFlags, variables: Container[str], now_ms: int) -> RestoreMode:
    """`variables` has the names of the environment's variables. Raises click.UsageError."""
    if flags.stranded:
        return _stranded_restore(flags)
    if flags.queue is not None:
        return _queue_restore(flags, flags.queue)

    _refuse_flags_of_running_cluster(flags)
    revoked = _token_ids(flags.revoke)
    start = ClusterStart(restarts_retention=flags.restarts_retention, resets_clock=flags.resets_clock, revoked=revoked)
    if _names_a_node(flags, variables):
        return _node_restore(flags, start, now_ms)
    return _local_restore(flags, start)


def _token_ids(lists: Sequence[str]) -> frozenset[str]:
    ids = frozenset(" ".join(lists).replace(",", " ").split())
    if not all(map(_TOKEN_ID.fullmatch, ids)):  # the value is not shown, because it may be a secret token
        line = "--revoke takes ids of tokens, separated by commas"
        raise click.UsageError(f"{line}: each has 12 hex digits, and is the middle of rq_ID_SECRET")
    return ids


def _names_a_node(flags: RestoreFlags, variables: Container[str]) -> bool:
    has_config_file = flags.config_file is not None or config_sources.FILE_VARIABLE in variables
    has_node_id = bool(flags.settings.get("node_id")) or config_sources.variable("node_id") in variables
    return has_config_file or has_node_id


def _stranded_restore(flags: RestoreFlags) -> StrandedRestore:
    wrong = _flags_of_new_cluster(flags)
    if flags.target is not None:
        wrong.append("--as")
    if flags.adds:
        wrong.append("--add")
    if wrong:
        raise click.UsageError(f"--stranded adds to the queues of a running cluster: leave out {', '.join(wrong)}")

    since_ms = None if flags.since is None else max(round(flags.since.timestamp() * 1000), 0)
    return StrandedRestore(queue=flags.queue, since_ms=since_ms, is_partial=flags.is_partial, again=flags.again)


def _queue_restore(flags: RestoreFlags, queue: str) -> QueueRestore:
    _refuse_since(flags)
    if wrong := _flags_of_new_cluster(flags):
        raise click.UsageError(f"--queue restores into a running cluster, at --url: leave out {', '.join(wrong)}")

    target = flags.target or queue
    return QueueRestore(queue=queue, target=target, adds=flags.adds, is_partial=flags.is_partial, again=flags.again)


def _node_restore(flags: RestoreFlags, start: ClusterStart, now_ms: int) -> NodeRestore:
    if flags.nodes is not None or flags.port is not None:
        line = "--nodes and --port are for raftq up, and the settings of a node are given, too: leave one of them out"
        raise click.UsageError(line)
    if start.retention_flag is not None and flags.at_ms is None:
        raise click.UsageError(f"{start.retention_flag} needs the same time on every node: add --at-ms {now_ms}")

    at_ms = flags.at_ms or 0
    needs_present_time = start.retention_flag is not None or at_ms > _AT_MS_MAX
    if needs_present_time and abs(at_ms - now_ms) > _RESET_TOLERANCE_MS:
        line = "--at-ms is more than a day from this machine's clock: give the present time, in milliseconds"
        raise click.UsageError(line)
    return NodeRestore(start=start, at_ms=at_ms, config_file=flags.config_file, settings=flags.settings)


def _local_restore(flags: RestoreFlags, start: ClusterStart) -> LocalRestore:
    if wrong := [config_sources.flag(name) for name in flags.settings if name != "data"]:
        raise click.UsageError(f"{wrong[0]} is a setting of a single node: add --node-id, or leave it out")
    if flags.at_ms is not None:
        raise click.UsageError("--at-ms is for a single node: add --node-id, or leave it out")

    data = flags.settings.get("data") or "data"
    port = FIRST_PORT if flags.port is None else flags.port
    return LocalRestore(start=start, data=data, nodes=flags.nodes or 3, port=port)


def _flags_of_new_cluster(flags: RestoreFlags) -> list[str]:
    """Return the given flags that only a full restore uses."""
    is_given = {
        "--nodes": flags.nodes is not None,
        "--port": flags.port is not None,
        "--at-ms": flags.at_ms is not None,
        "--restart-retention": flags.restarts_retention,
        "--reset-clock": flags.resets_clock,
        "--revoke": bool(flags.revoke),
        "--config": flags.config_file is not None,
    }
    return [*(flag for flag, given in is_given.items() if given), *map(config_sources.flag, flags.settings)]


def _refuse_flags_of_running_cluster(flags: RestoreFlags) -> None:
    _refuse_since(flags)
    if flags.is_partial or flags.again:
        flag = "--partial" if flags.is_partial else "--again"
        raise click.UsageError(f"{flag} is for a running cluster: add --queue or --stranded")
    if flags.target is not None or flags.adds:
        raise click.UsageError("--as and --add are for a single queue: add --queue")


def _refuse_since(flags: RestoreFlags) -> None:
    if flags.since is not None:
        raise click.UsageError("--since selects stranded messages: add --stranded")
