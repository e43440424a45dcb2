"""The commands that change membership and leadership: `raftq cluster add`, `remove`, `replace`, `promote`, `demote` and
`transfer`.

With --data they also start and stop nodes of the local cluster that `raftq up` runs, by editing its `cluster.json`.
`raftq up` starts a node that is added to the file, and drops a leaving node once the cluster has removed it. If the
cluster refuses the change, or never received the request, the edit of the file is rolled back.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from raftq.cli.common.connection import (
    ErrorHints,
    call_cluster,
    connection_options,
    print_json,
    print_result,
    resolve_credentials,
    store_cleaned_option,
    wants_json,
)
from raftq.cli.common.copy_progress import CopyStatus
from raftq.cli.common.option_types import FOLDER
from raftq.cli.common.output import echo
from raftq.cli.local.local_nodes import read_node, require_running_cluster, wait_or_fail
from raftq.client.client import AsyncClient
from raftq.client.models import Cluster, ClusterNode
from raftq.node.exit_codes import Exit, Fatal
from raftq.node.local import http_probe
from raftq.node.local.cluster_file import ClusterFile, LocalClusterState, LocalNode
from raftq.node.local.local_cluster import new_joining_node
from raftq.node.settings import config_sources

POLL_SECONDS = 0.3
#: Give up when the joining node has been unreachable, short of disk space, or not a member, for this long.
STALL_TIMEOUT_SECONDS = 60.0
#: A new standby has caught up when its lag is at most this.
_CAUGHT_UP_SECONDS = 2.0

_HINTS = ErrorHints(unknown="check with raftq cluster whether it happened")
_RECOVER = "Only if the voters are lost for good, stop the standby and run there: raftq recover --data FOLDER"
_NO_ADDRESS = "add --peer-address HOST:PORT, or --data of a cluster that raftq up runs"


def _member_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --data and the connection options."""
    data = click.option(
        "--data", type=FOLDER, callback=store_cleaned_option, help="Folder of a cluster that `raftq up` runs."
    )
    return data(connection_options(command))


def _joining_options(command: Callable[..., Any]) -> Callable[..., Any]:
    address = click.option(
        "--peer-address", metavar="HOST:PORT", help="Address at which other nodes reach the new node."
    )
    wait = click.option("--wait/--no-wait", default=True, help="Wait until the node has caught up.  [--wait]")
    return address(wait(_member_options(command)))


@click.command()
@click.argument("node")
@click.option("--standby", is_flag=True, help="Add the node as a standby, which stores all data but does not vote.")
@_joining_options
def add(node: str, standby: bool, peer_address: str | None, wait: bool, data: Path | None) -> None:
    """Add a node to the cluster.

    Before or after this command, start the new node with an empty data folder and raftq node --join. The node becomes a
    voter when it has caught up, unless it is a standby. With --data, this command creates and starts the node on this
    machine.
    """
    config_sources.parse_setting("node_id", node, "NODE")
    if data is not None:
        _LocalCluster(data).join(node, None, wait, standby=standby)
    elif peer_address is not None:
        _join(node, peer_address, None, wait, standby=standby)
    else:
        raise click.UsageError(_NO_ADDRESS)


@click.command()
@click.argument("old")
@click.argument("new")
@_joining_options
def replace(old: str, new: str, peer_address: str | None, wait: bool, data: Path | None) -> None:
    """Replace a node by a new one. OLD may be down.

    When NEW has caught up, it becomes a voter and OLD is removed. If OLD is a standby, NEW becomes a standby too.

    NEW can have the same name as OLD. In that case, stop OLD first, and then start the new node with an empty data
    folder and raftq node --join. With --data, this command stops and starts the nodes for you.
    """
    config_sources.parse_setting("node_id", new, "NEW")
    if data is not None:
        _LocalCluster(data).join(new, old, wait)
        return
    if peer_address is None and old == new:
        # The node with the empty folder may respond too, and knows no members.
        state = call_cluster(lambda client: client.cluster(of_leader=True), hints=_HINTS)
        peer_address = next((member.peer_address for member in state.nodes if member.id == old), None)
    if peer_address is None:
        raise click.UsageError(_NO_ADDRESS)
    _join(new, peer_address, old, wait)


