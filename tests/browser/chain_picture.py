"""Takes the manual's picture of a chain, from a real worker. `make screenshots` runs it."""

import asyncio
import logging
import tempfile
from contextlib import suppress
from pathlib import Path
from unittest.mock import patch

from playwright.sync_api import sync_playwright

from raftq import JobFailed, Rejected, Worker
from tests.browser.conftest import CHROMIUM, start
from tests.browser.steps import open_queue, see
from tests.worker.helpers import at_work

PICTURE = Path(__file__).parents[2] / "docs" / "pictures" / "dashboard-chain.png"


async def _run_chain(url: str) -> None:
    worker = Worker(url, task_queue="orders")

    @worker.task(name="shop.charge", result_seconds=3600)
    def charge(order: int) -> str:
        return f"receipt {order}"

    @worker.task(name="shop.pack", result_seconds=3600)
    def pack(order: int) -> None: ...

    @worker.task(name="shop.ship", result_seconds=3600)
    def ship(order: int) -> None:
        raise Rejected("the carrier is down")

    @worker.task(name="shop.thank", result_seconds=3600)
    def thank(customer: str) -> None: ...

    steps = pack.using(then=ship.using(then=thank.message("ada")).message(7)).message(7)
    job = await charge.using(then=steps).aenqueue(7)
    async with at_work(worker):
        with suppress(JobFailed):
            await job.aresult(chain=True, wait_seconds=60)


def main() -> None:
    logging.getLogger("raftq").setLevel(logging.CRITICAL)
    with tempfile.TemporaryDirectory() as folder:
        cluster = start(Path(folder))
        try:
            url = cluster.url(cluster.leader())
            with patch("socket.gethostname", return_value="worker"):
                asyncio.run(_run_chain(url))

            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
                page = browser.new_page(viewport={"width": 1280, "height": 700})
                open_queue(page, url, "orders")
                page.locator(".finished tbody tr").get_by_text("shop.charge").click()
                see(page, "Its chain has failed")
                page.locator(".panel").screenshot(path=PICTURE)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
