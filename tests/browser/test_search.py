"""People find queues, workers and messages with the field of the header, on a real cluster."""

import re
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.settings import QueueSettings
from raftq.client.sync import Client

pytestmark = pytest.mark.browser


def type_in_field(page: Any, text: str) -> None:
    page.locator("body:not(.old)").wait_for()
    page.keyboard.press("/")
    page.keyboard.type(text)


def test_all_messages_of_a_customer_are_found_in_all_queues_and_states(page: Any, url: str, client: Client) -> None:
    markup = "<img src=x onerror=\"document.title='broken'\">"
    client.enqueue("calls", [NewMessage(body={"customer": 94711, "text": markup}), NewMessage(body="other")])
    client.enqueue("visits", [NewMessage(body="other"), NewMessage(body="soon", group="94711", delay_seconds=3600)])
    client.lease("calls", lease_seconds=3600)
    page.goto(url)
    type_in_field(page, "94711")
    page.keyboard.press("Enter")
    page.get_by_text(re.compile(r"^2 messages in 2 queues\. Searched all queues at")).wait_for()
    rows = [row.get_by_role("cell").all_inner_texts()[1:3] for row in page.get_by_role("row").all()[1:3]]
    assert rows == [["calls", f'{{"customer":94711,"text":{json_text(markup)}}}'], ["visits", "group 94711"]]
    address = page.url
    page.get_by_role("row").filter(has_text="visits").get_by_role("link").first.click()
    page.get_by_role("complementary").get_by_text('"soon"').wait_for()
    page.goto(address)
    page.reload()
    page.get_by_text("2 messages in 2 queues").wait_for()
    assert page.get_by_label("Find", exact=True).input_value() == "94711"


def json_text(text: str) -> str:
    return '"{}"'.format(text.replace('"', '\\"'))


def test_the_field_finds_queues_and_workers_by_their_names(page: Any, url: str, client: Client) -> None:
    client.enqueue("harbour", [NewMessage(body=1)])
    headers = {"Raftq-Worker": "harbour-master", "Raftq-Forward": "proxy"}
    assert page.request.post(f"{url}/v1/queues/harbour/lease", data={}, headers=headers).ok
    page.goto(url)
    type_in_field(page, "HARBOUR")
    page.get_by_role("link", name="harbour-master worker").wait_for()
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="harbour").wait_for()
    type_in_field(page, "harbour-m")
    page.get_by_role("link", name="harbour-master worker").click()
    page.get_by_role("row").filter(has_text="harbour-master").wait_for()
    assert page.get_by_label("Find", exact=True).input_value() == ""


def test_a_search_shows_what_it_has_found_and_stops_and_goes_on(page: Any, url: str, client: Client) -> None:
    client.enqueue("haystack", [NewMessage(body=f"thimble {at}") for at in range(3)])
    found = client.peek("haystack", limit=3).messages
    asked: list[Any] = []

    def answer(route: Any) -> None:
        """Find one message in each page. The second one is answered later."""
        asked.append(route)
        if len(asked) != 2:
            fulfill(route, len(asked))

    def fulfill(route: Any, page: int) -> None:
        message = {
            "id": found[page - 1].id,
            "body": found[page - 1].body,
            "state": "ready",
            "enqueued_at_ms": 1,
            "encoding": "json",
        }
        queues = [{"queue": "haystack", "messages": [message], "cursor": None}]
        route.fulfill(json={"queues": queues, "searched": 0, "cursor": None if page == 3 else "haystack"})

    page.route("**/v1/messages?*", answer)
    page.goto(f"{url}/#/search?text=thimble")
    page.get_by_text("1 message. Searched 0 of").wait_for()
    page.get_by_role("button", name="Stop").click()
    page.get_by_text("1 message. Stopped.").wait_for()
    fulfill(asked[1], 2)
    page.get_by_title('"thimble 1"').wait_for()
    assert len(asked) == 2, "a search that was stopped asks no more"
    page.get_by_role("button", name="Continue").click()
    page.get_by_text("3 messages. Searched all queues").wait_for()


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_pages_about_all_queues_have_no_serious_barriers(page: Any, url: str, client: Client, theme: Any) -> None:
    axe = pytest.importorskip("axe_playwright_python.sync_playwright")
    client.enqueue("b" * 100, [NewMessage(body="barrier " * 100)])
    # The row of a worker that also serves other queues would not name this one.
    headers = {"Raftq-Worker": "only-barriers", "Raftq-Forward": "proxy"}
    assert page.request.post(f"{url}/v1/queues/{'b' * 100}/lease", data={"max": 1}, headers=headers).ok
    client.pause("b" * 100)
    page.emulate_media(color_scheme=theme)
    for path in ("workers", "activity", "search?text=barrier"):
        page.set_viewport_size({"width": 1280, "height": 900})
        page.goto(f"{url}/#/{path}")
        page.get_by_role("row").filter(has_text="b" * 100).first.wait_for()
        found = axe.Axe().run(page).response["violations"]
        assert [one for one in found if one["impact"] in ("serious", "critical")] == []
        page.set_viewport_size({"width": 375, "height": 800})
        assert page.evaluate("document.documentElement.scrollWidth") <= 375


def test_a_message_shows_its_progress_and_then_its_result(page: Any, url: str, client: Client) -> None:
    client.define_queue("exported", QueueSettings(result_seconds=600))
    job = client.enqueue("exported", [NewMessage(body="ada")]).messages[0].id
    [leased] = client.lease("exported", lease_seconds=600)
    client.extend("exported", [leased.receipt], progress={"percent": 50})
    page.goto(f"{url}/#/queues/exported?message={job}")
    page.get_by_text('{"percent":50}').wait_for()
    record = {"raftq_checkpoints": {"key": {"a": [1, ","]}, "2": None}, "progress": {"percent": 60}}
    client.extend("exported", [leased.receipt], progress=record)
    page.reload()
    page.get_by_text("key, 2", exact=True).wait_for()
    page.get_by_text('{"percent":60}', exact=True).wait_for()
    page.get_by_role("button", name="Cancel the message").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel the message").click()
    page.get_by_role("dialog").wait_for(state="hidden")
    assert client.job("exported", job).cancelled
    client.ack("exported", [leased.receipt], results=["/ada.csv"])
    page.goto(f"{url}/#/queues/exported?text={job}")
    page.get_by_role("link", name=job).click()
    page.get_by_role("heading", name="Result").wait_for()
    page.get_by_label("Body").filter(has_text="/ada.csv").wait_for()


def test_the_search_finds_finished_jobs_or_says_that_it_leaves_them_out(page: Any, url: str, client: Client) -> None:
    job = client.queue("hooks").enqueue({"order": "ord-1000"})
    client.ack("hooks", [client.lease("hooks")[0].receipt])
    page.goto(f"{url}/#/queues/hooks")
    page.get_by_role("region", name="Finished jobs").wait_for()
    page.goto(f"{url}/#/search?text=ord-1000")
    page.get_by_role("row").filter(has_text="finished: acked").get_by_role("link", name=job.id).click()
    page.get_by_role("heading", name="Timeline").wait_for()
    page.route("**/v1/archive", lambda route: route.fulfill(json={"enabled": False}))
    page.goto(f"{url}/#/search?text=ord-1000")
    page.get_by_text("The search leaves out finished jobs, because the archive is off.").wait_for()
