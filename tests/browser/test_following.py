"""Whatever is open follows its subject, and disturbs neither its user nor the nodes."""

import re
from collections import Counter
from typing import Any

import pytest

from raftq import NewMessage, NextMessage
from tests.browser.steps import MESSAGE_ID, choose, confirm, press, see
from tests.browser.visit_helpers import Visit

pytestmark = pytest.mark.browser

direct = pytest.mark.parametrize("visit", ["direct"], indirect=True)

PANEL_KEYS = ["Previous", "Next", "Close"]


def submit(page: Any) -> None:
    """Confirm the open dialog, whatever it asks for."""
    dialog = page.get_by_role("dialog")
    dialog.wait_for()
    if (label := dialog.locator("label[for=field-typed-name]")).count():
        dialog.locator("#field-typed-name").fill(label.inner_text().split()[1])
    if (value := dialog.locator("#field-value")).count():
        value.fill("true")
    dialog.locator("[type=submit]").click()


def actions(page: Any) -> list[str]:
    return [text for text in page.locator(".panel .top button").all_inner_texts() if text not in PANEL_KEYS]


def open_first_panel(visit: Visit, route: str) -> Any:
    visit.open(route)
    visit.page.locator(".messages td.id a, .jobs a.call").first.click()
    visit.page.locator(".panel pre").first.wait_for()
    return visit.page.locator(".panel")


def prepare(visit: Visit, state: str, queue: str) -> None:
    """Create the queue with one job in this state."""
    visit.client.define_queue(queue, {"dead_letter_queue": f"{queue}.dead"})
    if state == "dead":
        visit.bury(queue, NewMessage(body="parcel"))
        return

    fields: dict[str, Any] = {"delay_seconds": 9000} if state in ("scheduled", "waiting") else {}
    visit.client.enqueue(queue, [NewMessage(body="parcel", wait_for="paid" if state == "waiting" else None, **fields)])
    if state == "running":
        visit.client.lease(queue, lease_seconds=600)


LEFT = re.compile("is no longer in|deleted$|purged$")
BACK = re.compile(r"It waits in shop\d+ for a worker")
READY = re.compile("^ready$")

#: The job's state, the page, the place of the button, its text, and what the panel shows afterwards.
ACTIONS = [
    ("dead", "queues/{}.dead", ".panel", "Redrive", BACK),
    ("dead", "queues/{}.dead", ".panel", "Edit and send again", BACK),
    ("dead", "queues/{}.dead", ".panel", "Delete", LEFT),
    ("dead", "queues/{}.dead", ".bar", "Delete all found", LEFT),
    ("dead", "queues/{}.dead", ".bar", "Redrive all found", BACK),
    ("dead", "queues/{}.dead", ".heading", "Redrive all", BACK),
    ("dead", "queues/{}.dead", ".reasons", "Delete", LEFT),
    ("dead", "queues/{}.dead", ".reasons", "Redrive 1", BACK),
    ("dead", "jobs?state=dead&queue={}", ".bar", "Redrive: all matching", BACK),
    ("dead", "jobs?state=dead&queue={}", ".bar", "Delete: all matching", LEFT),
    ("ready", "queues/{}", "menu", "Purge", LEFT),
    ("ready", "queues/{}", "menu", "Delete", LEFT),
    ("ready", "queues/{}", ".heading", "Pause", re.compile("paused")),
    ("running", "queues/{}?state=leased", ".panel", "End the lease", READY),
    ("running", "queues/{}?state=leased", ".panel", "Cancel the message", re.compile("its worker will stop")),
    ("running", "jobs?state=running&queue={}", ".bar", "Cancel: all matching", re.compile("its worker will stop")),
    ("scheduled", "queues/{}?state=delayed", ".panel", "Make ready now", READY),
    ("scheduled", "queues/{}?state=delayed", ".bar", "Make ready all found", READY),
    ("scheduled", "jobs?state=scheduled&queue={}", ".bar", "Run now: all matching", READY),
    ("waiting", "queues/{}?state=delayed", ".panel", "Send the signal", READY),
    ("waiting", "queues/{}?state=delayed", ".panel", "Time out now", re.compile("^timed out$")),
]


def test_the_panel_follows_each_action_on_its_job(visit: Visit) -> None:
    page = visit.page
    page.set_viewport_size({"width": 1280, "height": 800})
    for number, (state, route, place, button, result) in enumerate(ACTIONS):
        queue = f"shop{number}"
        prepare(visit, state, queue)
        visit.open("schedules")
        page.get_by_role("heading", name="Schedules").wait_for()
        panel = open_first_panel(visit, route.format(queue))
        assert panel.get_by_text(result).count() == 0, button

        if place == "menu":
            choose(page, button)
        else:
            page.locator(f"main {place}").get_by_role("button", name=button, exact=True).first.click()
        if button != "Redrive 1":  # needs no confirmation
            submit(page)

        panel.get_by_text(result).first.wait_for()
        assert result not in (LEFT, BACK) or actions(page) == [], button


