"""Takes the manual's picture of a job's log, from a real worker. `make screenshots` runs it."""

import asyncio
import logging
import os
import tempfile
from contextlib import chdir
from pathlib import Path
from typing import Any
from unittest.mock import patch

from playwright.sync_api import sync_playwright

from raftq import AsyncClient
from raftq.cli.workers.log_formats import set_format
from tests.browser.conftest import CHROMIUM, start
from tests.browser.steps import open_message, open_queue
from tests.worker.helpers import at_work

PICTURE = Path(__file__).parents[2] / "docs" / "pictures" / "dashboard-job-log.png"
#: It is compiled under a short file name, so that the traceback shows no path of this machine.
PROGRAM = """\
import logging
from raftq import Worker

worker = Worker(url)
log = logging.getLogger("shop")

def address_of(order):
    return order["email"]

@worker.task(queue="exports", keep_log=True, backoff_seconds=600)
def export(customer: int) -> None:
    log.info("found 3 orders")
    log.info("wrote orders.csv")
    address_of({})
"""


async def _fail_once(program: dict[str, Any]) -> None:
    worker = program["worker"]
    job = await program["export"].aenqueue(customer=4711)
    async with at_work(worker), AsyncClient(program["url"]) as client:
        while (await client.job(job.queue, job.id)).state != "delayed":
            await asyncio.sleep(0.1)


def main() -> None:
    handler = logging.FileHandler(os.devnull)
    set_format(handler, "text")
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    logging.getLogger("raftq").setLevel(logging.CRITICAL)  # its tracebacks have paths
    with tempfile.TemporaryDirectory() as folder, chdir(folder):
        cluster = start(Path(folder))
        try:
            url = cluster.url(cluster.leader())
            Path("shop.py").write_text(PROGRAM)
            program: dict[str, Any] = {"__name__": "shop", "url": url}
            exec(compile(PROGRAM, "shop.py", "exec"), program)  # noqa: S102 - the constant above
            with patch("socket.gethostname", return_value="worker"):
                asyncio.run(_fail_once(program))

            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--no-sandbox"])
                page = browser.new_page(viewport={"width": 1280, "height": 900})
                open_queue(page, url, "exports")
                open_message(page)
                page.get_by_label("Traceback").wait_for()
                page.screenshot(path=PICTURE)
        finally:
            cluster.close()


if __name__ == "__main__":
    main()
