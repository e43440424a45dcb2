"""`raftq trial` as its users run it."""

import shlex
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import boto3
import pytest

from raftq import Client
from raftq.common.free_ports import free_port
from raftq.node.exit_codes import Exit
from tests.cluster.up import READY, Running, Up

pytestmark = pytest.mark.extended


class Trial(Running):
    def __init__(self, *flags: str | Path, port: int | None = None) -> None:
        self.port = port or free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        super().__init__("trial", f"--port={self.port}", *flags)

    def wait(self) -> None:
        self.wait_for("curl -d hello")


@pytest.fixture
def trial() -> Iterator[Callable[..., Trial]]:
    begun: list[Trial] = []

    def start(*flags: str | Path, port: int | None = None) -> Trial:
        begun.append(Trial(*flags, port=port))
        return begun[-1]

    yield start
    for each in begun:
        each.process.kill()
        each.end()


def test_a_trial_needs_no_settings_and_leaves_nothing_behind(trial: Callable[..., Trial]) -> None:
    running = trial()
    running.wait()
    [command] = [line for line in running.lines if "curl" in line]
    subprocess.run(shlex.split(command), capture_output=True, check=True)
    aws = boto3.Session("any", "any", region_name="us-east-1").client("sqs", endpoint_url=running.url)
    aws.send_message(QueueUrl="jobs", MessageBody="from AWS")
    with Client(running.url) as client:
        assert [message.body for message in client.lease("jobs", max=2)] == [b"hello", "from AWS"]
        folder = client.cluster().cluster_id  # the name of the temporary folder
    temporary = [Path("/dev/shm", folder), Path("/tmp", folder)]
    assert any(each.exists() for each in temporary)
    assert running.interrupt() == Exit.STOPPED
    assert not any(each.exists() for each in temporary)


def test_a_trial_keeps_its_data_if_asked(trial: Callable[..., Trial], tmp_path: Path) -> None:
    first = trial("--data", tmp_path / "kept")
    first.wait()
    with Client(first.url) as client:
        client.queue("jobs").enqueue("hello")
    first.process.send_signal(signal.SIGTERM)
    assert first.end() == Exit.STOPPED
    again = trial("--data", tmp_path / "kept")
    again.wait()
    with Client(again.url) as client:
        assert [message.body for message in client.lease("jobs")] == ["hello"]


def test_a_trial_leaves_other_data_and_servers_alone(
    trial: Callable[..., Trial], up: Callable[..., Up], tmp_path: Path
) -> None:
    cluster = up("--nodes=1")
    cluster.wait_for(READY)
    other = trial(port=int(cluster.node("n1").api_url.rpartition(":")[2]))
    assert (other.end(), len(other.lines)) == (Exit.PORT_TAKEN, 1)
    assert "choose another --port" in other.text
    assert cluster.interrupt() == Exit.STOPPED
    for folder, code in ((cluster.data, Exit.CONFIG), (cluster.data / "n1", Exit.FOREIGN_DATA)):
        refused = trial("--data", folder)
        assert (refused.end(), len(refused.lines)) == (code, 1), refused.text
