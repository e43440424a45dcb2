"""The overview begins with the worst."""

from typing import Any

import pytest

from raftq.client.sync import Client
from tests.browser.steps import press, see

pytestmark = pytest.mark.browser


def cause(kind: str, **facts: Any) -> dict[str, Any]:
    return {"type": kind, "level": "stuck", "text": f"{kind} of {facts}", "help": "", "since_ms": None} | facts


def test_a_full_disk_stands_before_all_that_suffers_from_it(page: Any, url: str, client: Client) -> None:
    client.define_queue("jobs")
    headline = "New messages are refused: the disk of n2 is full"
    causes = [cause("disk", node="n2", headline=headline)]
    causes += [cause("no-consumer", queue=f"jobs-{at}", waiting=2) for at in range(1_802)]
    page.route("**/v1/causes", lambda route: route.fulfill(json={"causes": causes}))
    page.goto(url)
    page.get_by_role("heading", name=headline).wait_for()
    assert page.locator(".causes .headings").inner_text().split("\n")[-4:] == [
        "Waiting",
        "Duration",
        "Last hour",
        "Remedy",
    ]
    disk, many = page.locator(".causes li").all()
    assert "disk of" in disk.inner_text()
    page.locator(".nodes li").filter(has_text="n2").locator("progress.stuck").wait_for()
    assert all(text in many.inner_text() for text in ("1,802 queues", "No consumer", "jobs-2 and 1,799 more", "3,604"))
    press(page, "Show each")
    see(page, "and 1,783 more")


def test_a_backlog_that_outlasts_its_cause_has_not_ended(page: Any, url: str, client: Client) -> None:
    client.queue("lagging").enqueue(1)
    causes = [cause("slow-consumers", queue="lagging", waiting=1)]
    page.route("**/v1/causes", lambda route: route.fulfill(json={"causes": causes}))
    page.goto(url)
    page.get_by_text("Consumers are too slow").hover()
    causes.clear()
    see(page, "No longer reported, but 1 message still waits.")
