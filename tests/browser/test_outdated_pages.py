"""An open page follows a purge, an undo and a redrive."""

from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import MESSAGE_ID, confirm, open_queue, press, see

pytestmark = pytest.mark.browser


def test_the_page_of_a_purged_job_drops_its_state_and_its_actions(page: Any, url: str, client: Client) -> None:
    client.define_queue("vanishing")
    client.set_archive_mode("vanishing", "off")
    [job] = client.enqueue("vanishing", [NewMessage(body="soon gone")]).messages
    page.goto(f"{url}/#/messages/{job.id}")
    cancel = page.get_by_role("button", name="Cancel")
    cancel.wait_for()

    client.purge_queue("vanishing")
    cancel.wait_for(state="detached")
    refusal = page.request.get(f"{url}/v1/messages/{job.id}/story")
    assert (refusal.status, page.inner_text("main").strip()) == (404, refusal.json()["detail"])


def test_the_page_of_a_job_keeps_its_state_while_the_node_is_busy(page: Any, url: str, client: Client) -> None:
    [job] = client.enqueue("enduring", [NewMessage(body=1)]).messages
    page.goto(f"{url}/#/messages/{job.id}")
    page.get_by_role("button", name="Cancel").wait_for()

    page.route("**/story", lambda route: route.fulfill(status=503, json={"detail": "busy"}))
    for _ in range(2):  # the second poll follows the handling of the first
        page.wait_for_event("response", lambda response: response.status == 503)
    assert page.get_by_role("button", name="Cancel").is_visible()


def test_an_undo_lists_the_messages_that_are_back(page: Any, url: str, client: Client) -> None:
    client.enqueue("returning", [NewMessage(body="ada"), NewMessage(body="bob")])
    client.purge_queue("returning")
    open_queue(page, url, "returning")
    see(page, "None found")

    press(page, "Undo")
    confirm(page, "Undo")
    page.locator(".messages").get_by_text("bob").wait_for()
    page.locator("main").get_by_role("button", name="Undo").wait_for(state="detached")


def test_the_list_empties_when_a_redrive_of_all_ends(page: Any, url: str, client: Client) -> None:
    client.define_queue("bouncing", {"dead_letter_queue": "bouncing.failed"})
    client.enqueue("bouncing", [NewMessage(body=number) for number in range(4)])
    client.reject("bouncing", [message.receipt for message in client.lease("bouncing", max=4)])
    open_queue(page, url, "bouncing.failed")
    see(page, "4 found")

    press(page, "Redrive all")
    page.get_by_role("textbox", name="Messages a second").fill("1")
    confirm(page, "Start")
    see(page, "None found")
    assert page.locator(".messages").get_by_role("link", name=MESSAGE_ID).count() == 0