def test_the_panel_the_list_and_the_reasons_follow_a_colleague(visit: Visit) -> None:
    prepare(visit, "dead", "shop")
    panel = open_first_panel(visit, "queues/shop.dead")
    visit.page.get_by_role("button", name="Redrive 1").wait_for()
    visit.page.mouse.move(1, 1)

    visit.client.redrive_messages("shop.dead", [letter.id for letter in visit.client.find("shop.dead")])
    panel.get_by_text("It waits in shop for a worker.").wait_for()
    see(visit.page, "None found")
    visit.page.locator(".reasons").wait_for(state="detached")
    assert actions(visit.page) == []

    panel.get_by_role("link", name="Open it there").click()
    visit.page.locator(".panel dd").get_by_text(READY).wait_for()


def test_a_purged_job_offers_no_action_after_the_undo(visit: Visit) -> None:
    prepare(visit, "ready", "shop")
    panel = open_first_panel(visit, "queues/shop")
    visit.client.purge_queue("shop")
    panel.get_by_text(LEFT).wait_for()

    press(visit.page, "Undo")
    confirm(visit.page, "Undo")
    see(visit.page, re.compile("^1 found"))
    assert actions(visit.page) == []


def test_a_cancelled_chain_shows_its_running_step_and_then_its_end(visit: Visit) -> None:
    page = visit.page
    client = visit.client
    client.define_queue("shop", {"result_seconds": 600})
    thank = NextMessage(queue="shop", body=3, attributes={"kind": "thank"})
    ship = NextMessage(queue="shop", body=2, attributes={"kind": "ship"}, then=thank)
    first = client.queue("shop").enqueue(1, then=ship)
    client.ack("shop", [client.lease("shop")[0].receipt])
    [running] = client.lease("shop", lease_seconds=600)

    visit.open(f"queues/shop/finished?job={first.id}")
    press(page, "Cancel the chain")
    confirm(page, "Cancel the chain")
    see(page, "ship was cancelled, but is still leased")
    see(page, "is not sent, because the chain was cancelled")

    client.nack("shop", [running.receipt])
    see(page, "Its chain was cancelled at ship.")
    assert (actions(page), "leased" in page.locator(".panel [data-key=chain]").inner_text()) == ([], False)


def test_the_page_of_a_cancelled_step_promises_no_next_step(visit: Visit) -> None:
    job = visit.client.queue("shop").enqueue(1, then=NextMessage(queue="shop", body=2))
    visit.client.lease("shop", lease_seconds=600)
    visit.open(f"messages/{job.id}")
    see(visit.page, "if it succeeds: a job in shop")

    press(visit.page, "Cancel the message")
    confirm(visit.page, "Cancel the message")
    visit.page.get_by_role("heading", name="was cancelled").wait_for()
    see(visit.page, "not sent, because it was cancelled: a job in shop")


def test_a_deleted_queue_loses_its_cause_and_a_new_one_is_shown(visit: Visit) -> None:
    prepare(visit, "ready", "shop")
    visit.client.pause("shop")
    visit.open("queues/shop")
    visit.page.locator(".causes").get_by_text("Paused").first.wait_for()

    visit.client.delete_queue("shop")
    see(visit.page, "There is no such queue now.")
    assert visit.page.locator(".causes li").count() == 0

    visit.client.enqueue("shop", [NewMessage(body="again")])
    visit.page.locator(".messages").get_by_text("again").wait_for()


def test_a_removed_subscription_leaves_the_page_of_its_topic(visit: Visit) -> None:
    visit.client.define_topic("shop-sales")
    for queue in "shop-ledger", "shop-mail":
        visit.client.subscribe("shop-sales", queue, {})
    visit.open("topics/shop-sales")
    visit.page.get_by_label("Attributes").fill("{}")
    visit.page.get_by_role("status").get_by_role("link", name="shop-mail").wait_for()

    visit.page.get_by_role("listitem").filter(has_text="shop-mail").get_by_role("button").click()
    confirm(visit.page, "Unsubscribe")
    visit.page.mouse.move(1, 1)
    visit.page.locator("main", has_not_text="shop-mail").wait_for()

    visit.client.unsubscribe("shop-sales", "shop-ledger")
    see(visit.page, "No queue is subscribed.")


def test_the_search_tells_a_dead_letter_from_a_deleted_one_and_from_a_cancelled_job(visit: Visit) -> None:
    page = visit.page
    client = visit.client
    client.define_queue("shop", {"dead_letter_queue": "shop.dead", "result_seconds": 600})
    visit.bury("shop", NewMessage(body=1, attributes={"raftq_id": "order-7"}))
    visit.open("search?text=order-7")
    page.locator(".external-id").get_by_text("dead letter in").wait_for()
    page.get_by_role("cell", name="dead, from shop").wait_for()

    client.delete_messages("shop.dead", [letter.id for letter in client.find("shop.dead")])
    page.locator(".external-id").get_by_text("It was deleted").wait_for()
    page.get_by_role("cell", name="has left the queue").wait_for()

    [job] = client.enqueue("shop", [NewMessage(body=2, attributes={"raftq_id": "order-8"})]).messages
    client.cancel_message("shop", job.id)
    visit.open("search?text=order-8")
    page.locator(".external-id").get_by_text("It was cancelled").wait_for()
    assert "dead" not in page.inner_text(".external-id")


