"""With realistic data, no page hides an action on a laptop or a phone. `SCREENSHOTS=FOLDER` saves each page."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

from raftq.client.models import Grant, NewMessage
from raftq.client.sync import Client
from tests.browser.troubles import PastCluster, make_troubles, require_faketime

pytestmark = pytest.mark.browser

QUEUE = "shop.order-confirmations"
WORKER = "shop-worker-7d9f8b6c54-x2k4q:1"
ERROR = "ConnectionError: HTTPSConnectionPool(host='mail.partner.example', port=443): Max retries exceeded"
#: Page -> a text that appears when its data has loaded.
PAGES = {
    "": "Dead letters",
    "queues": QUEUE,
    f"queues/{QUEUE}": "Delete all found",
    f"queues/{QUEUE}?state=delayed": "Retry all found",
    f"queues/{QUEUE}/finished": "any outcome",
    f"queues/{QUEUE}/handlers": "Leased time",
    f"queues/{QUEUE}/workers": "Total deliveries",
    f"queues/{QUEUE}/groups": "Oldest lease",
    f"queues/{QUEUE}/reasons": "Retry 2",
    f"queues/{QUEUE}/settings": "Change",
    f"queues/{QUEUE}/activity": "Changes",
    "queues/mail.dead": "Redrive all found",
    "queues/mail.dead/reasons": "Redrive 3",
    "jobs?state=running": "SendConfirmation",
    "jobs?state=waiting": "payment-4711",
    "jobs?state=dead": "no such mailbox",
    "workers": "End leases",
    "batches": "import-customers",
    "batches/import-customers-2026-12": "shop.imports",
    "schedules": "Latest: failed",
    "topics": "shop.order-events",
    "topics/shop.order-events": "shop.warehouse",
    "cluster": "follower",
    "activity?text=legacy": "Undo",
    "search?text=4711": QUEUE,
    "messages/1-0-1": "enqueued",
    "tokens": "Revoke",
}
#: Returns the controls that the window or a container cuts off sideways, and the buttons in a hidden table cell.
HIDDEN_ACTIONS = """() => {
    const isHidden = (control) => {
        if (control.closest("[hidden], thead, details:not([open]) > :not(summary)")) return false;
        if (!control.checkVisibility({ visibilityProperty: true })) return control.matches("button, .button");
        const { left, right } = control.getBoundingClientRect();
        for (let box = control.parentElement; box; box = box.parentElement) {
            const edges = box.getBoundingClientRect();
            const clips = box === document.documentElement || getComputedStyle(box).overflowX !== "visible";
            if (clips && (left < edges.left - 1 || right > edges.right + 1)) return true;
        }
        return false;
    };
    const controls = [...document.querySelectorAll("button, .button, summary, select, nav a")];
    return [...new Set(controls.filter(isHidden).map((control) => control.textContent))];
}"""


def make_shop(cluster: PastCluster, client: Client) -> None:
    client.define_queue(QUEUE, {"max_leased_per_group": 1})
    groups = [f"customer-4711-eu-central-{number % 10}" for number in range(30)]
    kind = {"kind": "SendConfirmation"}
    client.enqueue(QUEUE, [NewMessage(body={"customer": key}, group=key, attributes=kind) for key in groups])
    receipts = cluster.lease_as(WORKER, QUEUE, 10)
    client.ack(QUEUE, receipts[:6])
    client.nack(QUEUE, receipts[6:8], delay_seconds=3600, reason=ERROR)
    client.enqueue("shop.payments", [NewMessage(body=1, wait_for="payment-4711", delay_seconds=3600)])
    cluster.ask("PUT", "batches/import-customers-2026-12", {})
    client.enqueue("shop.imports", [NewMessage(body=1, batch="import-customers-2026-12")] * 3)
    cluster.lease_as(WORKER, "shop.imports")
    client.define_topic("shop.order-events")
    client.subscribe("shop.order-events", "shop.warehouse-reservations", {"region": ["eu-central-1", "eu-west-1"]})
    grants = [Grant(scope=scope, names="shop.order-confirmations*") for scope in ("produce", "consume", "read")]
    client.create_token("shop-workers-production", grants)
    name = "shop.daily-revenue-report"
    times = {"cron": "0 7 * * 1-5", "time_zone": "America/Los_Angeles"}
    cluster.ask("PUT", f"schedules/{name}", times | {"queue": "shop.revenue-reports", "message": {"body": 1}})
    for _ in range(10):
        client.run_schedule(name)
    *good, bad = cluster.lease_as(WORKER, "shop.revenue-reports", 10)
    client.ack("shop.revenue-reports", good)
    client.reject("shop.revenue-reports", [bad], reason=ERROR)
    message = {"body": 1, "dedup_until": "done"}
    cluster.ask("PUT", "schedules/shop.sync-stock", {"interval_seconds": 5, "queue": "shop.sync", "message": message})


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PastCluster]:
    require_faketime()
    cluster = PastCluster(tmp_path_factory.mktemp("actions") / "cluster", 400)
    try:
        make_troubles(cluster)
        with Client(cluster.url(cluster.wait_ready()), token=cluster.token) as client:
            make_shop(cluster, client)
        cluster.go_to(0)
        yield cluster
    finally:
        cluster.close(seconds=5)


@pytest.fixture
def url(page: Any, cluster: PastCluster) -> str:
    page.add_init_script(f"sessionStorage.setItem('raftq-token', '{cluster.token}')")
    return cluster.url(cluster.wait_ready())


@pytest.mark.timeout(600)
def test_each_action_of_each_page_is_visible(page: Any, url: str) -> None:
    hidden = {}
    for number, (path, text) in enumerate(PAGES.items()):
        page.goto(f"{url}/#/{path}")
        page.locator("main").get_by_text(text).first.wait_for(state="attached")
        for width in (390, 1280):
            page.set_viewport_size({"width": width, "height": 900})
            if actions := page.evaluate(HIDDEN_ACTIONS):
                hidden[path, width] = actions
            if folder := os.environ.get("SCREENSHOTS"):
                page.screenshot(path=f"{folder}/{width}-{number:02}.png", full_page=True)
    assert hidden == {}
    views = page.evaluate("async () => (await import('./dashboard/views.js')).VIEWS.map((view) => view.path)")
    assert set(views) == {path.partition("?")[0].partition("/")[0] for path in PAGES}


def test_a_queue_shows_its_dropped_duplicates_and_skipped_ticks(page: Any, url: str, cluster: PastCluster) -> None:
    for _ in range(2):
        cluster.ask("POST", "queues/shop.sync/messages", {"body": 1, "dedup_id": "twice"})
    page.goto(f"{url}/#/queues/shop.sync")
    page.get_by_text("dropped duplicates").wait_for()
    page.get_by_text("skipped ticks").wait_for()


def test_a_queue_shows_ten_messages_and_offers_no_redrive_without_dead_letters(page: Any, url: str) -> None:
    page.goto(f"{url}/#/queues/{QUEUE}")
    page.get_by_role("button", name="Delete all found").wait_for()
    page.locator(".finished").wait_for()
    assert page.get_by_role("button", name="Redrive all found").count() == 0
    tenth = page.locator(".messages tbody tr").nth(9).bounding_box()
    region = page.locator(".messages").bounding_box()
    assert tenth["y"] + tenth["height"] <= region["y"] + region["height"]
