"""The Compose service of deploy/workers/ runs a worker, and a stop lets its job finish."""

import json
import os
import subprocess
import time
from pathlib import Path

import pytest
import yaml

from tests.docker.composed import IMAGE, Composed, compose
from tests.release.helpers import COMPOSE

pytestmark = pytest.mark.docker

_SHOP = f"{IMAGE}-shop"
_LOG_SECONDS = 90.0
_PROGRAM = """
import subprocess, time

from raftq import SyncDelivery, Worker

worker = Worker()
leaked = []


@worker.lifespan(process=True)
def model():
    time.sleep(3)
    print("model loaded")
    yield "model"
    time.sleep(6 if worker.is_stopping else 0)
    print("model saved")


@worker.handler("QUEUE", process=True, concurrency=1, retries=1, backoff_seconds=0, dead_letter_queue="QUEUE.dead")
def pack(task: str, delivery: SyncDelivery) -> None:
    print("began", task, delivery.failures)
    if task == "exhausts" and not delivery.failures:
        subprocess.Popen(["sleep", "1000"])  # an orphan after the kill
        while True:
            leaked.append(b"x" * 20_000_000)
    if task == "leaks":
        leaked.append(b"x" * 120_000_000)
    while task == "trains" and not worker.is_stopping:
        time.sleep(0.1)
    print("ended", task)
"""


@pytest.mark.parametrize("init", ["docker", "entrypoint"])
def test_a_worker_survives_a_lack_of_memory_and_finishes_its_work_at_a_stop(
    cluster: Composed, tmp_path: Path, init: str
) -> None:
    queue = f"parcels-{init}"
    (tmp_path / "tasks.py").write_text(_PROGRAM.replace("QUEUE", queue))
    (tmp_path / "Dockerfile").write_text(f"FROM {IMAGE}\nCOPY tasks.py /shop/\nWORKDIR /shop\nENTRYPOINT []\n")
    subprocess.run(["docker", "build", "--quiet", "--tag", _SHOP, str(tmp_path)], check=True)
    file = yaml.safe_load(COMPOSE.replace("raftq_default", "raftq-test_default"))
    service = file["services"]["worker"]
    service |= {"image": _SHOP, "mem_limit": "300m", "memswap_limit": "300m"}
    service["command"] += " --max-process-memory 120MB"
    if init == "entrypoint":
        service |= {"init": False, "entrypoint": "raftq-entrypoint", "command": service["command"].partition(" ")[2]}
    (tmp_path / "shop.yml").write_text(yaml.safe_dump(file))
    environment = {**os.environ, "RAFTQ_TOKEN": cluster.token()}

    def do(*arguments: str) -> str:
        command = [*compose(), "-p", _SHOP, "-f", "shop.yml", *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True, check=True
        ).stdout

    def run(task: str, until: str) -> None:
        cluster.raftq("n1", "enqueue", queue, task)
        deadline = time.monotonic() + _LOG_SECONDS
        while until not in do("logs"):
            assert time.monotonic() < deadline, do("logs")
            time.sleep(0.2)

    do("up", "-d")
    try:
        container = do("ps", "-q").strip()
        run("exhausts", until="ended exhausts")
        assert "(zombie)" not in do("exec", "-T", "worker", "sh", "-c", "grep -hs State /proc/[0-9]*/status || true")
        run("leaks", until="ended leaks")
        run("trains", until="began trains")
        subprocess.run(["docker", "stop", container], check=True)
        log = do("logs", "--no-color")
        [state] = json.loads(subprocess.run(["docker", "inspect", container], capture_output=True, check=True).stdout)
    finally:
        do("down", "--timeout", "5")
    lines = [line.partition("| ")[2] for line in log.splitlines()]
    assert [line for line in lines if line.startswith(("model", "began", "ended"))] == [
        *["model loaded", "began exhausts 0"],
        *["model loaded", "began exhausts 1", "ended exhausts", "began leaks 0", "ended leaks", "model saved"],
        *["model loaded", "began trains 0", "ended trains", "model saved"],
    ], log
    assert "killed by SIGKILL, perhaps because memory ran out" in log
    assert (state["State"]["ExitCode"], state["RestartCount"]) == (0, 0)
    totals = json.loads(cluster.raftq("n1", "stats", queue, "--json"))["totals"]
    assert (totals["acked"], totals["nacked"], totals["expired"]) == (3, 1, 0)
