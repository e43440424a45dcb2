"""A shared dead-letter queue: its dead letters are counted by origin, told apart, corrected, redriven and deleted."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import NewMessage, NextMessage
from raftq.client.sync import Client
from tests.browser.steps import open_message, open_queue, press, see

pytestmark = pytest.mark.browser

SAVED = {"raftq_checkpoints": {"charge": "payment-1"}, "progress": None}
TRACEBACK = 'File "hotel/partner.py", line 42, in book'


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    """The namespace has only these queues, so that its overview has only their dead letters."""
    with Client(url, namespace="hotel") as client:
        for queue in ("bookings", "hooks"):
            client.define_queue(queue, {"dead_letter_queue": "failed"})
        client.enqueue("bookings", [NewMessage(body={"guest": "ada"}, then=NextMessage(queue="mails", body="confirm"))])
        receipts = [client.lease("bookings")[0].receipt]
        client.extend("bookings", receipts, progress=SAVED)
        client.reject("bookings", receipts, reason="HTTP 503 for booking 1", traceback=TRACEBACK)
        for number, status in enumerate((503, 503, 410, 410), 2):
            client.enqueue("hooks", [NewMessage(body=number)])
            reason = f"HTTP {status} for booking {number}"
            client.reject("hooks", [client.lease("hooks")[0].receipt], reason=reason, traceback=TRACEBACK)
        yield client
        for queue in client.queues():
            client.delete_queue(queue["name"])


def overview(page: Any, url: str) -> Any:
    """Open the overview, and return its row about the dead letters."""
    page.goto(f"{url}/#hotel/")
    return page.locator(".causes li").filter(has_text="Dead letters")


@pytest.mark.usefixtures("client")
def test_the_line_of_the_most_frequent_error_is_three_clicks_away(page: Any, url: str) -> None:
    overview(page, url).get_by_role("link", name="Show reasons").click()
    page.locator("td.reason a").first.click()
    page.locator("td.id a").last.click()
    page.locator(".panel").get_by_text(TRACEBACK).wait_for()
    assert page.locator(".panel dd").all_inner_texts()[:3] == ["dead", "bookings", "1"]
    figures, panel = (page.locator(name).bounding_box() for name in (".figures", ".panel"))
    assert figures["x"] + figures["width"] <= panel["x"]


def test_the_dead_letters_of_one_status_and_origin_are_redriven_in_three_clicks(
    page: Any, url: str, client: Client
) -> None:
    overview(page, url).get_by_role("link", name="Show reasons").click()
    row = page.get_by_role("row").filter(has_text="HTTP 503")
    row.get_by_role("link", name="hooks").click()
    see(page, "Only the dead letters of hooks")
    row.get_by_role("button", name="Redrive 2").click()
    see(page, "2 messages were redriven.")
    assert [message.body for message in client.peek("hooks").messages] == [2, 3]
    assert client.stats("failed")["ready"] == 3


@pytest.mark.parametrize("drops", [False, True])
def test_a_dead_letter_is_corrected_in_three_clicks(page: Any, url: str, client: Client, drops: bool) -> None:
    overview(page, url).get_by_role("link", name="failed", exact=True).click()
    page.get_by_role("row").filter(has_text="ada").get_by_role("button", name="Edit").click()
    see(page, "has passed the checkpoints charge")
    page.get_by_label("Drop them").set_checked(drops)
    page.get_by_role("textbox", name="Body").fill('{"guest": "Ada"}')
    press(page, "Send")
    see(page, "Sent to bookings")
    [job] = client.lease("bookings")
    assert (job.body, job.progress) == ({"guest": "Ada"}, None if drops else SAVED)
    client.ack("bookings", [job.receipt])
    assert [message.body for message in client.lease("mails", wait_seconds=30)] == ["confirm"]


def test_an_edit_keeps_the_carriage_returns_of_a_text(page: Any, url: str, client: Client) -> None:
    client.enqueue("hooks", [NewMessage(body="ada\r\nX")])
    client.reject("hooks", [client.lease("hooks")[0].receipt])
    page.goto(f"{url}/#hotel/queues/failed")
    page.get_by_role("row").filter(has_text="ada").filter(has_text="hooks").get_by_role("button", name="Edit").click()
    body = page.get_by_label("Body")
    body.fill(body.input_value().replace("X", "Y"))
    press(page, "Send")
    see(page, "Sent to hooks")
    assert client.lease("hooks")[0].body == "ada\r\nY"


def test_each_queue_has_its_own_dead_letters_and_a_deletion_shows_their_errors(
    page: Any, url: str, client: Client
) -> None:
    page.goto(f"{url}/#hotel/queues")
    for queue, number in (("failed", "5"), ("bookings", "1"), ("hooks", "4")):
        (link := page.locator(f'tr[data-key="{queue}"] .long-label').get_by_text(number, exact=True)).wait_for()
    link.click()
    see(page, "4 found")
    assert page.locator(".heading .main:visible").all_inner_texts() == ["Redrive all"]
    press(page, "Delete all found")
    page.get_by_label("Their errors").get_by_text("HTTP 410 for booking 5").wait_for()
    page.get_by_label("Type failed to confirm").fill("failed")
    press(page, "Delete")
    see(page, "4 messages were deleted.")
    assert [message.body for message in client.peek("failed").messages] == [{"guest": "ada"}]


@pytest.mark.usefixtures("client")
def test_a_phone_shows_the_error_and_the_origin_of_a_dead_letter(page: Any, url: str) -> None:
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(f"{url}/#hotel/queues/failed")
    row = page.locator(".messages tr").filter(has_text="ada")
    for text in ("HTTP 503 for booking 1", "bookings", "dead"):
        row.get_by_text(text).wait_for()
    assert page.locator(".messages").evaluate("list => list.scrollWidth <= list.clientWidth")


def test_an_encrypted_body_is_not_offered_for_editing(page: Any, url: str) -> None:
    with Client(url) as client:
        client.enqueue("sealed", [NewMessage(body=b"raftq-codec:\x01")])
    open_queue(page, url, "sealed")
    open_message(page)
    press(page, "Edit and send again")
    see(page, "The body is encrypted")
    assert not page.get_by_role("dialog").get_by_label("Body").count()
