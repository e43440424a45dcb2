"""Real nodes on this machine, which the manual's commands reach as if `raftq setup` had installed them on others.

Shell functions stand in for `ssh`, `sudo`, `systemctl` and `raftq setup`. `make drill` has the real ones.
"""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftq.common.free_ports import free_port_range
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from tests.docs.blocks import ROOT

#: Each machine is a folder in $MACHINES, in which `raftq` stands for /var/lib/raftq, and `etc` for /etc/raftq.
_STAND_INS = r"""
set -euo pipefail
ssh() (
  machine=$MACHINES/$1
  shift
  words="$*"
  words=${words//\/var\/lib\/raftq/$machine/raftq}
  eval "${words//\/etc\/raftq/$machine/etc}"
)
sudo() {
  if [[ $1 == -u ]]; then shift 2; fi
  "$@"
}
systemctl() {
  if [[ $1 != start ]]; then
    kill "$(< "$machine/pid")" && rm "$machine/pid" && flock "$machine/raftq" true || return
  fi
  if [[ $1 != stop ]]; then
    (exec raftq node --config "$machine/etc/raftq.toml" --until-stdin-closes) <&"$LIFELINE" >> "$machine/log" 2>&1 &
    echo $! > "$machine/pid"
  fi
}
raftq() {
  if [[ $1 != setup ]]; then command raftq "$@"; return; fi
  if [[ $2 == create ]]; then mkdir "$3" && touch "$3/client.env"; return; fi
  for machine in "$MACHINES"/*; do
    if [[ $* == *"--no-start --move-aside" ]]; then
      mv "$machine/raftq" "$machine/raftq.orders" && mkdir "$machine/raftq"
      sed -i "s/^cluster_id = .*/cluster_id = '$3'/" "$machine/etc/raftq.toml"
    else
      systemctl start raftq
    fi
  done
}
"""
#: The limit for one script. It only ends a hang.
_SCRIPT_SECONDS_MAX = 600
_PEER_PORT_OFFSET = 10


class Machines:
    """The cluster `orders`, whose nodes n1, n2, ... are on the machines 10.0.0.1, 10.0.0.2, ..."""

    def __init__(self, folder: Path, size: int, lifeline: int) -> None:
        """The nodes exit when the pipe `lifeline` is closed."""
        self.folder = folder / "machines"
        #: The operator's working folder.
        self.home = folder / "home"
        self.hosts = [f"10.0.0.{number}" for number in range(1, size + 1)]
        self._lifeline = lifeline

        self._first_port = free_port_range(size, _PEER_PORT_OFFSET)
        self.urls = [f"http://127.0.0.1:{self._first_port + index}" for index in range(size)]
        self.environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "RAFTQ_URL": ",".join(self.urls),
            "MACHINES": str(self.folder),
            "LIFELINE": str(lifeline),
        }

        self.home.mkdir()
        (self.home / "deploy").symlink_to(ROOT / "deploy")

    def install(self, *settings: str) -> None:
        """Start the nodes with these further lines in their settings, and wait until they are ready."""
        peers = [f"127.0.0.1:{self._first_port + _PEER_PORT_OFFSET + index}" for index in range(len(self.hosts))]
        for index, host in enumerate(self.hosts):
            machine = self.folder / host
            (machine / "etc").mkdir(parents=True)
            lines = [
                f"node_id = 'n{index + 1}'",
                "cluster_id = 'orders'",
                f"data = '{machine}/raftq'",
                f"bootstrap_record_file = '{machine}/etc/bootstrap-record'",
                f"api_listen = '127.0.0.1:{self._first_port + index}'",
                f"peer_listen = '{peers[index]}'",
                "archive_seconds = '1d'",
                *settings,
                "[members]",
                *(f"n{number} = '{peer}'" for number, peer in enumerate(peers, 1)),
            ]
            (machine / "etc/raftq.toml").write_text("\n".join(lines))

        self.run("raftq setup deploy orders")
        self.wait_ready()

    def wait_ready(self) -> None:
        wait_until(lambda: all(map(_is_ready, self.urls)), 120, "the nodes to be ready")

    def run(self, script: str) -> str:
        """Run commands in the operator's shell. They must succeed. Return all their output."""
        with subprocess.Popen(
            ["bash", "-c", _STAND_INS + script],
            cwd=self.home,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            pass_fds=[self._lifeline],
            start_new_session=True,
        ) as shell:
            try:
                output, _ = shell.communicate(timeout=_SCRIPT_SECONDS_MAX)
            except BaseException:
                with suppress(ProcessLookupError):
                    os.killpg(shell.pid, signal.SIGKILL)
                raise

        assert shell.returncode == 0, f"{script}\n{output}"
        return output


def _is_ready(url: str) -> bool:
    with suppress(OSError):
        return http_probe.request("GET", f"{url}/readyz").status == 200
    return False


@contextmanager
def machines(folder: Path, size: int) -> Iterator[Machines]:
    reading, writing = os.pipe()
    try:
        yield Machines(folder, size, reading)
    finally:
        os.close(writing)
        os.close(reading)
        for data in folder.glob("machines/*/raftq"):
            subprocess.run(["flock", "--timeout=60", data, "true"], check=True)  # wait until the node has exited
