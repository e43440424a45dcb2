"""The process supervisor of `raftq up`: restarts nodes that die, starts and stops nodes as other commands request
through `cluster.json`, and prints each change.

It does not start a node that is marked `kept_down`, and does not restart a node whose exit code needs an operator.
"""

import signal
import time
from pathlib import Path

from raftq.cli.common.output import echo
from raftq.cli.common.suggested_commands import suggest
from raftq.cli.local.git_ignore import ignore_in_git
from raftq.node.exit_codes import Exit, meaning, needs_operator
from raftq.node.local import http_probe
from raftq.node.local.local_cluster import LocalCluster, NodeExit

STEP_SECONDS = 0.1
#: Restart backoff. The delay doubles each time the node dies, and is reset once the node has run for STABLE_SECONDS.
RESTART_SECONDS_MIN = 0.5
RESTART_SECONDS_MAX = 30.0
STABLE_SECONDS = 60.0


def print_event(line: str) -> None:
    echo(f"{time.strftime('%H:%M:%S')}  {line}")


class Supervisor:
    def __init__(self, cluster: LocalCluster, *, restart: bool, leader: str | None) -> None:
        self._cluster = cluster
        self._restart = restart
        is_default = cluster.folder == Path("data").absolute()
        #: The --data flag to append to suggested commands. Empty for the default folder.
        self._data_option = {} if is_default else {"data": cluster.folder}
        self._watch = LeaderWatch(cluster, leader)
        self._started_at = dict.fromkeys(cluster.running, time.monotonic())
        self._restart_at: dict[str, float] = {}
        self._restart_delay: dict[str, float] = {}

    def run(self) -> None:
        """Supervise the nodes until a signal handler raises an exception."""
        while True:
            self.step()
            time.sleep(STEP_SECONDS)

    def step(self) -> None:
        for exited in self._cluster.reap_exited():
            self._on_exit(exited)
        for stray in self._cluster.unlisted_nodes():
            self._cluster.stop_node(stray)
            self._started_at.pop(stray, None)
            print_event(f"stopped {stray}")
        for node in self._cluster.drop_removed_nodes():
            self._started_at.pop(node.id, None)
            print_event(f"{node.id} has left the cluster; its data is still in {node.data}")
        for node in self._cluster.nodes:
            down = node.id not in self._started_at
            if down and not node.kept_down and time.monotonic() >= self._restart_at.get(node.id, 0.0):
                self._start(node.id)
        self._watch.poll()

    def _on_exit(self, exited: NodeExit) -> None:
        uptime_seconds = time.monotonic() - self._started_at.pop(exited.node)
        node = next((node for node in self._cluster.nodes if node.id == exited.node), None)
        start = suggest("start", exited.node, **self._data_option)
        if node is None or (node.leaves and exited.code == Exit.FENCED):
            self._cluster.keep_down(exited.node)
            print_event(f"{exited.node} {_describe_exit(exited)}")
        elif node.kept_down:
            print_event(f"{exited.node} was killed; to start it again: {start}")
        elif not self._restart or needs_operator(exited.code):
            self._cluster.keep_down(exited.node)
            print_event(f"{exited.node} {_describe_exit(exited)}; to start it again: {start}")
        else:
            delay = (
                RESTART_SECONDS_MIN
                if uptime_seconds > STABLE_SECONDS
                else self._restart_delay.get(exited.node, RESTART_SECONDS_MIN)
            )
            self._restart_delay[exited.node] = min(2 * delay, RESTART_SECONDS_MAX)
            self._restart_at[exited.node] = time.monotonic() + delay
            print_event(f"{exited.node} {_describe_exit(exited)}; restarting it in {delay:g} s")

    def _start(self, node_id: str) -> None:
        self._restart_at.pop(node_id, None)
        ignore_in_git(self._cluster.folder, self._cluster.nodes)  # the node may be new
        self._cluster.start(node_id)
        if node_id in self._cluster.running:
            self._started_at[node_id] = time.monotonic()
            print_event(f"started {node_id} (process {self._cluster.pid(node_id)})")


def _describe_exit(exited: NodeExit) -> str:
    if exited.code < 0:
        # Some libraries crash with SIGSEGV when a memory allocation fails.
        hint = ", perhaps because memory ran out" if -exited.code == signal.SIGSEGV else ""
        return f"was killed by {signal.Signals(-exited.code).name}{hint}"
    return f"ended with exit code {exited.code}, {meaning(exited.code)}: {exited.last_line}"


class LeaderWatch:
    """Prints a line when the leader changes, and when there has been no leader for NO_LEADER_SECONDS.

    That warning is repeated when the number of running nodes changes.
    """

    NO_LEADER_SECONDS = 2.0
    #: Minimum interval between polls while there is a leader, since each poll costs the cluster a request.
    POLL_SECONDS = 0.5

    def __init__(self, cluster: LocalCluster, leader: str | None) -> None:
        self._cluster = cluster
        self._leader = leader
        self._term = 0
        self._leader_seen_at = time.monotonic()
        #: The last "no leader" line that was printed. Empty while there is a leader.
        self._last_warning = ""

    def poll(self) -> None:
        has_leader = self._leader in self._cluster.running and not self._last_warning
        if has_leader and time.monotonic() - self._leader_seen_at < self.POLL_SECONDS:
            return
        found = self._find_leader()
        if found is not None:
            leader, term = found
            if leader != self._leader or self._last_warning:
                print_event(f"{leader} leads (term {term})")
            self._leader = leader
            self._term = term
            self._last_warning = ""
            self._leader_seen_at = time.monotonic()
        elif time.monotonic() - self._leader_seen_at > self.NO_LEADER_SECONDS:
            before = self._last_warning
            self._last_warning = self._no_leader_line()
            if self._last_warning != before:
                print_event(self._last_warning)

    def _find_leader(self) -> tuple[str, int] | None:
        """Return (leader, term) from the first node that knows a leader of the last seen term or a newer one.

        The last known leader is queried first.
        """
        for node_id in sorted(self._cluster.running, key=lambda node: node != self._leader):
            response = http_probe.cluster_status(
                self._cluster.url(node_id), seconds=0.5, credentials=self._cluster.credentials
            )
            if response and response["leader"] in self._cluster.running and response["term"] >= self._term:
                return response["leader"], response["term"]
        return None

    def _no_leader_line(self) -> str:
        running = len(self._cluster.running)
        size = len(self._cluster.nodes)
        if running <= size // 2:
            return f"no leader: {running} of {size} nodes run, and writes need {size // 2 + 1}"
        return f"no leader, though {running} of {size} nodes run"
