"""The shop as real processes: every job is done, and every order is paid and thanked once, whatever is killed."""

import re
import sqlite3
import subprocess
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
import requests

from raftq import Client, NewMessage
from raftq.bench import temporary_postgres
from raftq.common.free_ports import free_port
from raftq.node.local.local_cluster import LocalCluster
from raftq.node.local.polling import wait_until
from raftq.testing import Server
from tests.cluster.programs import Start, done, serves

pytestmark = pytest.mark.extended

PICTURE = Path(__file__).parents[2] / "docs/pictures/dashboard.png"
#: Another handler in the worker of the shop, which lets no other thread run for four times its lease.
GREEDY = """
import ctypes

import django

django.setup()

from examples.shop.worker import worker


@worker.handler("greedy", lease_seconds=3)
def hold(_: dict) -> None:
    ctypes.PyDLL(None).sleep(12)
"""


class Web(requests.Session):
    """Starts a web server, and sends requests to it."""

    def __init__(self, start: Start) -> None:
        super().__init__()
        self._start, port = start, free_port()
        self.server = f"http://127.0.0.1:{port}"
        self.process = start("examples.shop", "runserver", "--noreload", str(port))
        serves(self.process, f"{self.server}/orders")

    def restarted(self) -> Web:
        return Web(self._start)

    def request(self, method: str | bytes, url: str | bytes, *given: Any, **options: Any) -> requests.Response:
        return super().request(method, f"{self.server}{url!s}", *given, **{"timeout": 60, **options})


@pytest.fixture
def partner(start: Start, environ: dict[str, str]) -> str:
    """URL of the payments that the partner has made."""
    port = free_port()
    environ["PARTNER_URL"] = f"http://127.0.0.1:{port}"
    url = f"{environ['PARTNER_URL']}/charges"
    serves(start("uvicorn", "examples.shop.partner:app", f"--port={port}", "--log-level=warning"), url)
    return url


@pytest.fixture
def shop(start: Start, partner: str) -> Callable[[], Web]:
    """Start the web server with an empty database, and return a session with it."""

    def serve() -> Web:
        done(start("examples.shop", "migrate", "--run-syncdb"))
        return Web(start)

    return serve


def products(count: int) -> dict[str, bytes]:
    rows = "".join(f"lamp-{number},Lamp,{number}\n" for number in range(count))
    return {"file": f"sku,name,cents\n{rows}".encode()}


def charges(partner: str) -> list[dict[str, Any]]:
    return list(requests.get(partner, timeout=60).json())


def thanked(environ: dict[str, str]) -> set[int]:
    """Return the orders for which a mail was sent. Mail programs show one with the same id once."""
    mails = "".join(file.read_text() for file in Path(environ["SHOP"], "mails").glob("*"))
    return {int(order) for order in re.findall(r"^Message-ID: <order-(\d+)@", mails, re.MULTILINE)}


def test_an_order_is_paid_though_no_node_answered_and_jobs_return_links_and_can_be_cancelled(
    raftq_server: Server, start: Start, shop: Callable[[], Web], partner: str, environ: dict[str, str]
) -> None:
    web = shop()

    def finds(url: str, **expected: object) -> object:
        return wait_until(lambda: expected.items() <= web.get(url).json().items(), 300, f"{expected} of {url}")

    with raftq_server.silent():
        orders = [web.post("/orders", data={"customer": "ada@example.org", "cents": cents}) for cents in (20_000, 500)]
    declined, paid = (order.json()["url"] for order in orders)
    finds(paid, paid=None)
    start("examples.shop", "raftq_worker", "--processes=1")
    finds(paid, paid=True)
    finds(declined, paid=False)
    wait_until(lambda: thanked(environ) == {2}, 300, "the mail")
    assert charges(partner) == [{"order": 2, "customer": "ada@example.org", "cents": 500}]

    report = web.post("/reports", data={"customer": "ada@example.org"}).json()["url"]
    finds(report, status="SUCCESSFUL")
    assert web.get(web.get(report).json()["link"]).text.split() == ["order,cents,paid", "1,20000,False", "2,500,True"]
    assert web.get("/reports/default:1-0-1").status_code == 404

    thumbnail = web.post("/thumbnails", files={"file": PICTURE.read_bytes()}).json()["url"]
    finds(thumbnail, state="acked")
    assert web.get(web.get(thumbnail).json()["result"]).content.startswith(b"\x89PNG")

    assert web.post("/imports").json() == {"file": ["This field is required."]}
    cancelled = web.post("/imports", files=products(20_000)).json()["url"]
    wait_until(lambda: web.get(cancelled).json()["progress"], 300, "the import to begin")
    web.delete(cancelled)
    finds(cancelled, state="dead", reason="cancelled", result=None)
    finds(web.post("/imports", files=products(1_000)).json()["url"], state="acked", result=1_000)
    invalid = {"file": products(1_000)["file"] + b"lamp,Lamp,cheap\n"}
    finds(web.post("/catalogues", files=invalid).json()["url"], summary="1,000 products, failed parts: 1")