@click.command()
@click.argument("node")
@_member_options
def remove(node: str, data: Path | None) -> None:
    """Remove a node from the cluster.

    The node's process exits automatically, and the cluster never accepts its data folder again. If the node is the
    leader, it transfers leadership first.
    """
    if data is not None:
        _LocalCluster(data).remove(node)
        return
    index = call_cluster(lambda client: client.remove_node(node), hints=_HINTS)
    print_result({"index": index}, f"removed {node}; its process ends by itself with exit code {Exit.FENCED:d}")


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@connection_options
def promote(nodes: tuple[str, ...]) -> None:
    """Turn standbys into voters, for example to move the cluster to another site.

    Each standby must have caught up, and the cluster must have a leader. If the voters are lost for good, use raftq
    recover instead. You can repeat this command: it skips nodes that already vote.
    """
    try:
        _change_roles(nodes, "voter", lambda client: client.promote_nodes(*nodes))
    except Fatal as error:
        if error.code != Exit.UNAVAILABLE:
            raise
        raise Fatal(error.code, f"{str(error).rstrip('.')}. {_RECOVER}") from error


@click.command()
@click.argument("nodes", nargs=-1, required=True, metavar="NODE...")
@connection_options
def demote(nodes: tuple[str, ...]) -> None:
    """Turn voters into standbys, which keep all data but serve no clients.

    If the leader is one of them, it transfers leadership first. At least one voter must remain. You can repeat this
    command: it skips nodes that are already standbys.
    """
    _change_roles(nodes, "standby", lambda client: client.demote_nodes(*nodes))


def _change_roles(nodes: tuple[str, ...], role: str, change: Callable[[AsyncClient], Awaitable[int]]) -> None:
    for node in nodes:
        config_sources.parse_setting("node_id", node, "NODE")
    index = call_cluster(change, hints=ErrorHints(unknown="run this command again"))
    print_result({"index": index}, "\n".join(f"{node} is a {role}" for node in dict.fromkeys(nodes)))


@click.command()
@click.argument("node", required=False)
@connection_options
def transfer(node: str | None) -> None:
    """Transfer leadership to a node, or to the follower with the longest log."""
    leader = call_cluster(lambda client: client.transfer(node), hints=_HINTS)
    print_result({"leader": leader}, f"{leader} leads")


def _join(node: str, address: str, replaces: str | None, wait: bool, *, standby: bool = False) -> None:
    role = _joining_role(replaces, standby)
    index = call_cluster(
        lambda client: client.add_node(node, address, replaces=replaces, standby=standby), hints=_HINTS
    )
    _print_progress(f"{node} is now a {role} (entry {index:,})")
    _warn_of_second_cluster()
    _wait_and_report(node, replaces, index, wait)


def _warn_of_second_cluster() -> None:
    """Name the members that would create the cluster again on an empty folder, now that it has other members."""
    with suppress(Fatal):  # the change itself has succeeded
        for cause in call_cluster(lambda client: client.causes(), timeout_seconds=5):
            if cause.type == "unguarded-bootstrap":
                echo(f"raftq: {cause.text} {cause.help}", err=True)


def _joining_role(replaces: str | None, standby: bool, url: str | None = None) -> str:
    if replaces is not None:
        members = call_cluster(lambda client: client.cluster(), hints=_HINTS, url=url).nodes
        standby = any(member.standby for member in members if member.id == replaces)
    return "standby" if standby else "learner"


def _wait_and_report(node: str, replaces: str | None, index: int | None, wait: bool, url: str | None = None) -> None:
    if wait:
        progress = _JoinProgress(node, None if replaces == node else replaces)
        call_cluster(progress.follow, hints=_HINTS, url=url)
    if wants_json():
        state = call_cluster(lambda client: client.cluster(), hints=_HINTS, url=url)
        print_json({"index": index, "node": next((member for member in state.nodes if member.id == node), None)})


def _print_progress(line: str) -> None:
    """Print a progress line. With --json it goes to stderr, because stdout is reserved for the result."""
    echo(line, err=wants_json())


