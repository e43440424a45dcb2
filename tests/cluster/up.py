"""Run `raftq up`, `raftq trial` and other commands as a user does."""

import os
import signal
import subprocess
import threading
from collections.abc import Mapping, Sequence
from pathlib import Path

from raftq.common.free_ports import free_port_range
from raftq.common.node_process import RAFTQ
from raftq.node.local.cluster_file import ClusterFile, LocalNode
from raftq.node.local.local_cluster import PEER_PORT_OFFSET, new_state
from raftq.node.local.polling import wait_until

READY = "Ctrl-C stops the cluster"


class Running:
    """A running command, and its output."""

    def __init__(
        self, *arguments: str | Path, environ: Mapping[str, str] | None = None, raftq: Sequence[str | Path] = RAFTQ
    ) -> None:
        self.lines: list[str] = []
        self.process = subprocess.Popen(
            [*raftq, *arguments],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            env=os.environ | (environ or {}),
        )
        self._reader = threading.Thread(target=self._read)
        self._reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        with self.process.stdout:
            for line in self.process.stdout:
                self.lines.append(line.rstrip())

    @property
    def text(self) -> str:
        return "\n".join(self.lines)

    def wait_for(self, *words: str, seconds: float = 90) -> None:
        """Wait until a line contains all of `words`."""
        found = lambda: any(all(word in line for word in words) for line in list(self.lines))  # noqa: E731
        wait_until(lambda: found() or self.process.poll() is not None, seconds, f"{words} in:\n{self.text}")
        self._reader.join(0 if found() else 10)
        assert found(), self.text

    def end(self) -> int:
        code = self.process.wait(90)
        self._reader.join()
        return code

    def interrupt(self) -> int:
        self.process.send_signal(signal.SIGINT)
        return self.end()


class Up(Running):
    """A running `raftq up`."""

    def __init__(
        self,
        data: Path,
        *flags: str,
        environ: Mapping[str, str] | None = None,
        raftq: Sequence[str | Path] = RAFTQ,
    ) -> None:
        self.data = data
        super().__init__("up", "--data", data, *flags, environ=environ, raftq=raftq)

    def nodes(self) -> list[LocalNode]:
        state = ClusterFile(self.data).read()
        assert state is not None
        return state.nodes

    def node(self, node_id: str) -> LocalNode:
        return next(node for node in self.nodes() if node.id == node_id)


def prepare_dev_cluster(data: Path) -> str:
    """Make `raftq dev` use free ports. Return the URL of its node."""
    data.mkdir()
    state = new_state(data.absolute(), 1, free_port_range(1, PEER_PORT_OFFSET))
    state.archive = True
    state.development = True
    ClusterFile(data).create(state)
    return state.nodes[0].api_url


def run(*arguments: str, environ: Mapping[str, str] | None = None) -> tuple[int, str]:
    given = os.environ | (environ or {})
    ended = subprocess.run([*RAFTQ, *arguments], capture_output=True, text=True, check=False, env=given)
    return ended.returncode, (ended.stdout + ended.stderr).strip()
