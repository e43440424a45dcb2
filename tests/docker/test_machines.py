"""The commands of machines.md set up and maintain a secure cluster by hand, with a container for each machine.

This process is the operator's computer. Shell functions stand in for ssh and scp, and for systemd, which the image
lacks: they run the start command that `raftq setup install` prints. tests/drill runs `raftq setup deploy`.
"""

import os
import re
import ssl
import subprocess
import sys
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from raftq.node.local.polling import wait_until
from tests.docker.composed import IMAGE
from tests.docs.blocks import ROOT, of

pytestmark = pytest.mark.docker

HOSTS = ("10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.4", "10.9.0.1")
#: The state of a machine after the package was installed. The image has the user raftq, which a new machine lacks.
NEW_MACHINE = "userdel raftq && ln -s /opt/raftq/bin/raftq /usr/local/bin/ && touch /booted && exec sleep infinity"
REMOTE = r"""
remote() { docker exec --interactive --workdir /root "$MACHINES-$1" env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin \
  sh -c "until test -e /booted; do sleep 0.1; done; ${*:2}"; }
scp() { tar -C "$(dirname "$2")" --mode=a+rX -c "$(basename "$2")" | remote "${3%:}" tar -x; }
ssh() {
  local command="${*:3}" output start
  [[ $command != "systemctl kill"* ]] || command='kill -KILL $(cat /node.pid)'
  output=$(remote "$1" "$command")
  echo "$output"
  if start=$(grep -o 'runuser .*' <<<"$output"); then
    start=${start/-- /-- sh -c \'echo \$\$ >/node.pid; exec \"\$@\"\' sh }
    remote "$1" "install -o raftq /dev/null /node.pid; (until $start; do sleep 1; done) >/node.log 2>&1 &"
  fi
}
"""


def block(text: str, page: str = "operating/machines.md") -> str:
    """Return the only code block of the page that contains `text`."""
    [found] = (block.text for block in of(ROOT / "docs" / page) if text in block.text)
    return found


def docker(*arguments: str) -> str:
    return subprocess.run(["docker", *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


class Computer:
    def __init__(self, folder: Path, network: str, address_by_host: dict[str, str]) -> None:
        self.folder, self.address_by_host = folder, address_by_host
        environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = environment | {"PATH": path, "MACHINES": network}

    def run(self, script: str) -> str:
        """Run `script` with the containers' addresses instead of the manual's. Return its output."""
        script = re.sub("|".join(map(re.escape, HOSTS)), lambda host: self.address_by_host[host[0]], script)
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", REMOTE + script],
            cwd=self.folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, f"{script}\n{done.stdout}{done.stderr}"
        return done.stdout

    def run_as_client(self, script: str) -> str:
        return self.run(f"source orders/client.env\n{script}")

    def run_without_deploy(self, script: str) -> str:
        """Run `script`, but replace `raftq setup deploy` by the commands that the script has printed."""
        output = self.run_as_client(script.replace("raftq setup deploy orders", ""))
        return self.run_as_client(output.partition("Or do that by hand:")[2])


@pytest.fixture
def computer(built: object, tmp_path: Path) -> Iterator[Computer]:
    network = f"raftq-machines-{uuid.uuid4().hex[:8]}"
    address_by_host = {}
    with ExitStack() as cleanup:
        docker("network", "create", "--internal", network)
        cleanup.callback(docker, "network", "rm", network)
        for host in HOSTS:
            options = (
                "--detach",
                "--init",
                "--no-healthcheck",
                "--user=root",
                f"--network={network}",
                "--entrypoint=sh",
            )
            container = docker("run", *options, IMAGE, "-c", NEW_MACHINE)
            cleanup.callback(docker, "rm", "--force", "--volumes", container)
            address = docker("inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", container)
            docker("rename", container, f"{network}-{address}")
            address_by_host[host] = address
        yield Computer(tmp_path, network, address_by_host)


def test_the_manual_sets_up_a_secure_cluster_and_maintains_it(computer: Computer) -> None:
    setup = block("raftq setup create").replace("raftq setup deploy orders\n", block("scp -r", "operating/by-hand.md"))
    output = computer.run(setup)
    assert (output.count("create the user raftq"), "warning" in output) == (3, False), output
    assert re.search(r"^cluster orders: .*\nnode .*(\nn\d +https://.*){3}", output, re.MULTILINE), output
    assert computer.run("remote 10.0.0.1 'ls n1; stat -c \"%U %a\" /etc/raftq/n1.key /var/lib/raftq'").split("\n") == [
        *("bootstrap-record", "ca.crt", "first-token.json", "n1.crt", "raftq.service", "raftq.toml"),
        *("raftq 600", "raftq 700", ""),
    ]

    [first] = re.findall(r"rq_\S+", (computer.folder / "orders" / "client.env").read_text())
    tokens = block("raftq tokens revoke").replace("FIRST-ID", first.split("_")[1])
    prometheus = block("raftq tokens create prometheus", "operating/monitoring.md")
    computer.run_as_client(tokens + block("raftq queues create") + prometheus)
    assert "revoked" in computer.run_as_client(f"! RAFTQ_TOKEN={first} raftq cluster 2>&1")

    assert "n4 votes" in computer.run_without_deploy(block("raftq setup add orders n4"))
    computer.run_without_deploy(block("dr1=10.9.0.1 --standby", "operating/standby.md"))
    assert re.search(r"dr1 .*standby", computer.run_as_client("raftq cluster"))
    secrets = computer.run_as_client("raftq secret status orders/secret --wait 1m")
    assert re.search(r"dr1 +single", secrets), "a rotation of the secret must wait for the standby"

    output = computer.run_without_deploy(
        block("tokens create backup", "operating/by-hand.md") + block("raftq setup renew")
    )
    assert "n1 of the cluster orders keeps running" in output
    backup = re.findall(r"run this every night: (.*)", output)[0]
    assert "saved cluster orders" in computer.run(f"remote 10.0.0.2 runuser -u raftq -- {backup}")
    renewed, n1 = (computer.folder / "orders/n1/n1.crt").read_text(), computer.address_by_host["10.0.0.1"]
    wait_until(lambda: ssl.get_server_certificate((n1, 7701)) == renewed, 60, "n1 to serve its new certificate")

    [leader] = computer.run_as_client(r"until raftq cluster | grep -oP 'n\K\d(?= leads)'; do sleep 1; done").split()
    failover = block("raftq stress").replace("--seconds 20", "--seconds 8").replace("10.0.0.1", f"10.0.0.{leader}")
    assert "every acknowledged message was delivered" in computer.run_as_client(failover)