def test_a_catalogue_is_imported_in_parts_though_a_worker_and_the_leader_are_killed(
    cluster: LocalCluster, start: Start, shop: Callable[[], Web], environ: dict[str, str]
) -> None:
    environ["RAFTQ_URL"] = ",".join(node.api_url for node in cluster.nodes)
    web = shop()

    def start_worker() -> subprocess.Popen[str]:
        return start("examples.shop", "raftq_worker")

    with Client(environ["RAFTQ_URL"]) as client, closing(sqlite3.connect(Path(environ["SHOP"], "shop.db"))) as db:
        db.execute("BEGIN IMMEDIATE")  # the worker cannot store a part
        url = web.post("/catalogues", files=products(20_000)).json()["url"]
        worker = start_worker()
        wait_until(lambda: web.get(url).json()["left"] == 40, 300, "all parts")
        wait_until(lambda: client.stats("products")["leased"], 300, "work on some")
        worker.kill()
        worker.wait()
        db.rollback()
        start_worker()
        wait_until(lambda: web.get(url).json()["left"] < 40, 300, "the first part")
        cluster.kill(cluster.wait_ready())
        wait_until(lambda: web.get(url).json()["summary"], 300, "the summary")
        assert web.get(url).json() == {
            "state": "done",
            "parts": 41,
            "left": 0,
            "summary": "20,000 products, failed parts: 0",
        }
        assert db.execute("SELECT count(*) FROM shop_product").fetchone() == (20_000,)
        assert client.stats("summaries")["totals"]["enqueued"] == 1


def test_every_order_is_paid_and_thanked_once_though_workers_and_the_leader_are_killed(
    cluster: LocalCluster,
    database: temporary_postgres.Database,
    start: Start,
    shop: Callable[[], Web],
    partner: str,
    environ: dict[str, str],
    tmp_path: Path,
) -> None:
    (tmp_path / "greedy.py").write_text(GREEDY)
    environ["DJANGO_SETTINGS_MODULE"] = "examples.shop.settings"
    environ["PYTHONPATH"] += f":{tmp_path}"
    environ["RAFTQ_URL"] = ",".join(node.api_url for node in cluster.nodes)
    customers = [f"customer-{number}@example.org" for number in range(5)]

    def start_workers() -> list[subprocess.Popen[str]]:
        return [
            start("examples.shop", "raftq_worker", "--backend=default"),
            start("raftq.cli", "worker", "greedy:worker"),
        ]

    web = shop()
    with Client(environ["RAFTQ_URL"]) as client, psycopg.connect(database.url, autocommit=True) as db:

        def order(count: int) -> None:
            for number in range(count):
                given = {"customer": customers[number % len(customers)], "cents": number}
                assert web.post("/orders", data=given).status_code == 202

        def paid() -> int:
            [(count,)] = db.execute("SELECT count(*) FROM shop_order WHERE paid").fetchall()
            return int(count)

        # Kill the workers after the partner has charged some orders, before the database knows.
        order(20)
        with db.transaction():
            db.execute("LOCK TABLE shop_order IN SHARE MODE")
            workers = start_workers()
            wait_until(lambda: len(charges(partner)) == len(customers), 300, "the first charges")
            for worker in workers:
                worker.kill()
                worker.wait()
        assert paid() == 0
        start_workers()

        order(20)
        wait_until(lambda: paid() >= 10, 300, "some payments")
        cluster.kill(cluster.wait_ready())
        order(20)
        wait_until(lambda: paid() >= 30, 300, "more payments")
        client.queue("greedy").enqueue({})
        order(20)

        def counts(queue: str) -> dict[str, int]:
            stats = client.queue(queue).stats()
            return {state: stats[state] for state in ("ready", "leased", "delayed")}

        idle = {"ready": 0, "leased": 0, "delayed": 0}
        for queue in ("greedy", "default", "payments"):
            wait_until(lambda name=queue: counts(name) == idle, 300, f"the jobs of {queue}")
        wait_until(lambda: len(thanked(environ)) == 80, 300, "the mails")
        assert paid() == 80
        assert client.queue("greedy").stats()["totals"]["delivered"] == 1
        assert [counts(f"{queue}.dead") for queue in ("default", "payments")] == [idle, idle]
        charged = charges(partner)
        assert Counter(charge["order"] for charge in charged) == Counter(range(1, 81))
        for customer in customers:
            orders = [charge["order"] for charge in charged if charge["customer"] == customer]
            assert orders == sorted(orders)
        mails = db.execute("SELECT count(*) FROM raftq_outboxtask WHERE job->>'task' = 'examples.shop.tasks.thank'")
        assert mails.fetchone() == (80,)


