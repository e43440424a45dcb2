"""Lists stay readable while a real cluster works: nothing jumps, and each text says what it is."""

import re
import subprocess
from collections.abc import Iterator
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import MESSAGE_ID, open_message, open_queue, press, see

pytestmark = pytest.mark.browser


@pytest.fixture
def own(page: Any, url: str, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client of a namespace of its own, which the page shows, too."""
    namespace = re.sub(r"\W", "-", request.node.name)[:60]
    page.add_init_script(f"sessionStorage.setItem('raftq-namespace', '{namespace}')")
    with Client(url, namespace=namespace) as client:
        yield client


def queues_shown(page: Any) -> list[str]:
    return [str(name) for name in page.locator(".table .name").all_inner_texts()]


def test_messages_that_no_worker_takes_are_not_fine(page: Any, url: str, own: Client) -> None:
    own.enqueue("stock", [NewMessage(body=at) for at in range(300)])
    own.define_queue("idle")
    page.goto(url)
    see(page, "1 of 2 queues keep up")
    see(page, re.compile("300 messages wait in"))


def test_a_queue_whose_workers_come_now_and_then_keeps_up(page: Any, url: str, own: Client) -> None:
    own.enqueue("nightly", [NewMessage(body=at) for at in range(2)])
    own.ack("nightly", [message.receipt for message in own.lease("nightly")])
    page.goto(url)
    see(page, "1 message waits in")
    see(page, "The only queue keeps up")


def test_the_overview_names_a_cause_and_offers_what_helps(page: Any, url: str, own: Client) -> None:
    own.enqueue("invoices", [NewMessage(body=1)])
    own.pause("invoices")
    page.goto(url)
    row = page.locator(".causes li")
    row.get_by_text("Paused").wait_for()
    row.get_by_role("button", name="Resume").click()
    press(page, "Resume")
    row.get_by_text("This has ended.").wait_for()
    assert own.queue_settings("invoices")["paused"] is False


def test_an_empty_cluster_shows_commands_that_work(page: Any, url: str, own: Client) -> None:
    page.goto(url)
    enqueue, take, ack = page.locator(".first code").inner_text().splitlines()

    def run(command: str) -> str:
        return subprocess.run(["bash", "-c", command], check=True, capture_output=True, text=True).stdout

    run(enqueue)
    taken = run(take)
    assert taken.endswith("hello")
    receipt = re.search(r"(?im)^raftq-receipt: (\S+)", taken)
    assert receipt is not None
    run(ack.replace("RECEIPT", receipt[1]))
    assert own.stats("jobs")["totals"]["acked"] == 1


def test_rows_keep_their_order_while_the_pointer_is_on_them(page: Any, url: str, own: Client) -> None:
    own.enqueue("first", [NewMessage(body=at) for at in range(5)])
    own.enqueue("second", [NewMessage(body=1)])
    page.goto(f"{url}/#/queues?sort=ready&order=down")
    page.get_by_role("link", name="first", exact=True).hover()
    own.enqueue("second", [NewMessage(body=at) for at in range(10)])
    page.get_by_role("cell", name="11", exact=True).wait_for()
    assert queues_shown(page) == ["first", "second"]
    page.mouse.move(1, 1)
    page.locator(".table tr:nth-child(2)").get_by_text("second").wait_for()


def test_selected_text_stays_selected_while_figures_change(page: Any, url: str, own: Client) -> None:
    own.enqueue("chosen", [NewMessage(body=1)])
    page.goto(f"{url}/#/queues")
    page.get_by_role("link", name="chosen", exact=True).wait_for()
    page.evaluate("getSelection().selectAllChildren(document.querySelector('.table .name'))")
    own.enqueue("chosen", [NewMessage(body=at) for at in range(41)])
    page.get_by_role("cell", name="42", exact=True).wait_for()
    assert page.evaluate("getSelection().toString()") == "chosen"


def test_a_long_name_leaves_the_figures_on_the_screen(page: Any, url: str, own: Client) -> None:
    own.enqueue("long-" * 25, [NewMessage(body=at) for at in range(42)])
    page.goto(f"{url}/#/queues")
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        box = page.get_by_text("42", exact=True).first.bounding_box()
        assert box["x"] + box["width"] <= width


def test_schedules_refresh_themselves(page: Any, url: str, own: Client) -> None:
    page.goto(f"{url}/#/schedules")
    see(page, "There are no schedules.")
    own.define_schedule("hourly", {"interval_seconds": 3600, "queue": "ticks", "message": {"body": 1}})
    page.get_by_role("cell", name="hourly").wait_for()


def test_a_list_of_messages_says_from_when_it_is(page: Any, url: str, client: Client) -> None:
    client.enqueue("dated", [NewMessage(body="one")])
    open_queue(page, url, "dated")
    see(page, re.compile(r"^1 found, \d\d:\d\d:\d\d$"))
    client.enqueue("dated", [NewMessage(body="two")])
    press(page, "Refresh")
    see(page, re.compile(r"^2 found, \d\d:\d\d:\d\d$"))


def test_the_total_of_a_worker_is_called_a_total(page: Any, url: str, client: Client) -> None:
    client.enqueue("totals", [NewMessage(body=at) for at in range(3)])
    client.ack("totals", [message.receipt for message in client.lease("totals", max=2)])
    client.lease("totals", lease_seconds=600)
    page.goto(f"{url}/#/queues/totals/workers")
    page.get_by_role("columnheader", name="Total deliveries").wait_for()
    leased, _, total = page.get_by_role("region", name="Workers").locator("td.number").all_inner_texts()
    assert (leased, total) == ("1", "3")
    press(page, "End leases")
    press(page, "End leases")
    see(page, "1 message is ready again.")


def test_the_lease_of_a_message_is_ended(page: Any, url: str, client: Client) -> None:
    client.enqueue("hung", [NewMessage(body=1)])
    client.lease("hung", lease_seconds=600)
    page.goto(f"{url}/#/queues/hung?state=leased")
    open_message(page)
    press(page, "End the lease")
    press(page, "End leases")
    see(page, "None found")
    assert client.stats("hung")["ready"] == 1


def test_the_shown_command_names_the_messages_that_the_button_changes(page: Any, url: str, client: Client) -> None:
    client.enqueue("named.all", [NewMessage(body=at) for at in range(175)])
    open_queue(page, url, "named.all")
    press(page, "Delete all found")
    page.get_by_role("heading", name="Delete 175 messages?").wait_for()
    command = page.locator("dialog pre").inner_text()
    assert len(set(re.findall(r'"(\d+-\d+-\d+)"', command))) == 175


def test_no_request_of_a_queue_fails(page: Any, url: str, client: Client) -> None:
    client.enqueue("quiet", [NewMessage(body=1)])
    failed: list[str] = []
    page.on("response", lambda answer: failed.append(answer.url) if answer.status >= 400 else None)
    open_queue(page, url, "quiet")
    for _ in range(3):
        with page.expect_response("**/redrive?*"):
            pass
    assert failed == []


def test_messages_open_beside_the_list_and_have_an_address(page: Any, url: str, client: Client) -> None:
    client.enqueue("beside", [NewMessage(body=f"body {at}") for at in range(3)])
    open_queue(page, url, "beside")
    page.get_by_role("link", name=MESSAGE_ID).first.click()
    page.locator(".panel pre").get_by_text("body 0").wait_for()
    page.keyboard.press("j")
    page.locator(".panel pre").get_by_text("body 1").wait_for()
    page.reload()
    page.locator(".panel pre").get_by_text("body 1").wait_for()
    page.keyboard.press("k")
    page.locator(".panel pre").get_by_text("body 0").wait_for()
    assert page.get_by_role("link", name=MESSAGE_ID).count() == 3


def test_a_search_has_an_address(page: Any, url: str, client: Client) -> None:
    client.enqueue(
        "sent", [NewMessage(body="hay"), NewMessage(body="needle"), NewMessage(body="needle", delay_seconds=99)]
    )
    open_queue(page, url, "sent")
    page.get_by_role("button", name="all", exact=True).click()
    page.get_by_label("Search messages").fill("needle")
    see(page, "2 found")
    page.reload()
    see(page, "2 found")
    assert page.get_by_label("Search messages").input_value() == "needle"


def test_a_failed_message_shows_its_last_error(page: Any, url: str, client: Client) -> None:
    client.enqueue("failing", [NewMessage(body=1)])
    client.nack("failing", [client.lease("failing")[0].receipt], reason="500 from <b>partner</b>")
    open_queue(page, url, "failing")
    open_message(page)
    page.locator(".panel .error").get_by_text("500 from <b>partner</b>").wait_for()
    page.get_by_role("link", name="Reasons").click()
    page.get_by_role("link", name="500 from <b>partner</b>").click()
    see(page, "1 found")


def test_a_slash_finds_a_queue(page: Any, url: str, client: Client) -> None:
    client.define_queue("hidden.away")
    page.goto(f"{url}/#/cluster")
    page.locator("body:not(.old)").wait_for()
    page.keyboard.press("/")
    page.keyboard.type("DEN.AW")
    page.get_by_role("link", name="hidden.away").wait_for()
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="hidden.away").wait_for()


def test_dead_letters_are_redriven_by_their_reason(page: Any, url: str, client: Client) -> None:
    client.define_queue("mails", {"dead_letter_queue": "mails.dead"})
    client.enqueue("mails", [NewMessage(body=at) for at in range(5)])
    receipts = [message.receipt for message in client.lease("mails", max=5)]
    client.reject("mails", receipts[:3], reason="no mailbox 4711")
    client.reject("mails", receipts[3:], reason="no template")
    page.goto(f"{url}/#/queues/mails.dead/reasons")
    page.get_by_role("row").filter(has_text="no mailbox").get_by_role("button", name="Redrive 3").click()
    see(page, "3 messages were redriven.")
    assert sorted(message.body for message in client.peek("mails").messages) == [0, 1, 2]


def test_an_address_names_its_namespace(page: Any, url: str, own: Client, browser: Any) -> None:
    own.enqueue("far", [NewMessage(body="away")])
    page.goto(url)
    page.get_by_role("link", name="Queues").click()
    page.get_by_role("link", name="far", exact=True).click()
    see(page, "away")
    colleague = browser.new_page()
    colleague.goto(page.url)
    see(colleague, "away")
    colleague.close()


def test_a_button_keeps_its_target_while_rows_go(page: Any, url: str, client: Client) -> None:
    client.define_queue("held", {"dead_letter_queue": "held.dead"})
    client.enqueue("held", [NewMessage(body=at) for at in range(5)])
    receipts = [message.receipt for message in client.lease("held", max=5)]
    client.reject("held", receipts[:3], reason="no mailbox")
    client.reject("held", receipts[3:], reason="no template")
    page.goto(f"{url}/#/queues/held.dead/reasons")
    button = page.get_by_role("row").filter(has_text="no mailbox").get_by_role("button", name="Redrive 3")
    with page.expect_response(lambda answer: answer.url.endswith("/reasons") and "no mailbox" not in answer.text()):
        button.click()
    see(page, "3 messages were redriven.")
    with page.expect_response("**/reasons"):  # a second click, without moving the pointer
        page.mouse.down()
        page.mouse.up()
    assert page.get_by_role("button", name="Redrive 2").is_enabled()
    assert client.stats("held.dead")["ready"] == 2
    page.mouse.move(1, 1)
    page.get_by_role("row").filter(has_text="no mailbox").wait_for(state="detached")


def test_the_second_click_of_a_double_click_reaches_no_other_button(page: Any, url: str) -> None:
    page.goto(url)
    page.locator("body:not(.old)").wait_for()
    page.evaluate(
        """async () => {
            const { h } = await import("./dashboard/dom.js");
            const other = h("button", { click: () => (document.title = "other") }, "Other");
            const first = h("button", { click: () => first.replaceWith(other) }, "First");
            document.querySelector("header").replaceChildren(first);
        }"""
    )
    page.get_by_role("button", name="First").dblclick()
    assert page.title() != "other"


def test_a_muted_cause_keeps_its_place_while_the_list_is_in_use(page: Any, url: str, own: Client) -> None:
    for name in ("first", "second"):
        own.enqueue(name, [NewMessage(body=1)])
        own.pause(name)
    page.goto(url)
    rows = page.locator(".causes li")
    rows.nth(1).wait_for()
    names = rows.locator(".name").all_inner_texts()
    rows.nth(0).get_by_label("More about").click()
    rows.nth(0).get_by_role("button", name="Mute").click()
    press(page, "Mute")
    page.get_by_role("dialog").wait_for(state="detached")
    rows.nth(0).hover()
    rows.nth(0).get_by_text("Muted.").wait_for()
    assert rows.locator(".name").all_inner_texts() == names
    page.mouse.move(1, 1)
    rows.nth(1).wait_for(state="detached")
