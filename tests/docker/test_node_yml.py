"""The commands of docker-machines.md run a secure cluster with one container on each of three machines.

One Docker engine plays all machines. Each machine has its own folders, and its own network stack, which an idle
container holds. Shell functions stand in for ssh, scp and sudo.
"""

import json
import os
import re
import shutil
import ssl
import uuid
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from raftq import __version__
from raftq.common import defects
from raftq.node.exit_codes import Exit
from raftq.node.local.polling import wait_until
from tests.docker import base, images
from tests.docker.composed import IMAGE, Composed
from tests.docker.helpers import docker, operator_environment
from tests.drill.shell import Shell
from tests.drill.steps import NodeStep as Step

pytestmark = [
    pytest.mark.docker,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0, reason="the manual uses sudo"),
]

HOSTS = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}
_WAIT_SECONDS = 300
#: The operator's computer. Each machine has a folder in ~/machines, named by its address.
COMPUTER = r"""
sudo() { "$@"; }
scp() { local target=${*: -1}; cp "${@:1:$#-1}" ~/machines/"${target%%:*}/${target#*:}"; }
ssh() (
  [[ $1 != -t ]] || shift
  export HOME=~/machines/$1 COMPOSE_PROJECT_NAME=$MACHINES-${1//./-}
  command=${2//\/etc\/raftq/$HOME/etc}
  cd && eval "${command//\/var\/lib\/raftq/$HOME/data}"
)
"""


class Machines:
    def __init__(self, shell: Shell, built: Composed, addresses: dict[str, str]) -> None:
        self.shell = shell
        self.addresses = addresses
        self.base_image = built.base_image

    def folder(self, node: str) -> Path:
        return self.shell.home / "machines" / self.addresses[node]

    def on_computer(self, script: str) -> str:
        """Run `script` with the machines' addresses instead of the manual's."""
        addresses = {host: self.addresses[node] for node, host in HOSTS.items()}
        script = re.sub("|".join(map(re.escape, addresses)), lambda host: addresses[host[0]], script)
        return self.shell.run(f"test ! -e orders/client.env || source orders/client.env\n{script}")

    def on(self, node: str, script: str) -> str:
        """Run `script` on the node's machine, with the test's image names, and the machine's copy of node.yml."""
        script = script.replace("/path/to/raftq/deploy/compose/node.yml", "~/node.yml")
        script = re.sub(r"raftq:(\d)", rf"{IMAGE}:machine-\1", script)
        script = script.replace("/path/to/raftq", f"--build-arg BASE_IMAGE={self.base_image} ~/clone")
        (self.shell.home / "script").write_text(script)
        return self.shell.run(f'ssh {self.addresses[node]} "$(cat ~/script)"')

    def compose(self, node: str, arguments: str) -> str:
        return self.on(node, f"cd raftq-node && docker compose {arguments}")

    def container(self, node: str) -> dict[str, Any]:
        [shown] = json.loads(docker("inspect", self.compose(node, "ps --all -q node").strip()))
        return dict(shown)

    def check_out(self, sources: Path) -> None:
        for node in HOSTS:
            (self.folder(node) / "clone").unlink(missing_ok=True)
            (self.folder(node) / "clone").symlink_to(sources)

    def start(self, sources: Path, options: str = "") -> None:
        self.check_out(sources)
        self.on_computer(Step.CREATE.script.replace("create orders", f"create orders {options}"))
        for node in HOSTS:
            self.on(node, Step.START.script)
        self.wait_until_healthy()
        self.on_computer(Step.CHECK.script)

    def wait_for_health(self, node: str, status: str) -> None:
        def has_status() -> bool:
            return bool(self.container(node)["State"]["Health"]["Status"] == status)

        wait_until(has_status, _WAIT_SECONDS, f"{node} to be {status}")

    def wait_for_log(self, node: str, text: str) -> None:
        wait_until(lambda: text in self.compose(node, "logs"), _WAIT_SECONDS, f"{node} to log {text}")

    def wait_until_healthy(self) -> None:
        for node in HOSTS:
            self.wait_for_health(node, "healthy")
        self.on_computer("for node in n1 n2; do until raftq cluster can-restart $node; do sleep 1; done; done")

    def wait_for_more_messages(self) -> None:
        log = self.shell.home / "load.log"
        wanted = log.read_text().count(" ok\n") + 20
        wait_until(lambda: log.read_text().count(" ok\n") >= wanted, _WAIT_SECONDS, "more enqueues")

    def leader(self) -> str:
        return str(wait_until(lambda: self._cluster()["leader"], _WAIT_SECONDS, "a leader"))

    def versions(self) -> list[str]:
        self.wait_until_healthy()
        return [node["version"] for node in sorted(self._cluster()["nodes"], key=lambda node: node["id"])]

    def _cluster(self) -> Any:
        return json.loads(self.on_computer("raftq cluster --json"))


def node_yml(sources: Path, folder: Path, network_holder: str) -> str:
    """Return node.yml with the folders and the network stack of one machine, and without Docker's name service."""
    text = (sources / "deploy/compose/node.yml").read_text()
    for old, new in {
        "- /etc/raftq": f"- {folder}/etc",
        "- /var/lib/raftq": f"- {folder}/data",
        "network_mode: host": f"network_mode: container:{network_holder}",
        "    volumes:\n": "    volumes:\n      - /dev/null:/etc/resolv.conf:ro\n",
    }.items():
        assert old in text
        text = text.replace(old, new)
    return text


