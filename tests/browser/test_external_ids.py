"""The search finds jobs by their external id, and the page of a finished job begins with its call."""

from typing import Any
from uuid import uuid4

import pytest

from raftq import NewMessage, NextMessage
from raftq.client.sync import Client
from tests.browser.steps import see

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


def finish(client: Client, queue: str, attributes: dict[str, Any], **fields: Any) -> str:
    client.define_queue(queue, {"result_seconds": 600})
    [stored] = client.enqueue(queue, [NewMessage(body={"customer": "ada"}, attributes=attributes, **fields)]).messages
    client.ack(queue, [client.lease(queue)[0].receipt], results=[7])
    return stored.id


def test_the_search_lists_the_job_of_each_task_and_leads_to_its_call(page: Any, url: str, client: Client) -> None:
    own = str(uuid4())
    then = [NextMessage(queue="own-ids", body=1, attributes={"kind": "shop.ship"})]
    done = finish(client, "own-ids", {"kind": "shop.charge", "raftq_id": own}, then=then)
    # No stored message has the id of a dropped duplicate, so a search of the texts cannot find it.
    [holder] = client.enqueue("own-ids-2", [NewMessage(body=1, attributes={"kind": MARKUP}, dedup_id="key")]).messages
    client.enqueue("own-ids-2", [NewMessage(body=1, attributes={"kind": MARKUP, "raftq_id": own}, dedup_id="key")])

    page.goto(url)
    page.locator("body:not(.old)").wait_for()
    page.keyboard.press("/")
    page.keyboard.type(own)
    page.keyboard.press("Enter")
    lines = page.locator(".external-id")
    lines.nth(1).wait_for()
    assert [" ".join(text.split()) for text in lines.all_inner_texts()] == [
        f"External id of {MARKUP} {holder.id} ready in own-ids-2",
        f"External id of shop.charge {done} acked in own-ids",
    ]
    assert page.locator("main img").count() == 0

    lines.get_by_role("link", name="shop.charge").click()
    page.get_by_role("heading", name='shop.charge(customer="ada")').wait_for()
    assert page.inner_text("main").startswith('shop.charge(customer="ada")')
    page.get_by_role("heading", name="Result of this step, not of its chain").wait_for()


def test_the_page_of_a_finished_job_says_why_it_lacks_the_call(page: Any, url: str, client: Client) -> None:
    client.define_queue("unarchived")
    client.set_archive_mode("unarchived", "off")
    page.goto(f"{url}/#/messages/{finish(client, 'unarchived', {'kind': 'shop.charge'})}")
    see(page, "Its task and arguments are not shown, because the archive is off.")

    page.route("**/archive/messages?*", lambda route: route.fulfill(status=403, json={"detail": "no"}))
    page.reload()
    see(page, "because the archive needs a token with the scopes admin and read.")


def test_a_uuid_in_upper_case_finds_its_job_in_the_queue_to_which_it_has_moved(
    page: Any, url: str, client: Client
) -> None:
    own = str(uuid4())
    client.define_queue("first-home", {"result_seconds": 600})
    client.define_queue("second-home")
    [job] = client.enqueue("first-home", [NewMessage(body=1, attributes={"kind": "move", "raftq_id": own})]).messages
    client.redrive_messages("first-home", [job.id], to="second-home")

    page.goto(f"{url}/#/search?text={own.upper()}")
    assert page.inner_text(".external-id").split() == f"External id of move {job.id} ready in second-home".split()
