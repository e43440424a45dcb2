"""People follow batches, on a real cluster."""

from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client

pytestmark = pytest.mark.browser


def batch(page: Any, url: str, name: str, queue: str, parts: int, *, closed: bool = True) -> None:
    """Create a batch with parts."""
    headers = {"Raftq-Forward": "proxy"}
    messages = [{"body": at, "batch": name} for at in range(parts)]
    given = {"then": [{"queue": "summaries", "body": name}]}
    assert page.request.put(f"{url}/v1/batches/{name}", data=given, headers=headers).ok
    assert page.request.post(f"{url}/v1/queues/{queue}/messages", data={"messages": messages}, headers=headers).ok
    if closed:
        assert page.request.post(f"{url}/v1/batches/{name}/close", data={}, headers=headers).ok


def test_the_bar_of_a_batch_grows_and_leads_to_its_dead_letters(page: Any, url: str, client: Client) -> None:
    client.define_queue("pictures", {"max_failures": 1, "dead_letter_queue": "pictures.dead"})
    batch(page, url, "import-7", "pictures", 4)
    page.goto(url)
    page.get_by_role("link", name="Batches").click()
    bar = page.get_by_role("row").filter(has_text="import-7").get_by_role("img")
    page.get_by_role("img", name="0 acked, 0 cancelled or lost, 0 dead letters, 4 unfinished").wait_for()
    assert bar.locator(".acked").bounding_box()["width"] == 0
    client.enqueue("pictures.dead", [NewMessage(body="of no batch")])
    first, *others = client.lease("pictures", max=3)
    client.nack("pictures", [first.receipt])
    client.ack("pictures", [one.receipt for one in others])
    page.get_by_role("img", name="2 acked, 0 cancelled or lost, 1 dead letter, 1 unfinished").wait_for()
    bar.locator('.acked[style*="50%"]').wait_for()
    bar.locator('.dead[style*="25%"]').wait_for()
    page.get_by_role("link", name="pictures.dead").click()
    page.get_by_role("heading", name="pictures.dead").wait_for()
    page.get_by_text("1 found").wait_for()
    client.ack("pictures", [one.receipt for one in client.lease("pictures")])
    page.get_by_role("link", name="Overview").click()
    page.get_by_role("heading", name="1 batch is stuck").wait_for()
    client.queue("pictures.dead").purge()
    page.get_by_role("link", name="Batches").click()
    row = page.get_by_role("row").filter(has_text="import-7")
    row.get_by_role("cell", name="done, 1 part lost", exact=True).wait_for()
    row.get_by_role("cell", name="3 of 4").wait_for()


def test_batches_are_found_by_their_state_and_name_and_the_view_has_an_address(
    page: Any, url: str, client: Client
) -> None:
    for name, closed in (("nightly-1", True), ("nightly-2", False), ("weekly", False)):
        batch(page, url, name, "reports", 1, closed=closed)
    client.ack("reports", [one.receipt for one in client.lease("reports", max=3)])
    page.goto(f"{url}/#/batches")
    page.get_by_label("Name starts with").fill("nightly")
    page.get_by_text("2 batches").wait_for()
    page.get_by_role("button", name="running or failed").click()
    page.get_by_text("1 batch", exact=True).wait_for()
    assert page.get_by_role("row").locator("td:first-child a").all_inner_texts() == ["nightly-2"]
    page.reload()
    page.get_by_text("1 batch", exact=True).wait_for()
    assert page.get_by_label("Name starts with").input_value() == "nightly"


def test_a_message_leads_to_its_batch(page: Any, url: str, client: Client) -> None:
    batch(page, url, "import-8", "drawings", 1, closed=False)
    [message] = client.peek("drawings").messages
    page.goto(f"{url}/#/queues/drawings?message={message.id}")
    page.get_by_role("link", name="import-8").click()
    page.get_by_role("heading", name="import-8").wait_for()
    page.get_by_text("open, fails in").wait_for()