class _JoinProgress:
    """Prints the progress of a joining node until it has caught up and the node that it replaces is removed."""

    def __init__(self, node: str, replaces: str | None) -> None:
        self._node = node
        self._replaces = replaces
        self._last_line = ""
        self._copy = CopyStatus()
        self._reachable_at = time.monotonic()

    async def follow(self, client: AsyncClient) -> None:
        """Poll until the membership change is complete.

        Raises Fatal(NOT_READY) if the node is unreachable or short of disk space for too long.
        """
        while not self._is_complete(await client.cluster(of_leader=True)):
            await asyncio.sleep(POLL_SECONDS)

    def _is_complete(self, cluster: Cluster) -> bool:
        members = {member.id: member for member in cluster.nodes}
        member = members.get(self._node)
        leader = members.get(cluster.leader or "")
        if member is None or leader is None:  # the responding node is behind, or there is currently no leader
            self._check_stall_timeout()
            return False
        has_caught_up = member.reachable and member.lag_seconds is not None and member.lag_seconds <= _CAUGHT_UP_SECONDS
        if (member.voter or has_caught_up) and self._replaces not in members:
            state = "votes" if member.voter else "has caught up"
            self._show(f"{self._node} {state}" + (f", and {self._replaces} is removed" if self._replaces else ""))
            return True
        self._show(self._status_line(member, leader))
        if member.reachable and not member.disk_low:  # no timeout, because loading a snapshot may take long
            self._reachable_at = time.monotonic()
        self._check_stall_timeout()
        return False

    def _status_line(self, member: ClusterNode, leader: ClusterNode) -> str:
        if member.handshake_failure is not None:
            return f"{self._node} runs at {member.peer_address}, but the handshake fails: {member.handshake_failure}"
        if not member.reachable:
            return f"waiting for {self._node} at {member.peer_address}: start it with raftq node --join"
        if member.disk_low:
            return f"{self._node} is short of disk space, and waits: free some, or enlarge its disk"
        if member.voter:
            return f"{self._node} votes; waiting for the removal of {self._replaces}"
        if leader.match_index is None:  # a follower responded: only the leader knows the match indexes
            return f"{self._node} is catching up"
        entries = f"{self._node} has {member.match_index or 0:,} of {leader.match_index:,} entries"
        return self._copy.line(member) or entries

    def _show(self, line: str) -> None:
        if line != self._last_line:
            self._last_line = line
            _print_progress(line)

    def _check_stall_timeout(self) -> None:
        if time.monotonic() - self._reachable_at > STALL_TIMEOUT_SECONDS:
            state = self._last_line or "it is not a member"
            line = (
                f"{self._node} makes no progress ({state}): check its log. The cluster continues the change by itself"
            )
            raise Fatal(Exit.NOT_READY, line)


