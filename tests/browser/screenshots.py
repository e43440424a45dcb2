"""Takes pictures of the dashboard: `make screenshots`, or `python -m tests.browser.screenshots FOLDER` for all views.

Without a folder, it writes those that the documents show.
"""

import sys
import tempfile
import threading
import time
from pathlib import Path
from unittest.mock import patch

from playwright.sync_api import Page, sync_playwright

from raftq.client.errors import RaftqError
from raftq.client.sync import Client
from raftq.common import defects
from tests.browser.busy_hour import QUEUES, live_through, work
from tests.browser.conftest import CHROMIUM
from tests.browser.troubles import PastCluster

DOCS = Path(__file__).parents[2] / "docs" / "pictures"
#: View -> picture in the documents.
SHOWN = {
    "": "dashboard.png",
    "queues": "dashboard-queues.png",
    "queues/payments": "dashboard-jobs.png",
    "queues/mail.dead": "dashboard-queue.png",
}
TABS = ("workers", "reasons", "settings", "activity")
VIEWS = (
    *SHOWN,
    "queues/mail/finished",
    "queues/orders",
    "queues/orders/groups",
    *(f"queues/mail.dead/{tab}" for tab in TABS),
    "search?text=4711",
    "workers",
    "batches",
    "schedules",
    "activity",
    "tokens",
    "cluster",
)
#: The busy hour ends with a restart of all nodes. The rates of the last minute must not include that downtime.
RESTART_SECONDS = 75
SIZES = {"wide": (1280, 900), "narrow": (390, 800)}


def keep_busy(cluster: PastCluster, ended: threading.Event) -> None:
    with patch("socket.gethostname", return_value="worker"):  # the pictures show the client's host name
        client = Client(cluster.url(cluster.wait_ready()), token=cluster.token)
    with client:
        due = time.monotonic()
        while not ended.wait(due - time.monotonic()):
            due += 1.5  # the rates of the busy hour: 8 messages a second, of which `search` acks a third
            try:
                for name in QUEUES:
                    work(client, name, 12, 4 if name == "search" else 12)
            except RaftqError:
                return


def take(page: Page, url: str, view: str, path: Path) -> None:
    page.goto(f"{url}/#/{view}")
    page.reload()
    page.wait_for_timeout(8000)  # until the speeds and the small lines are known
    page.screenshot(path=path, full_page=not view)


def main() -> None:
    folder = Path(sys.argv[1]) if len(sys.argv) > 1 else None
    for queues in (0, 5000) if folder else (0,):
        with tempfile.TemporaryDirectory() as data, sync_playwright() as playwright:
            cluster = PastCluster(Path(data) / "cluster", 3600)
            live_through(cluster)
            url, ended = cluster.url(cluster.wait_ready()), threading.Event()
            with Client(url, token=cluster.token) as client:
                client.delete_schedule("audit")
                for name in ("audits", "reminders", "webhooks"):  # so that the charts are on the screen, too
                    client.delete_queue(name)
                for number in range(queues):
                    client.define_queue(f"tenant-{number:04}")
            worker = threading.Thread(target=keep_busy, args=(cluster, ended))
            worker.start()
            time.sleep(RESTART_SECONDS)
            browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
            for theme in ("light", "dark") if folder else ("light",):
                for size, (width, height) in SIZES.items() if folder else [("wide", SIZES["wide"])]:
                    page = browser.new_page(viewport={"width": width, "height": height}, color_scheme=theme)
                    page.add_init_script(f"sessionStorage.setItem('raftq-token', '{cluster.token}')")
                    for view in VIEWS if folder else SHOWN:
                        name = f"{view.replace('/', '-') or 'overview'}-{queues}-{theme}-{size}.png"
                        take(page, url, view, folder / name if folder else DOCS / SHOWN[view])
                    page.close()
            browser.close()
            ended.set()
            worker.join()
            cluster.close()


if __name__ == "__main__":
    with defects.forbid():
        main()