def remove_project(project: str) -> None:
    for container in docker("ps", "--all", "--quiet", f"--filter=label=com.docker.compose.project={project}").split():
        docker("rm", "--force", container)


@pytest.fixture
def machines(built: Composed, tmp_path: Path) -> Iterator[Machines]:
    network = f"raftq-machines-{uuid.uuid4().hex[:8]}"
    shell = Shell(tmp_path, operator_environment(tmp_path) | {"MACHINES": network})
    shell.clone.mkdir()
    shell.run(COMPUTER)
    shell.as_client = """bash -c 'source orders/client.env && exec "$@"' bash"""
    found = Machines(shell, built, {})
    with ExitStack() as cleanup:
        docker("network", "create", "--internal", network)
        cleanup.callback(docker, "network", "rm", network)
        for node in HOSTS:
            holder = f"{network}-{node}"
            docker("run", "--detach", f"--name={holder}", f"--network={network}", built.base_image, "sleep", "infinity")
            cleanup.callback(docker, "rm", "--force", holder)
            address = docker("inspect", "--format={{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", holder)
            cleanup.callback(remove_project, f"{network}-{address.replace('.', '-')}")
            found.addresses[node] = address
            found.folder(node).mkdir(parents=True)
            (found.folder(node) / "node.yml").write_text(node_yml(built.context, found.folder(node), holder))
        yield found
        assert [defect for node in HOSTS for defect in defects.in_log(found.compose(node, "logs"))] == []


def test_nothing_is_lost_with_the_leader_s_container_or_with_all_containers(
    machines: Machines, built: Composed
) -> None:
    machines.start(built.context)
    assert "healthy" in machines.on("n1", Step.SHOW_CONTAINER.script)
    sources = [mount["Source"] for node in HOSTS for mount in machines.container(node)["Mounts"] if mount["RW"]]
    assert len(set(sources)) == len(sources) == 6
    machines.compose("n1", "exec -T node sh -c '! getent hosts $0' $MACHINES-n2")
    assert "401" in machines.on_computer("curl -si --cacert orders/ca.crt -d hello https://10.0.0.1:7701/q/greetings")
    machines.compose("n1", "exec -T node sh -c '! touch /etc/raftq/n1.key'")
    assert {file.stat().st_mode & 0o077 for file in (machines.folder("n1") / "etc").iterdir()} == {0}

    with machines.shell.load("kill the leader's container"):
        killed = machines.leader()
        machines.compose(killed, "kill")
        machines.wait_for_more_messages()
        assert machines.leader() != killed
        machines.compose(killed, "up -d")
        machines.wait_until_healthy()

    with machines.shell.load("crash the leader's process"):
        crashed = machines.leader()
        machines.compose(crashed, "exec -T node bash -c 'kill -KILL $(</proc/1/task/1/children)' || true")
        wait_until(lambda: machines.container(crashed)["RestartCount"], _WAIT_SECONDS, "Docker to restart the node")
        machines.wait_until_healthy()

    for node in HOSTS:
        machines.compose(node, "down --volumes")
    for node in HOSTS:
        machines.compose(node, "up -d")
    machines.wait_until_healthy()
    machines.shell.check_messages()


def test_an_upgrade_from_the_newest_release_loses_nothing(machines: Machines, built: Composed) -> None:
    old = images.RELEASE
    release = machines.shell.home / "release"
    images.unpack_release(release)
    machines.base_image = base.prepare(release)
    machines.start(release)
    machines.base_image = built.base_image
    machines.check_out(built.context)
    with machines.shell.load("upgrade"):
        for node in HOSTS:
            machines.on(node, Step.BUILD.script)
        machines.on_computer(Step.UPGRADE_ONE.script)
        assert machines.versions() == [old, old, __version__]
        machines.on_computer(Step.UPGRADE_ALL.script)
        assert machines.versions() == [__version__] * 3


def test_a_node_on_other_ports_gets_a_new_certificate_and_waits_for_an_operator_after_a_loss(
    machines: Machines, built: Composed
) -> None:
    machines.start(built.context, "--api-port 7712 --peer-port 8712")
    assert "nothing is wrong" in machines.compose("n1", "exec -T node raftq doctor")
    machines.on_computer(Step.RENEW.script)
    renewed = (machines.shell.clone / "orders/n1/n1.crt").read_text()
    address = (machines.addresses["n1"], 7712)
    wait_until(lambda: ssl.get_server_certificate(address) == renewed, _WAIT_SECONDS, "the new certificate")

    with machines.shell.load("lose the data of a node"):
        machines.compose("n3", "down")
        shutil.rmtree(machines.folder("n3") / "data")
        machines.compose("n3", "up -d")  # creates the folder for root
        machines.wait_for_log("n3", f"stays down with exit code {Exit.CONFIG:d}")
        machines.wait_for_health("n3", "unhealthy")
        assert machines.container("n3")["RestartCount"] == 0

        machines.on("n3", Step.EMPTY_FOLDER.script)
        machines.wait_for_log("n3", "so this node does not create it again")
        machines.on_computer(Step.REPLACE.script)
        machines.wait_until_healthy()
