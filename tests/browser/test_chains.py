"""People follow a chain from the panel of its first step, on a real cluster."""

from typing import Any

import pytest

from raftq import Client, NextMessage
from tests.browser.steps import open_queue, see

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


def test_the_panel_lists_the_steps_as_calls_and_links_to_each(page: Any, url: str, client: Client) -> None:
    for queue in "charges", "shipments":
        client.define_queue(queue, {"result_seconds": 600, "dead_letter_queue": f"{queue}.dead"})
    thank = NextMessage(queue="shipments", body={"name": MARKUP}, attributes={"kind": "shop.thank"})
    ship = NextMessage(queue="shipments", body={"order": 7}, attributes={"kind": "shop.ship"}, then=thank)
    first = client.queue("charges").enqueue({"order": 7}, attributes={"kind": "shop.charge"}, then=ship)
    client.ack("charges", [client.lease("charges")[0].receipt])
    client.reject("shipments", [client.lease("shipments")[0].receipt], reason=MARKUP)

    open_queue(page, url, "charges")
    page.locator(".finished tbody tr").get_by_text("shop.charge").click()
    section = page.locator(".panel section", has=page.get_by_role("heading", name="Chain"))
    section.get_by_text("Its chain has failed at shop.ship").wait_for()
    assert [text.strip() for text in section.locator("li > :last-child").all_inner_texts()] == [
        f"shop.ship(order=7) failed: rejected: {MARKUP}",
        f'shop.thank(name="{MARKUP}") is sent if the previous step succeeds',
    ]
    assert page.locator("main img").count() == 0
    section.get_by_role("link", name="shop.ship(order=7)").click()
    see(page, "It is a dead letter in shipments.dead")

    page.goto(f"{url}/#/messages/{first.id}")
    see(page, "Its chain has failed")
    client.redrive_messages("shipments.dead", [letter.id for letter in client.find("shipments.dead")])
    for result in "parcel", "thanked":
        client.ack("shipments", [client.lease("shipments")[0].receipt], results=[result])
    see(page, "Its chain has succeeded.")
    see(page, 'done, with the result "thanked"')
    page.reload()
    page.get_by_role("link", name="shop.ship(order=7)").wait_for()  # the arguments are in the archive


def test_the_first_step_of_a_chain_cancels_the_step_that_waits(page: Any, url: str, client: Client) -> None:
    client.define_queue("chain-steps", {"result_seconds": 600})
    refund = NextMessage(queue="chain-steps", body="refund", when="failed")
    first = client.queue("chain-steps").enqueue(
        "charge", then=NextMessage(queue="chain-steps", body="ship", then=refund)
    )
    client.ack("chain-steps", [client.lease("chain-steps")[0].receipt])

    page.goto(f"{url}/#/messages/{first.id}")
    for text in "Its chain was cancelled", "Nothing was cancelled":
        page.get_by_role("button", name="Cancel the chain").click()
        page.get_by_role("dialog").get_by_role("button", name="Cancel the chain").click()
        see(page, text)
    assert [message.body for message in client.find("chain-steps")] == ["refund"]
