"""People see the finished jobs of a queue, on a real cluster."""

import re
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import open_queue, see

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


def test_finished_jobs_appear_without_a_click_and_lead_to_their_timeline(page: Any, url: str, client: Client) -> None:
    _, unwanted = client.enqueue("greetings", [NewMessage(body=MARKUP), NewMessage(body="unwanted")]).messages
    open_queue(page, url, "greetings")
    see(page, "No job has finished.")
    client.nack("greetings", [client.lease("greetings")[0].receipt], reason=MARKUP)
    client.ack("greetings", [client.lease("greetings")[0].receipt])
    client.cancel_message("greetings", unwanted.id)
    page.locator(".timings div", has_text="median run").get_by_text(re.compile(r"\d m?s")).wait_for()
    assert page.get_by_role("slider", name="Waiting").is_visible()
    rows = page.locator(".finished tbody tr")
    rows.nth(1).get_by_text(MARKUP).click()
    steps = page.locator(".panel .story li > :last-child")
    steps.first.wait_for()
    told = [re.sub(" by .*", "", text) for text in steps.all_inner_texts()]
    assert told == ["enqueued", "leased", f"failed: {MARKUP}", "leased", "acked"]
    assert page.locator("main img").count() == 0

    page.keyboard.press("Escape")
    page.get_by_label("Outcome").select_option("cancelled")
    see(page, "1 found")
    page.reload()
    see(page, "1 found")
    assert "unwanted" in rows.inner_text()
    page.get_by_label("From").fill("2099-01-01T14:00")
    see(page, "None found")

    page.goto(f"{url}/#/activity?text={unwanted.id}")
    page.get_by_role("link", name=unwanted.id).click()
    page.locator(".panel pre").get_by_text("unwanted").wait_for()


def test_the_page_says_what_the_archive_lacks(page: Any, url: str, client: Client) -> None:
    client.define_queue("patchy")
    whole = {"messages": [], "cursor": None, "enabled": True, "mode": "on", "complete_since_ms": 0, "gaps": []}
    response = dict(whole)
    page.route("**/archive/messages?*", lambda route: route.fulfill(json=response))
    page.goto(f"{url}/#/queues/patchy/finished")
    for difference, text in (
        ({"enabled": False}, "The archive is off"),
        ({"mode": "off"}, "The archive of patchy is off"),
        ({"mode": "no-bodies"}, "keeps no bodies of patchy"),
        ({"gaps": [{"from_ms": 1_000, "to_ms": 90_000}]}, "The archive has a gap"),
    ):
        response.update(whole | difference)
        page.get_by_role("button", name="Refresh").click()
        see(page, text)
