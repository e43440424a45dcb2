"""External ids on three nodes: an upgrade from the previous release, a failover, a snapshot, and repairs."""

# ruff: noqa: F811 - imported fixtures

import itertools
import random
import re
import sqlite3
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from raftq import Client, NotFound, Patience, Worker, outbox
from raftq.common.free_ports import free_port_range
from raftq.node.local.local_cluster import PEER_PORT_OFFSET
from raftq.node.local.polling import wait_until
from tests.cluster.client import ask
from tests.cluster.conftest import up  # noqa: F401 - a fixture
from tests.cluster.up import READY
from tests.released.upgrade_helpers import NODES, ROOT, Installation, Nodes, old  # noqa: F401 - a fixture

pytestmark = [pytest.mark.extended, pytest.mark.timeout(3600)]

#: Each wait only stops a hang.
WAIT_SECONDS = 600
PATIENT = Patience(timeout_seconds=WAIT_SECONDS)

OLD_WORKER = """
from raftq import Worker, outbox

worker = Worker()
outbox.relay(worker, "sqlite:///shop.db")

@worker.task(name="export", queue="exports", result_seconds=3600)
def export(row: int) -> int:
    return -row
"""


def declare(urls: list[str], queue: str = "exports"):
    @Worker(urls, patience=PATIENT).task(name="export", queue=queue, result_seconds=3600)
    def export(row: int) -> int:
        raise AssertionError("only the old worker runs jobs")

    return export


def answer(export, name: object, wait_seconds: float = 0) -> object:
    """Return the result of the job with this external id, or "unknown"."""
    try:
        return export.job_by_external_id(name, wait_seconds=wait_seconds).result(wait_seconds=WAIT_SECONDS)
    except NotFound:
        return "unknown"


@contextmanager
def old_worker(old: Installation, urls: list[str]) -> Iterator[None]:
    with closing(sqlite3.connect(old.folder / "shop.db")) as db, db:
        for statement in outbox.statements("sqlite"):
            db.execute(statement)
    (old.folder / "tasks.py").write_text(OLD_WORKER)
    environ = old.environ | {"RAFTQ_URL": ",".join(urls)}
    with subprocess.Popen([old.command, "worker", "tasks:worker"], cwd=old.folder, env=environ) as process:
        try:
            yield
        finally:
            process.kill()


def load(export, ended: threading.Event, answers: dict[int, object]) -> None:
    for row in itertools.count(1):
        assert export.using(external_id=row).enqueue(row).result(wait_seconds=WAIT_SECONDS) == -row
        answers[row] = answer(export, row)
        if ended.wait(0.02):
            return


def upgrade_and_fail_over(export, nodes: Nodes, new: Installation) -> list[int]:
    """Return the rows whose jobs are known by their ids."""
    answers: dict[int, object] = {}
    ended = threading.Event()

    def wait_for_named_jobs() -> None:
        count_min = len(answers) + 5
        wait_until(lambda: loading.done() or len(answers) >= count_min, WAIT_SECONDS, "jobs with known ids")

    with ThreadPoolExecutor() as threads:
        loading = threads.submit(load, export, ended, answers)
        try:
            wait_until(lambda: answers or loading.done(), WAIT_SECONDS, "a job on the old nodes")
            for node in NODES:
                nodes.stop(node)
                nodes.start(node, new)
                nodes.wait_until_ready(WAIT_SECONDS)
            wait_for_named_jobs()

            leader = nodes.leader()
            nodes.kill(leader)
            wait_for_named_jobs()
            nodes.start(leader, new)
            nodes.wait_until_ready(WAIT_SECONDS)
        finally:
            ended.set()
        loading.result()

    assert answers == {row: -row for row in answers}
    return list(answers)


def send_snapshot(client: Client, export, nodes: Nodes, new: Installation) -> None:
    """A follower misses a named job, and more of the log than the leader keeps."""
    leader = nodes.leader()
    follower = next(node for node in NODES if node != leader)
    nodes.stop(follower)
    job = export.using(external_id="missed", delay_seconds=3600).enqueue(0)
    body = random.Random(1).randbytes(1_000_000)
    for _ in range(200):
        client.queue("ballast").enqueue(body)
        client.purge_queue("ballast")
    nodes.start(follower, new)
    nodes.wait_until_ready(WAIT_SECONDS)

    url = nodes.urls[follower]
    installed = re.compile(r"^raftq_snapshots_installed_total [1-9]", re.MULTILINE)
    wait_until(lambda: installed.search(ask("GET", f"{url}/metrics").text), WAIT_SECONDS, "the snapshot")
    lookup = f"{url}/v1/queues/exports/jobs/external?external_id=missed&consistency=stale"
    wait_until(lambda: ask("GET", lookup).json().get("id") == job.id, WAIT_SECONDS, "the name on the follower")


def repair(client: Client, urls: list[str], new: Installation) -> None:
    """After a restore of one queue and after an undo, a reused id leads to its newest job."""
    export = declare(urls, "reused")
    for row in 1, 2, 3:
        export.using(external_id="again", priority=row % 2).enqueue(row)
    new.run("raftq backup whole.raftq", ",".join(urls))

    for command in "raftq queues undelete reused --yes", "raftq restore whole.raftq --queue reused --add":
        client.purge_queue("reused")
        assert answer(export, "again") == "unknown"
        new.run(command, ",".join(urls))
        assert client.job("reused", export.job_by_external_id("again").id).body == {"row": 3}


def test_external_ids_survive_the_life_of_a_cluster(old: Installation, tmp_path: Path, up) -> None:
    new = Installation(ROOT, tmp_path / "new")
    with closing(Nodes(tmp_path, ["--archive-seconds=3600"])) as nodes:
        for node in NODES:
            nodes.start(node, old)
        nodes.wait_until_ready(WAIT_SECONDS)
        urls = list(nodes.urls.values())
        export = declare(urls)

        with Client(urls, patience=PATIENT) as client, old_worker(old, urls):
            client.define_queue("exports", {"result_seconds": 3600})
            known = upgrade_and_fail_over(export, nodes, new)
            with closing(sqlite3.connect(old.folder / "shop.db", timeout=WAIT_SECONDS)) as db, db:
                outbox.enqueue(db, export.using(external_id="relayed").message(7))
            assert answer(export, "relayed", wait_seconds=WAIT_SECONDS) == -7

            send_snapshot(client, export, nodes, new)
            repair(client, urls, new)
            assert [answer(export, row) for row in known] == [-row for row in known]
        new.run("raftq cluster verify", ",".join(urls))
        assert nodes.alarms() == []

    data = tmp_path / "restored"
    new.run(f"raftq restore whole.raftq --data {data} --port {free_port_range(3, PEER_PORT_OFFSET)}", "")
    restored = up(data=data, new=False)
    restored.wait_for(READY)
    export = declare([node.api_url for node in restored.nodes()])
    assert [answer(export, row) for row in known] == [-row for row in known]
    assert export.job_by_external_id("missed").status().state == "delayed"