def test_the_overview_names_a_batch_that_waits_for_dead_letters(page: Any, url: str, client: Client) -> None:
    client.define_queue("films", {"max_failures": 1, "dead_letter_queue": "films.dead"})
    batch(page, url, "import-9", "films", 1)
    client.nack("films", [client.lease("films")[0].receipt])
    page.goto(url)
    cause = page.get_by_role("listitem").filter(has_text="Waits for dead letters").filter(has_text="import-9")
    cause.get_by_text("import-9 waits for 1 dead letter.").wait_for()
    cause.get_by_role("link", name="Show batch").click()
    page.get_by_text("stuck: dead letters").wait_for()
    page.get_by_role("row").filter(has_text="dead letter").get_by_role("link", name="films.dead").wait_for()


def test_a_batch_names_the_queue_message_and_worker_that_it_waits_for(page: Any, url: str, client: Client) -> None:
    batch(page, url, "album", "thumbnails", 2)
    [message] = client.lease("thumbnails", lease_seconds=3600)
    [held] = client.peek("thumbnails", state="leased").messages
    page.goto(f"{url}/#/batches?prefix=album")
    row = page.get_by_role("row").filter(has_text="album")
    row.get_by_text(f"thumbnails {message.id}, leased by {held.worker}, and 1 more").wait_for()
    row.get_by_role("cell", name="waits for 2 parts").wait_for()
    client.pause("thumbnails")
    row.get_by_role("cell", name="held up: paused").wait_for()
    row.get_by_role("link", name=message.id).click()
    page.get_by_role("link", name="album").click()
    page.get_by_role("row").filter(has_text=f"leased by {held.worker} for").wait_for()
    page.locator(".causes").get_by_role("button", name="Resume").wait_for()
    client.resume("thumbnails")
    client.ack("thumbnails", [one.receipt for one in [message, *client.lease("thumbnails")]])


def test_a_batch_is_cancelled_after_its_name_was_typed(page: Any, url: str, client: Client) -> None:
    batch(page, url, "mistake", "chunks", 3)
    page.goto(f"{url}/#/batches/mistake")
    page.get_by_role("button", name="Cancel the batch").click()
    confirm = page.get_by_role("dialog").get_by_role("button", name="Cancel the batch")
    assert confirm.is_disabled()
    page.get_by_label("Type mistake to confirm").fill("mistake")
    confirm.click()
    page.locator(".facts .level").get_by_text("cancelled", exact=True).wait_for()
    assert page.get_by_role("button", name="Cancel the").count() == 0
    assert client.batch("mistake").wait(0).cancelled == 3


def test_the_search_leads_from_the_name_of_a_batch_to_its_page(page: Any, url: str, client: Client) -> None:
    batch(page, url, "census-9", "households", 1)
    client.ack("households", [client.lease("households")[0].receipt])

    page.goto(f"{url}/#/search?text=census-9")
    page.locator(".matches").get_by_role("link", name="census-9").click()
    page.get_by_role("heading", name="census-9").wait_for()

    page.goto(url)
    page.get_by_label("Find", exact=True).fill("census-9")
    page.get_by_role("link", name="census-9 batch").click()
    page.get_by_role("heading", name="census-9").wait_for()


def test_a_batch_that_a_failure_has_cancelled_leads_to_that_part(page: Any, url: str, client: Client) -> None:
    with client.batch("payroll", dead="cancel") as payroll:
        client.enqueue("wages", [NewMessage(body=number, batch=payroll) for number in range(3)])
    [message] = client.lease("wages")
    client.reject("wages", [message.receipt], reason="the account is <b>closed</b>")
    payroll.wait(30)

    page.goto(f"{url}/#/batches?prefix=payroll")
    page.get_by_role("cell", name="cancelled by a failed part").wait_for()
    page.get_by_role("link", name="payroll").click()
    page.get_by_text("rejected: the account is <b>closed</b>").wait_for()
    page.get_by_role("link", name=message.id).click()
    page.get_by_role("link", name="wages.dead").first.wait_for()
    client.purge_queue("wages.dead")
