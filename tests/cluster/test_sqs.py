"""AWS's own clients on three real nodes, while the leader is killed."""

import os
import re
import shutil
import subprocess
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import boto3
import pytest
from botocore.config import Config

from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from tests.docs import blocks
from tests.support.network import host_network
from tests.support.overlay import install_overlay

# The programs know one follower: it must not lead by the time the leader is killed.
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("lasting_leader")]

PROGRAMS = Path(__file__).parents[1] / "api" / "sqs" / "programs"
#: The last version whose boto3 speaks the query protocol.
QUERY = ("boto3==1.28.80", "botocore==1.31.80", "urllib3<2.1")
NODE = "@aws-sdk/client-sqs@3.1197.0"
MESSAGES = 60

Run = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    """Start a program. What still runs at the end is killed."""
    started: list[subprocess.Popen[str]] = []

    def start(*command: object, **more: str) -> subprocess.Popen[str]:
        texts = [str(one) for one in command]
        environ = os.environ | more
        started.append(subprocess.Popen(texts, cwd=tmp_path, env=environ, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start
    for process in started:
        with process:
            process.kill()


def followers(cluster: LocalCluster) -> list[str]:
    leader = cluster.wait_ready()
    return [cluster.url(node.id) for node in cluster.nodes if node.id != leader]


def client(url: str) -> Any:
    config = Config(max_pool_connections=20)
    return boto3.Session("any", "any", region_name="us-east-1").client("sqs", endpoint_url=url, config=config)


def finishes(process: subprocess.Popen[str], cluster: LocalCluster) -> None:
    """Kill the leader while the program works: it does all its work all the same."""
    assert process.stdout is not None
    for _ in range(5):
        assert process.stdout.readline() == "sent\n"
    leader = cluster.wait_ready()
    cluster.kill(leader)
    lines = process.stdout.read().splitlines()
    assert (lines[-1], process.wait()) == ("done", 0)
    cluster.start(leader)


@pytest.mark.extended
def test_other_sdks_and_protocols(cluster: LocalCluster, run: Run, tmp_path: Path) -> None:
    uv = Path(sys.executable).with_name("uv")
    with host_network():
        subprocess.run([uv, "pip", "install", "--quiet", "--target", tmp_path / "query", *QUERY], check=True)
        subprocess.run(["npm", "install", "--silent", "--no-audit", "--no-fund", NODE], cwd=tmp_path, check=True)
    url, _ = followers(cluster)
    old = run(sys.executable, PROGRAMS / "work.py", url, "old", MESSAGES, PYTHONPATH=str(tmp_path / "query"))
    finishes(old, cluster)
    url, _ = followers(cluster)
    finishes(run(sys.executable, PROGRAMS / "work.py", url, "new", MESSAGES), cluster)
    shutil.copy(PROGRAMS / "work.mjs", tmp_path)
    url, _ = followers(cluster)
    finishes(run("node", tmp_path / "work.mjs", url, "node", MESSAGES), cluster)


def test_documented_commands_and_programs(cluster: LocalCluster, run: Run) -> None:
    url = followers(cluster)[0]
    page = [one for one in blocks.of(blocks.ROOT / "docs/integrations/sqs.md") if one.name not in blocks.NOT_RUN]
    shell = "".join(one.text for one in page if one.language == "sh").replace("http://127.0.0.1:7701", url)
    program = "".join(one.text for one in page if one.language == "python").replace("http://127.0.0.1:7701", url)
    with run("sh", "-ec", f"PATH=/usr/bin:$PATH\n{shell}\nexec '{sys.executable}' -c '{program}'") as process:
        assert process.stdout is not None
        assert process.stdout.read().splitlines()[-1] == "hello"
    assert process.returncode == 0


def test_aws_command_line(cluster: LocalCluster, run: Run) -> None:
    url = followers(cluster)[0]
    keys = {"AWS_ACCESS_KEY_ID": "any", "AWS_SECRET_ACCESS_KEY": "any", "AWS_DEFAULT_REGION": "us-east-1"}

    def aws(*arguments: str) -> str:
        with run("/usr/bin/aws", "--endpoint-url", url, "--output", "text", "sqs", *arguments, **keys) as process:
            printed, _ = process.communicate()
        assert process.returncode == 0
        return printed

    queue = aws("create-queue", "--queue-name", "jobs").strip()
    aws("send-message", "--queue-url", queue, "--message-body", "hi")
    assert "\thi\t" in aws("receive-message", "--queue-url", queue).replace("\n", "\t")


def test_celery_runs_every_task(cluster: LocalCluster, run: Run, tmp_path: Path) -> None:
    """The worker knows only the leader, which is killed while the worker waits for tasks, and starts again."""
    # As the manual advises: kombu 5.7.0 stops a worker when a receive fails. Celery 5.7 does not accept an older kombu.
    overlay = install_overlay(tmp_path / "celery", "celery", "kombu!=5.7.0")
    leader, other = cluster.wait_ready(), followers(cluster)[0]
    root = Path(__file__).parents[2]
    environ = {"PYTHONPATH": os.pathsep.join([overlay["PYTHONPATH"], str(root), str(root / "src")])}
    celery = [sys.executable, "-m", "celery", "--app", "examples.celery_app", "worker", "--concurrency=2"]
    worker = run(*celery, "--loglevel=ERROR", RAFTQ_URL=cluster.url(leader), **environ)
    texts = [" ".join("word" for _ in range(count)) for count in range(1, 31)]
    printed = ""

    def send(some: list[str]) -> None:
        sent, _ = run(sys.executable, "-m", "examples.celery_app", *some, RAFTQ_URL=other, **environ).communicate()
        assert len(sent.splitlines()) == len(some)

    def wait_for(count: int) -> None:
        """Two processes of the worker write to one pipe, so lines may be mixed."""
        nonlocal printed
        assert worker.stdout is not None
        while len(set(re.findall(r"([0-9]+) words: ", printed))) < count:
            more = os.read(worker.stdout.fileno(), 65536).decode()
            assert more, "the worker has ended"
            printed += more

    send(texts[:1])
    wait_for(1)
    cluster.kill(leader)
    send(texts[1:])
    cluster.start(leader)
    wait_for(len(texts))


def test_fifo_queues_keep_their_order_and_repeat_nothing(cluster: LocalCluster) -> None:
    first, second = map(client, followers(cluster))
    given = {"FifoQueue": "true", "ContentBasedDeduplication": "true", "VisibilityTimeout": "600"}
    queue = first.create_queue(QueueName="orders.fifo", Attributes=given)["QueueUrl"]
    got: dict[str, list[int]] = defaultdict(list)

    def send(group: str) -> None:
        for at in range(MESSAGES):
            first.send_message(QueueUrl=queue, MessageBody=f"{group} {at}", MessageGroupId=group)

    def receive() -> None:
        while sum(map(len, got.values())) < 3 * MESSAGES:
            attempt = str(uuid4())  # a retry gets the messages of an answer that was lost with the leader
            found = second.receive_message(
                QueueUrl=queue, MaxNumberOfMessages=10, WaitTimeSeconds=1, ReceiveRequestAttemptId=attempt
            )
            for one in found.get("Messages", []):
                group, at = one["Body"].split()
                got[group].append(int(at))
                second.delete_message(QueueUrl=queue, ReceiptHandle=one["ReceiptHandle"])

    with ThreadPoolExecutor() as pool:
        work = [pool.submit(send, group) for group in "abc"] + [pool.submit(receive)]
        wait_until(lambda: len(got) == 3, 60, "messages arrive")
        cluster.kill(cluster.wait_ready())
        for one in work:
            one.result(120)
    assert got == {group: list(range(MESSAGES)) for group in "abc"}
