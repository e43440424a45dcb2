"""Programs written against released versions continue to work: their examples, against today's code.

`celery_app.py` is from 0.2.0, the others are from 0.1.0. `0.3.0/` and `0.4.0/` have the shops of
those releases. These files never change. If one of them fails, compatibility is broken.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import psycopg
import pytest
import requests

from raftq import Client
from raftq.bench import temporary_postgres
from raftq.common.free_ports import free_port
from raftq.node.local import http_probe
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.cluster.client import ask

pytestmark = pytest.mark.extended

HERE = Path(__file__).parent
Start = Callable[..., subprocess.Popen[str]]


@pytest.fixture
def start(raftq_server: Server, tmp_path: Path) -> Iterator[Start]:
    """Starts `python -m ...`; what still runs at the end is killed."""
    files = {"ORDERS": str(tmp_path / "orders.db"), "SHOP": str(tmp_path / "shop.db")}
    path = os.pathsep.join([str(HERE), str(HERE.parents[1] / "src")])
    environ = os.environ | files | {"RAFTQ_URL": raftq_server.url, "PYTHONPATH": path}
    started: list[subprocess.Popen[str]] = []

    def start_one(*arguments: str, **more: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-P", "-m", *arguments]
        started.append(subprocess.Popen(command, env=environ | more, cwd=tmp_path, stdout=subprocess.PIPE, text=True))
        return started[-1]

    yield start_one
    for process in started:
        with process:
            process.kill()


def done(process: subprocess.Popen[str]) -> list[str]:
    """What it printed, once it has ended well."""
    printed, _ = process.communicate()
    assert process.returncode == 0, printed
    return printed.splitlines()


def serves(process: subprocess.Popen[str], url: str) -> None:
    def answers() -> bool:
        assert process.poll() is None
        try:
            return http_probe.request("GET", url, seconds=5).status < 500
        except OSError:
            return False

    wait_until(answers, 60, f"{url} answers")


def test_front_end_and_consumers(raftq_server: Server, start: Start) -> None:
    port = free_port()
    front = f"http://127.0.0.1:{port}"
    serves(start("examples.front", f"--port={port}"), f"{front}/health")
    for kind in ("succeed", "reject", "retry"):
        assert ask("POST", f"{front}/publish", {"queue": kind, "body": 1, "dedup_id": kind}).status == 201
    running = {kind: start("examples.consume", kind, "--until-empty") for kind in ("succeed", "reject", "retry")}
    assert {kind: len(done(process)) for kind, process in running.items()} == {"succeed": 1, "reject": 1, "retry": 4}
    assert ask("GET", f"{front}/health").json()["queues"] == {"succeed": 0, "reject": 0, "retry": 0, "dead": 2}
    with Client(raftq_server.url) as client:
        client.queue("lines").enqueue("pushed")
    assert done(start("examples.tail", "lines", "--count=1")) == ["pushed"]


def test_fastapi_application(start: Start) -> None:
    port = free_port()
    order = f"http://127.0.0.1:{port}/orders/a-7"
    serves(start("uvicorn", "examples.fastapi_app:app", f"--port={port}"), order)
    wait_until(lambda: ask("PUT", order, {"item": "lamp"}).status == 200, 60, "the order to be taken")
    worker = start("raftq.cli", "worker", "examples.fastapi_app:worker")
    wait_until(lambda: ask("GET", order).json() == {"confirmed": True}, 60, "the order to be confirmed")
    worker.send_signal(signal.SIGTERM)
    done(worker)


def test_django_application(start: Start) -> None:
    done(start("examples.shop", "migrate", "--run-syncdb"))
    done(start("examples.shop", "define"))
    port = free_port()
    orders = f"http://127.0.0.1:{port}/orders"
    serves(start("examples.shop", "runserver", "--noreload", str(port)), orders)
    order = f"{orders}/{ask('POST', orders, {'item': 'lamp'}).json()['order']}"
    start("raftq.cli", "worker", "examples.shop.worker:worker")
    wait_until(lambda: ask("GET", order).json() == {"confirmed": True}, 60, "the order to be confirmed")


@pytest.mark.parametrize("release", ["0.3.0", "0.4.0"])
def test_django_tasks(release: str, start: Start, tmp_path: Path) -> None:
    """The shop, with tasks that commit with the database, results and progress. The later one also has batches."""
    partner, port = free_port(), free_port()
    shop = {
        "PYTHONPATH": os.pathsep.join([str(HERE / release), str(HERE.parents[1] / "src")]),
        "SHOP": str(tmp_path / "files"),
        "PARTNER_URL": f"http://127.0.0.1:{partner}",
    }
    serves(start("uvicorn", "examples.shop.partner:app", f"--port={partner}", **shop), f"{shop['PARTNER_URL']}/charges")
    done(start("examples.shop", "migrate", "--run-syncdb", **shop))
    url = f"http://127.0.0.1:{port}"
    serves(start("examples.shop", "runserver", "--noreload", str(port), **shop), f"{url}/orders")
    start("examples.shop", "raftq_worker", **shop)
    start("raftq.cli", "worker", "examples.shop.worker:worker", **shop)
    order = requests.post(f"{url}/orders", {"customer": "ada@example.org", "cents": 500}, timeout=60).json()["url"]
    rows = {"file": b"sku,name,cents\nlamp,Lamp,7\n"}
    products = requests.post(f"{url}/imports", files=rows, timeout=60).json()["url"]
    wait_until(lambda: ask("GET", url + order).json() == {"paid": True}, 300, "the order to be paid")
    wait_until(lambda: ask("GET", url + products).json()["result"] == 1, 300, "the product to be stored")
    if release == "0.4.0":
        catalogue = requests.post(f"{url}/catalogues", files=rows, timeout=60).json()["url"]
        summary = "1 products, failed parts: 0"
        wait_until(lambda: ask("GET", url + catalogue).json()["summary"] == summary, 300, "the catalogue's summary")


def test_pipeline(raftq_server: Server, start: Start) -> None:
    with Client(raftq_server.url) as client:
        client.queue("counts").define()  # else `show` fails until the first count makes it
    start("examples.pipeline", "run")
    done(start("examples.pipeline", "put", "to be or not to be"))
    counts = {"2 to", "2 be", "1 or", "1 not"}
    wait_until(lambda: set(done(start("examples.pipeline", "show"))) == counts, 60, "all words to be counted")


def test_celery_application(start: Start) -> None:
    assert len(done(start("examples.celery_app", "to be or not to be"))) == 1
    worker = start("celery", "--app=examples.celery_app", "worker", "--pool=solo", "--loglevel=ERROR")
    assert worker.stdout is not None
    assert "6 words: to be or not to be\n" in worker.stdout


@pytest.mark.skipif(temporary_postgres.why_unavailable() is not None, reason="needs PostgreSQL")
def test_outbox(start: Start) -> None:
    with temporary_postgres.running() as (url, *_), psycopg.connect(url, autocommit=True) as database:
        done(start("examples.outbox", "prepare", DATABASE_URL=url))
        done(start("examples.outbox", "pay", "account", "700", DATABASE_URL=url))
        start("examples.outbox", "relay", DATABASE_URL=url)
        start("raftq.cli", "worker", "examples.outbox:worker", DATABASE_URL=url)
        balances = "SELECT account, cents FROM balances"
        wait_until(lambda: database.execute(balances).fetchall() == [("account", 700)], 60, "the payment to be posted")
