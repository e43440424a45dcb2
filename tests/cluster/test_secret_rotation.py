"""Rotates the cluster secret under load, and recovers a lost admin token, with the commands of the manual.

Folders named 10.0.0.1 to 10.0.0.3 stand for /etc/raftq of three machines.
"""

import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.config import Config
from botocore.exceptions import ClientError

from raftq import Client
from raftq.node.credentials import first_token, secret_file
from raftq.node.local.local_credentials import new_secret
from raftq.node.local.polling import wait_until
from tests.cluster.conftest import LASTING_LEADER
from tests.docs.blocks import ROOT, of
from tests.support.clusters import Layout

pytestmark = pytest.mark.extended

NODES = {"n1": "10.0.0.1", "n2": "10.0.0.2", "n3": "10.0.0.3"}
#: Stand-ins for the commands that reach other machines.
REMOTE = """
sudo() { "$@"; }
ssh() { local command="${*:2}"; eval "${command//\\/etc\\/raftq/$1}"; }
"""


def documented(beginning: str) -> str:
    blocks = [*of(ROOT / "docs/operating/security.md"), *of(ROOT / "docs/operating/by-hand.md")]
    [text] = (block.text for block in blocks if block.text.startswith(beginning))
    return text


class Machines:
    def __init__(self, folder: Path, running: ExitStack) -> None:
        self.folder = folder
        self.token, token_file = first_token.generate()
        layout = Layout(folder)
        self.urls = layout.urls
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("RAFTQ_")}
        self.environment["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        secret = new_secret()
        for node, host in NODES.items():
            (folder / host).mkdir()
            secret_file.write(folder / host / "secret", secret)
            secret_file.write(folder / host / "first-token.json", token_file)
            command = ["raftq", "node", "--tokens", *LASTING_LEADER, *layout.flags[node]]
            command += [f"--peer-secret-file={folder / host}/secret"]
            command += [f"--first-token-file={folder / host}/first-token.json"]
            log = running.enter_context((folder / f"{node}.log").open("w"))
            running.callback(running.enter_context(subprocess.Popen(command, env=self.environment, stderr=log)).kill)
        wait_until(lambda: "first token" in self.logs(), 90, "the first token")
        self.client = running.enter_context(Client(list(self.urls.values()), token=self.token))

    def run(self, script: str) -> subprocess.CompletedProcess[str]:
        environment = self.environment | {"RAFTQ_URL": ",".join(self.urls.values()), "RAFTQ_TOKEN": self.token}
        command = ["bash", "-euo", "pipefail", "-c", REMOTE + script]
        return subprocess.run(
            command, cwd=self.folder, env=environment, capture_output=True, text=True, check=False, timeout=400
        )

    def do(self, script: str) -> str:
        ended = self.run(script)
        assert ended.returncode == 0, f"{script}\n{ended.stdout}{ended.stderr}"
        return ended.stdout

    def logs(self) -> str:
        return "".join((self.folder / f"{node}.log").read_text() for node in NODES)

    def sqs_clients(self, printed_keys: str) -> list[Any]:
        """Return an AWS client for each node. They do not retry, so that every failure shows."""
        key_id, secret_key = re.findall(r"AWS_\w+=(\S+)", printed_keys)
        session, config = boto3.Session(key_id, secret_key, region_name="eu-west-1"), {"total_max_attempts": 1}
        return [session.client("sqs", endpoint_url=url, config=Config(retries=config)) for url in self.urls.values()]


@pytest.fixture(scope="module")
def machines(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Machines]:
    with ExitStack() as running:
        yield Machines(tmp_path_factory.mktemp("machines"), running)


def test_the_secret_is_rotated_under_load_without_a_failed_enqueue(machines: Machines) -> None:
    machines.do(documented("raftq tokens create shop") + "raftq queues create orders.new")
    show_keys = documented("raftq tokens aws")
    old_clients = clients = machines.sqs_clients(machines.do(show_keys))
    queue_url = clients[0].get_queue_url(QueueName="orders.new")["QueueUrl"]
    stop, keys_in_use = threading.Event(), threading.Lock()

    def send_with_sqs(number: int) -> None:
        with keys_in_use:
            clients[number % len(clients)].send_message(QueueUrl=queue_url, MessageBody=str(number))

    def repeat(send: Callable[[int], object]) -> int:
        count = 0
        while not stop.wait(0.005):
            send(count)
            count += 1
        return count

    setup = documented("(umask 077; ssh")
    distribute = setup.partition("\n")[2]
    term, queue = machines.client.cluster().term, machines.client.queue("orders.new")
    with ThreadPoolExecutor() as threads:
        producers = [threads.submit(repeat, send) for send in (send_with_sqs, queue.enqueue)]
        try:
            machines.do(setup + documented("raftq secret add"))
            switched = machines.do(distribute + documented("raftq secret switch"))
            assert re.search(r"old AWS keys: token \w+ \(shop\)", switched)
            assert "AWS clients still use old keys" in machines.run("raftq secret retire secret").stderr
            new_clients = machines.sqs_clients(machines.do(show_keys))
            with keys_in_use:
                clients = new_clients
            machines.do(distribute + documented("raftq secret retire").replace(" secret &&", " secret --aws-idle 0 &&"))
            for client in old_clients:  # on their open connections
                with pytest.raises(ClientError, match="SignatureDoesNotMatch"):
                    client.send_message(QueueUrl=queue_url, MessageBody="refused")
        finally:
            stop.set()
    sent = [producer.result() for producer in producers]
    assert min(sent) > 0
    assert machines.client.stats("orders.new")["ready"] == sum(sent)
    assert machines.client.cluster().term == term
    assert "unauthenticated peer" not in machines.logs()


def test_root_on_a_follower_gets_a_new_admin_token_after_all_tokens_were_revoked(machines: Machines) -> None:
    leader = machines.client.cluster().leader
    follower = next(node for node in NODES if node != leader)
    for token in sorted(machines.client.tokens(), key=lambda token: token.id in machines.token):
        machines.client.revoke_token(token.id)
    listed = machines.do(
        documented("export RAFTQ_TOKEN=$(ssh").replace(NODES["n1"], NODES[follower]) + "raftq activity"
    )
    [token_id] = re.findall(r"^([0-9a-f]{12}) +first ", listed, re.MULTILINE)
    assert token_id not in machines.token
    assert f"first_token_file of {follower}" in listed
    [audit_line] = [line for line in machines.logs().splitlines() if "first token" in line and token_id in line]
    assert all(word in audit_line for word in (f'"source": "{follower}"', '"outcome": "created"'))
    assert "revoked" in machines.run("raftq tokens list").stderr