def test_an_order_is_charged_once_though_web_server_worker_and_leader_are_killed_at_each_step(
    cluster: LocalCluster,
    database: temporary_postgres.Database,
    start: Start,
    shop: Callable[[], Web],
    partner: str,
    environ: dict[str, str],
) -> None:
    """At each step, the process waits for the database. It is killed then, and the leader, too."""
    environ["RAFTQ_URL"] = ",".join(node.api_url for node in cluster.nodes)
    web = shop()
    with psycopg.connect(database.url, autocommit=True) as db, psycopg.connect(database.url, autocommit=True) as gate:

        def all_are_paid() -> bool:
            return db.execute("SELECT count(*) FROM shop_order WHERE paid IS NULL").fetchone() == (0,)

        def pay() -> subprocess.Popen[str]:
            return start("examples.shop", "raftq_worker")

        worker = pay()
        db.execute(GATE)
        for number, (killed, trigger) in enumerate(STEPS):
            db.execute(f"CREATE {trigger} FOR EACH ROW EXECUTE FUNCTION gate()")
            gate.execute("SELECT pg_advisory_lock(7)")
            with ThreadPoolExecutor(1) as pool:
                answer = pool.submit(web.post, "/orders", data={"customer": "ada@example.org", "cents": number + 1})
                wait_until(lambda: db.execute(WAITING).fetchone() == (1,), 300, f"the {killed} to reach: {trigger}")
                process = web.process if killed == "web" else worker
                leader = cluster.wait_ready()
                process.kill()
                cluster.kill(leader)
                process.wait()
                gate.execute("SELECT pg_advisory_unlock(7)")
                assert (answer.exception() is None) == (killed == "worker")
            wait_until(lambda: db.execute(WAITING).fetchone() == (0,), 300, "the database to go on")
            db.execute("DROP TRIGGER step ON " + trigger.split(" ON ")[1].split()[0])
            cluster.start(leader)
            if killed == "web":
                web = web.restarted()
            else:
                worker = pay()
            wait_until(all_are_paid, 300, "all orders to be paid")

        # The first one was killed before the commit.
        orders = [cents for (cents,) in db.execute("SELECT cents FROM shop_order ORDER BY cents")]
        assert orders == list(range(2, len(STEPS) + 1))
        assert sorted(charge["cents"] for charge in charges(partner)) == orders
        assert db.execute("SELECT count(*) FROM raftq_outbox_messages").fetchone() == (0,)


#: Which process is killed, and where it waits for the database then.
STEPS = (
    ("web", "TRIGGER step BEFORE INSERT ON raftq_outbox_messages"),
    ("web", "CONSTRAINT TRIGGER step AFTER INSERT ON raftq_outbox_messages DEFERRABLE INITIALLY DEFERRED"),
    ("worker", "TRIGGER step BEFORE DELETE ON raftq_outbox_messages"),
    ("worker", "TRIGGER step BEFORE UPDATE ON shop_order"),
    ("worker", "CONSTRAINT TRIGGER step AFTER UPDATE ON shop_order DEFERRABLE INITIALLY DEFERRED"),
)
GATE = """
CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS
'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN COALESCE(NEW, OLD); END'
"""
WAITING = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'"


def test_tasks_run_after_the_database_was_down_and_the_log_stays_short(
    database: temporary_postgres.Database, raftq_server: Server, start: Start, environ: dict[str, str], tmp_path: Path
) -> None:
    """The shop's backend has no options."""
    done(start("examples.shop", "migrate", "--run-syncdb"))
    with psycopg.connect(database.url, autocommit=True) as db:
        db.execute(ORDERS)
    database.stop()
    orders = range(1, 201)
    log = tmp_path / "log"
    with Client(raftq_server.url) as client, log.open("wb") as file:
        mails = client.queue("default")
        jobs = [{"task": "examples.shop.tasks.thank", "args": [order]} for order in orders]
        mails.enqueue_many([NewMessage(body=job) for job in jobs])
        start("examples.shop", "raftq_worker", stderr=file)
        wait_until(lambda: mails.stats()["totals"]["nacked"] >= 2 * len(orders), 300, "all to fail twice")
        database.start()
        wait_until(lambda: mails.stats()["totals"]["acked"] == len(orders), 300, "all to be done")
    assert thanked(environ) == set(orders)
    # Django logs each start and success itself. With DEBUG, its own handler prints these lines too.
    of_django = re.compile(r"Task id=\S+ path=\S+ state=(RUNNING|SUCCESSFUL)$")
    lines = [line for line in log.read_text().splitlines() if not of_django.search(line)]
    assert len(lines) < len(orders)


ORDERS = """
INSERT INTO shop_order (customer, cents, paid) SELECT 'ada@example.org', 500, true FROM generate_series(1, 200)
"""