class _LocalCluster:
    """Changes the membership of the local cluster that `raftq up` runs, and keeps its `cluster.json` in step."""

    def __init__(self, data: Path) -> None:
        self._file: ClusterFile = require_running_cluster(data)
        self._folder = data.absolute()

    def join(self, node: str, replaces: str | None, wait: bool, *, standby: bool = False) -> None:
        before = self._state()
        old = None if replaces is None else before.node(replaces)
        role = _joining_role(replaces, standby, self._other_urls(node))
        if replaces == node:
            self._check_quorum_without(node)
        listed = before.find(node)
        # `raftq cluster void --without` removes a member, but leaves it in `cluster.json`.
        has_old_folder = listed is not None and (replaces == node or not (listed.joins or self._is_member(node)))
        new_node = self._add_to_file(node, replaces, has_old_folder)
        try:
            old_pid = listed.pid if listed is not None and has_old_folder else None
            wait_or_fail(
                lambda: self._is_running(node, old_pid), f"raftq up to start {node}; its log is {new_node.log}"
            )
        except BaseException:  # includes KeyboardInterrupt
            self._restore_file(node, before)
            raise
        try:
            index = self._add_to_cluster(new_node, replaces, standby)
        except Fatal as error:
            if error.code in (Exit.REFUSED, Exit.UNAVAILABLE):
                self._restore_file(node, before)
            raise
        _print_progress(f"{node} is now a {role}: {new_node.api_url}, with its data in {new_node.data}")
        _wait_and_report(node, replaces, index, wait, self._other_urls(node))
        if old is not None and replaces == node:
            _print_progress(f"the old data of {node} is still in {old.data}")
        elif old is not None and wait:
            self._wait_until_dropped(old)

    def remove(self, node: str) -> None:
        leaving = self._set_leaving(node, True)
        try:
            index = call_cluster(lambda client: client.remove_node(node), hints=_HINTS, url=self._other_urls(node))
        except Fatal as error:
            if error.code in (Exit.REFUSED, Exit.UNAVAILABLE):
                self._set_leaving(node, False)
            raise
        self._wait_until_dropped(leaving)
        if wants_json():
            print_json({"index": index})

    def _check_quorum_without(self, node: str) -> None:
        """Raise Fatal(REFUSED) if the cluster would lose its quorum while `node` restarts with an empty data folder."""
        url = self._other_urls(node)
        members = call_cluster(lambda client: client.cluster(of_leader=True), hints=_HINTS, url=url).nodes
        voters = [member for member in members if member.voter]
        reachable = [member.id for member in voters if member.reachable and member.id != node]
        needed = len(voters) // 2 + 1
        if len(reachable) < needed:
            missing = ", ".join(member.id for member in voters if member.id not in (node, *reachable))
            hint = f"start {missing} first" if missing else "add another node first"
            line = f"without {node} only {len(reachable)} voters are reachable, and writes need {needed}: {hint}"
            raise Fatal(Exit.REFUSED, line)

    def _is_member(self, node: str) -> bool:
        url = self._other_urls(node)
        members = call_cluster(lambda client: client.cluster(of_leader=True), hints=_HINTS, url=url).nodes
        return any(member.id == node for member in members)

    def _add_to_file(self, node: str, replaces: str | None, has_old_folder: bool) -> LocalNode:
        """Add the new node to `cluster.json`, so that `raftq up` starts it.

        An interrupted run may have added it already.
        """
        with self._file.change() as state:
            existing = state.find(node)
            if existing is not None and not has_old_folder:
                if not existing.joins:
                    raise Fatal(Exit.USAGE, f"{node} is already in {self._file.path}: choose another name")
                new_node = existing
            else:
                new_node = new_joining_node(self._folder, state, node)
                new_node.pid = existing.pid if existing else None
                state.nodes = [entry if entry is not existing else new_node for entry in state.nodes]
                if existing is None:
                    state.nodes.append(new_node)
            if replaces not in (None, node):
                state.node(str(replaces)).leaves = True
        return new_node

    def _is_running(self, node: str, old_pid: int | None) -> bool:
        """Return whether `raftq up` has started the node and it responds. The process `old_pid` does not count."""
        current = read_node(self._file, node)
        return (
            current.pid not in (None, old_pid)
            and http_probe.cluster_status(current.api_url, credentials=resolve_credentials()) is not None
        )

    def _add_to_cluster(self, new_node: LocalNode, replaces: str | None, standby: bool) -> int | None:
        """Add the node as a member. Return the log index of the change, or None if an interrupted run
        already added it.
        """
        node = new_node.id
        url = self._other_urls(new_node.id)
        if replaces != node:
            members = call_cluster(lambda client: client.cluster(), hints=_HINTS, url=url).nodes
            if any(member.id == node for member in members):
                return None
        return call_cluster(
            lambda client: client.add_node(node, new_node.peer_address, replaces=replaces, standby=standby),
            hints=_HINTS,
            url=url,
        )

    def _restore_file(self, node: str, before: LocalClusterState) -> None:
        """Roll `cluster.json` back to `before`, but keep the current process state, which `raftq up` may have changed
        since.
        """
        with self._file.change() as state:
            restored = []
            for entry in state.nodes:
                if (previous := before.find(entry.id)) is not None:
                    previous.pid = entry.pid
                    previous.kept_down = entry.kept_down
                    restored.append(previous)
                elif entry.id != node:
                    restored.append(entry)
            state.nodes = restored

    def _set_leaving(self, node: str, leaves: bool) -> LocalNode:
        with self._file.change() as state:
            marked = state.node(node)
            marked.leaves = leaves
        return marked

    def _wait_until_dropped(self, leaving: LocalNode) -> None:
        wait_or_fail(lambda: self._state().find(leaving.id) is None, f"raftq up to drop {leaving.id}")
        _print_progress(f"{leaving.id} has left the cluster; its data is still in {leaving.data}")

    def _other_urls(self, node: str) -> str:
        """Return --url, or else the URLs of all nodes except `node`."""
        return click.get_current_context().meta.get("raftq.url") or ",".join(
            entry.api_url for entry in self._state().nodes if entry.id != node
        )

    def _state(self) -> LocalClusterState:
        state = self._file.read()
        assert state is not None, f"{self._file.path} is gone"
        return state