@direct
def test_an_update_keeps_what_the_user_has_typed_selected_and_scrolled(visit: Visit) -> None:
    page = visit.page
    visit.client.enqueue("shop", [NewMessage(body=list(range(300))) for _ in range(3)])
    panel = open_first_panel(visit, "queues/shop?state=any")
    panel.get_by_role("button", name="Hex").click()
    body = panel.get_by_label("Body")
    body.evaluate("body => { body.scrollTop = 90; getSelection().selectAllChildren(body); }")
    selection = page.evaluate("getSelection().toString()")

    [leased] = visit.client.lease("shop")
    visit.client.nack("shop", [leased.receipt], reason="no ink", delay_seconds=9000)
    panel.locator(".error").get_by_text("no ink").wait_for()
    assert (body.evaluate("body => body.scrollTop"), page.evaluate("getSelection().toString()")) == (90, selection)
    assert panel.get_by_role("button", name="Hex").get_attribute("aria-pressed") == "true"

    panel.get_by_role("button", name="Edit and send again").click()
    page.locator("#field-body").fill("[1, 2")
    visit.client.make_ready("shop", [leased.id])
    panel.locator("dd").get_by_text(READY).wait_for()
    page.keyboard.type(", 3]")
    assert page.locator("#field-body").input_value() == "[1, 2, 3]"


@direct
def test_a_selection_keeps_its_rows_and_its_meaning_while_they_leave(visit: Visit) -> None:
    page = visit.page
    ids = [each.id for each in visit.client.enqueue("shop", [NewMessage(body=n) for n in range(3)]).messages]
    visit.open("queues/shop")
    page.get_by_label(f"Select {ids[0]}").check()
    page.mouse.move(1, 1)

    visit.client.delete_messages("shop", ids[:1])
    see(page, "has left this list")
    assert page.locator(".messages").get_by_role("link", name=MESSAGE_ID).all_inner_texts() == ids
    assert page.get_by_role("button", name="Delete 1 selected").is_visible()

    page.get_by_label(f"Select {ids[0]}").click()
    page.mouse.move(1, 1)
    see(page, re.compile("^2 found"))


@direct
def test_next_opens_the_job_that_has_taken_the_place_of_a_deleted_one(visit: Visit) -> None:
    ids = [each.id for each in visit.client.enqueue("shop", [NewMessage(body=n) for n in range(3)]).messages]
    visit.open("queues/shop")
    visit.page.get_by_role("link", name=ids[1]).click()
    visit.page.locator(".panel").get_by_role("button", name="Delete").click()
    submit(visit.page)
    see(visit.page, re.compile("^2 found"))

    press(visit.page, "Next")
    visit.page.get_by_label(f"Message {ids[2]}").wait_for()


@direct
def test_an_unchanged_list_and_a_closed_view_send_no_requests(visit: Visit) -> None:
    page = visit.page
    prepare(visit, "ready", "shop")
    requests: Counter[str] = Counter()

    def wait_for_polls(route: str) -> None:
        for _ in range(3):
            page.wait_for_event("response", lambda response: route in response.url)

    visit.open("queues/shop")
    wait_for_polls("/shop/causes")
    page.on("request", lambda request: requests.update([request.url.partition("/v1/")[2].partition("?")[0]]))
    wait_for_polls("/shop/causes")
    if requests["queues/shop/messages"] == 1:  # after a slow first load, the list follows its first counters late
        requests.clear()
        wait_for_polls("/shop/causes")
    assert requests["queues/shop/messages"] == 0

    page.get_by_role("link", name="Batches").click()
    wait_for_polls("/batches")
    requests.clear()
    wait_for_polls("/batches")
    assert set(requests) - {""} == {"batches"}  # "" is the health check


@direct
@pytest.mark.parametrize("queue", ["shop", "shop.dead"])
def test_an_open_panel_covers_no_control(visit: Visit, queue: str) -> None:
    prepare(visit, "dead", "shop")
    visit.client.enqueue("shop", [NewMessage(body=1)])
    visit.page.set_viewport_size({"width": 1280, "height": 800})
    edge = open_first_panel(visit, f"queues/{queue}").bounding_box()["x"]

    controls = visit.page.locator("main :is(button, summary, input, .tabs a):visible:not(.panel *)")
    covered = (
        "(all, edge) => all.filter((each) => each.getBoundingClientRect().right > edge).map((each) => each.innerText)"
    )
    assert controls.evaluate_all(covered, edge) == []
