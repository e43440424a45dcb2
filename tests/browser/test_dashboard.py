"""People use the dashboard, on a real cluster."""

import os
import re
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from raftq.client.models import Grant, NewMessage
from raftq.client.sync import Client
from raftq.common.free_ports import free_port
from raftq.node.local.local_credentials import ca_file_path
from tests.browser.conftest import start
from tests.browser.steps import choose, open_message, open_queue, press, see

pytestmark = pytest.mark.browser

#: Buttons of a queue with a message, for a token that may only read.
READER = ["5 min", "1 h", "24 h", "ready 1", "leased 0", "delayed 0", "all", "Refresh"]


def test_a_new_user_creates_a_queue_and_sends_a_message(page: Any, url: str, client: Client) -> None:
    page.goto(url)
    page.get_by_role("link", name="Queues").click()
    press(page, "New queue")
    page.get_by_label("Name", exact=True).fill("first")
    assert (
        f"curl -L -X PUT --json '{{}}' '{url}/v1/queues/first?if_missing=true'"
        in page.locator("dialog pre").inner_text()
    )
    press(page, "Create")
    page.get_by_role("heading", name="first").wait_for()
    press(page, "Enqueue a message")
    page.get_by_role("textbox", name="Body").fill('{"hello": "world"}')
    press(page, "Enqueue")
    see(page, '{"hello":"world"}')
    assert client.peek("first").messages[0].body == {"hello": "world"}


def test_messages_are_found_and_deleted(page: Any, url: str, client: Client) -> None:
    client.enqueue("find", [NewMessage(body=f"hay {at}") for at in range(100)] + [NewMessage(body={"user": "needle"})])
    open_queue(page, url, "find")
    page.get_by_label("Search messages").fill("NEEDLE")
    see(page, '{"user":"needle"}')
    press(page, "Delete all found")
    assert page.get_by_role("button", name="Delete", exact=True).last.is_disabled(), "it asks for the queue's name"
    page.get_by_label("Type find to confirm").fill("find")
    press(page, "Delete")
    see(page, "None found")
    assert client.stats("find")["ready"] == 100


def test_a_dead_letter_is_edited_and_sent_again(page: Any, url: str, client: Client) -> None:
    client.define_queue("orders", {"dead_letter_queue": "orders.dead"})
    client.enqueue("orders", [NewMessage(body={"amount": "ten"})])
    client.reject("orders", [client.lease("orders")[0].receipt], reason="amount is no number")
    open_queue(page, url, "orders.dead")
    see(page, "dead letters of")
    page.locator("td.error", has_text="amount is no number").wait_for()
    open_message(page)
    see(page, re.compile("became a dead letter"))
    press(page, "Edit and send again")
    page.get_by_role("textbox", name="Body").fill('{"amount": 10}')
    press(page, "Send")
    see(page, "None found")
    assert client.lease("orders")[0].body == {"amount": 10}
    assert client.stats("orders.dead")["ready"] == 0


def test_mistyped_json_is_never_sent_as_text(page: Any, url: str, client: Client) -> None:
    client.enqueue("typed", [NewMessage(body={"amount": 1})])
    client.define_topic("typed")
    open_queue(page, url, "typed")
    open_message(page)
    press(page, "Edit and send again")
    for mistyped, why in (
        ('{"amount": 10,}', "Body is not JSON: .*column 15"),
        ("{“amount”: 10}", "typographic quotes"),
    ):
        page.get_by_role("textbox", name="Body").fill(mistyped)
        press(page, "Send")
        page.get_by_role("alert").get_by_text(re.compile(why)).wait_for()
    assert [message.body for message in client.peek("typed").messages] == [{"amount": 1}]
    page.get_by_label("Format").select_option("text")
    press(page, "Send")
    see(page, "Sent to typed")
    assert [message.body for message in client.peek("typed").messages] == ["{“amount”: 10}"]
    for path, button in (("queues/typed", "Enqueue"), ("topics/typed", "Publish")):
        page.goto(f"{url}/#/{path}")
        press(page, f"{button} a message")
        page.get_by_role("textbox", name="Body").fill("{,}")
        press(page, button)
        page.get_by_role("alert").get_by_text("Body is not JSON").wait_for()
    page.goto(f"{url}/#/schedules")
    press(page, "New schedule")
    for label, text in (("Name", "typed"), ("Cron", "@daily"), ("Queue", "typed"), ("Body", "{,}")):
        page.get_by_label(label, exact=True).fill(text)
    press(page, "Create")
    page.get_by_role("alert").get_by_text("Body is not JSON").wait_for()
    assert "typed" not in [schedule["name"] for schedule in client.schedules()]


def test_an_edited_message_keeps_long_numbers_and_binary_bodies(page: Any, url: str, client: Client) -> None:
    attributes = {"user": 1234567890123456789}
    for queue, body in (("long", {"id": 1234567890123456789}), ("binary", b"\xff\x00")):
        client.enqueue(queue, [NewMessage(body=body, attributes=attributes)])
        open_queue(page, url, queue)
        open_message(page)
        press(page, "Edit and send again")
        press(page, "Send")
        see(page, f"Sent to {queue}")
        assert [(message.body, message.attributes) for message in client.peek(queue).messages] == [(body, attributes)]


def test_an_edited_message_keeps_the_text_that_users_wrote(page: Any, url: str) -> None:
    body = '{"price":1.0,"price":2.50,"id":12345678901234567890,"small":1e-7,"name":"Zoë"}'
    given = f'{{"messages":[{{"body":{body},"attributes":{{"rate":3.0}}}}]}}'
    place = f"{url}/v1/queues/written/messages"
    headers = {"Content-Type": "application/json", "Raftq-Forward": "proxy"}
    assert page.request.post(place, data=given, headers=headers).status == 201
    open_queue(page, url, "written")
    see(page, body)
    open_message(page)
    assert '"price": 1.0,' in page.get_by_label("Body").inner_text()
    page.locator(".panel dd").get_by_text("3.0", exact=True).wait_for()
    press(page, "Edit and send again")
    press(page, "Send")
    see(page, "Sent to written")
    kept = page.request.get(place, headers=headers).text()
    assert f'"body":{body}' in kept
    assert '"attributes":{"rate":3.0}' in kept


def test_all_found_by_an_id_is_that_message_alone(page: Any, url: str, client: Client) -> None:
    [first] = client.enqueue("ids", [NewMessage(body="first")]).messages
    client.enqueue("ids", [NewMessage(body=f"after {first.id}")])
    open_queue(page, url, "ids")
    page.get_by_label("Search messages").fill(first.id)
    see(page, "1 found")
    press(page, "Delete all found")
    page.get_by_label("Type ids to confirm").fill("ids")
    press(page, "Delete")
    see(page, "1 message was deleted.")
    assert [message.body for message in client.peek("ids").messages] == [f"after {first.id}"]


def test_a_delayed_message_is_made_ready(page: Any, url: str, client: Client) -> None:
    client.enqueue("later", [NewMessage(body="soon", delay_seconds=3600)])
    open_queue(page, url, "later")
    page.get_by_role("button", name=re.compile("^delayed")).click()
    open_message(page)
    press(page, "Make ready now")
    press(page, "Make ready now")
    see(page, "None found")
    assert client.lease("later")[0].body == "soon"


def test_a_queue_is_paused_purged_and_deleted(page: Any, url: str, client: Client) -> None:
    client.enqueue("old", [NewMessage(body=1)])
    open_queue(page, url, "old")
    press(page, "Pause")
    press(page, "Pause")
    page.locator(".heading").get_by_role("button", name="Resume").wait_for()
    choose(page, "Purge")
    page.get_by_label("Type old to confirm").fill("old")
    press(page, "Delete all messages")
    see(page, "1 message was deleted.")
    choose(page, "Delete")
    page.get_by_label("Type old to confirm").fill("old")
    press(page, "Delete the queue")
    see(page, "The deletion at")
    assert "old" not in [queue["name"] for queue in client.queues()]


def test_the_text_of_users_is_never_markup(page: Any, url: str, client: Client) -> None:
    text = "<script>document.title = 'broken'</script><img src=x onerror=\"document.title='broken'\">"
    client.enqueue("html", [NewMessage(body=text, attributes={"<b>": text}, group="<i>g")])
    open_queue(page, url, "html")
    open_message(page)
    press(page, "Text")
    assert page.get_by_label("Body").inner_text() == text
    assert page.title() == "html · raftq"
    assert page.locator(".panel img, .panel b, .panel i").count() == 0


def test_topics_show_who_would_get_a_message(page: Any, url: str, client: Client) -> None:
    client.define_topic("paint")
    client.subscribe("paint", "reds", {"color": ["red"]})
    client.subscribe("paint", "all")
    page.goto(f"{url}/#/topics/paint")
    page.get_by_label("Attributes").fill('{"color": "blue"}')
    page.locator("section").last.get_by_role("link", name="all").wait_for()
    assert page.locator("section").last.get_by_role("link").all_inner_texts() == ["all"]


def test_a_list_is_shown_whole(page: Any, url: str, client: Client) -> None:
    for name in ("page-1", "page-2", "page-3"):
        client.define_topic(name)
    page.route("**/v1/topics?*", lambda route: route.continue_(url=route.request.url.replace("limit=500", "limit=1")))
    page.goto(f"{url}/#/topics")
    for name in ("page-1", "page-2", "page-3"):
        page.get_by_role("link", name=name).wait_for()


def test_a_queue_is_subscribed_and_shows_where_its_messages_come_from(page: Any, url: str, client: Client) -> None:
    client.define_topic("shop")
    client.define_schedule("hourly", {"interval_seconds": 3600, "queue": "labels", "message": {"body": 1}})
    page.goto(f"{url}/#/topics/shop")
    press(page, "Subscribe a queue")
    page.get_by_label("Queue", exact=True).fill("labels")
    page.get_by_label("Filter").fill('{"kind": ["parcel"]}')
    press(page, "Subscribe")
    page.get_by_role("dialog").wait_for(state="detached")  # its curl command has the filter too
    see(page, '{"kind":["parcel"]}')
    open_queue(page, url, "labels")
    page.get_by_role("link", name="Settings").click()
    page.locator("section").last.get_by_role("link", name="shop").wait_for()
    page.locator("section").last.get_by_role("link", name="hourly").wait_for()


def test_selected_dead_letters_are_redriven(page: Any, url: str, client: Client) -> None:
    client.define_queue("calls", {"dead_letter_queue": "calls.dead"})
    client.enqueue("calls", [NewMessage(body=at) for at in range(3)])
    client.reject("calls", [message.receipt for message in client.lease("calls", max=3)])
    open_queue(page, url, "calls.dead")
    page.get_by_role("checkbox").nth(1).check()
    press(page, "Redrive 1 selected")
    press(page, "Redrive")
    see(page, "1 message was redriven.")
    assert [message.body for message in client.lease("calls", max=3)] == [1]


def test_a_whole_queue_is_redriven_slowly_and_cancelled(page: Any, url: str, client: Client) -> None:
    client.define_queue("slow", {"dead_letter_queue": "slow.dead"})
    client.enqueue("slow", [NewMessage(body=at) for at in range(50)])
    client.reject("slow", [message.receipt for message in client.lease("slow", max=50)])
    open_queue(page, url, "slow.dead")
    choose(page, "Redrive dead letters")
    page.get_by_role("textbox", name="Messages a second").fill("1")
    press(page, "Start")
    see(page, re.compile(r"Redriving: \d+ of 50 moved"))
    press(page, "Cancel")
    page.get_by_text("Redriving").wait_for(state="detached")
    assert client.redrive_state("slow.dead").state == "cancelled"


def test_a_redrive_says_that_its_target_was_deleted(page: Any, url: str, client: Client) -> None:
    client.define_queue("lost")
    client.enqueue("lost.dead", [NewMessage(body=at) for at in range(50)])
    client.redrive("lost.dead", to="lost", messages_per_second=1)
    client.delete_queue("lost")
    open_queue(page, url, "lost.dead")
    see(page, re.compile("The redrive to lost failed after [0-9]+ messages?: the queue was deleted"))


@pytest.mark.parametrize("body", ["daily", None])
def test_a_schedule_is_run_now(page: Any, url: str, client: Client, body: str | None) -> None:
    queue = f"reports.{body}"
    client.define_schedule("nightly", {"cron": "0 3 * * *", "queue": queue, "message": {"body": body}})
    page.goto(f"{url}/#/schedules")
    press(page, "Run now")
    press(page, "Run now")
    page.get_by_role("dialog").wait_for(state="detached")
    [message] = client.lease(queue, wait_seconds=5)
    assert message.body == body


def test_a_schedule_that_was_changed_runs_as_it_is_now(page: Any, url: str, client: Client) -> None:
    given = {"cron": "0 3 * * *", "queue": "ticks.old", "message": {"body": "old"}}
    client.define_schedule("edited", given)
    page.goto(f"{url}/#/schedules")
    row = page.get_by_role("row").filter(has_text="edited")
    row.wait_for()
    client.define_schedule("edited", given | {"queue": "ticks.new", "message": {"body": "new"}})
    row.get_by_role("button", name="Run now").click()
    press(page, "Run now")
    page.get_by_role("dialog").wait_for(state="detached")
    assert [message.body for message in client.lease("ticks.new", wait_seconds=5)] == ["new"]


def test_a_paused_schedule_still_ends(page: Any, url: str, client: Client) -> None:
    given = {"cron": "0 3 * * *", "queue": "ticks", "message": {"body": "some"}, "repeat": 5}
    client.define_schedule("some", given)
    page.goto(f"{url}/#/schedules")
    row = page.get_by_role("row").filter(has_text="5 left")
    row.get_by_role("button", name="Pause").click()
    page.get_by_role("dialog").get_by_role("button", name="Pause").click()
    page.get_by_role("dialog").wait_for(state="detached")
    assert [client.schedule("some")[name] for name in ("paused", "repeat", "left")] == [True, 5, 5]
    client.delete_schedule("some")


def test_a_token_for_a_queue_may_use_its_partitions(page: Any, url: str, client: Client) -> None:
    client.define_queue("parted", {"partitions": 2})
    grants = [{"scope": scope, "names": "parted"} for scope in ("read", "admin")]
    page.route("**/v1/token", lambda route: route.fulfill(json={"token": {"namespace": "default", "grants": grants}}))
    open_queue(page, url, "parted.1")
    page.get_by_label("Search messages").wait_for()
    page.get_by_role("button", name="Pause").wait_for()
    open_queue(page, url, "parted.other")
    see(page, "This token may not read messages of this queue.")
    assert page.get_by_role("button", name="Pause").count() == 0


@pytest.mark.parametrize("change", ["text", "state"])
def test_all_found_waits_for_the_search_that_the_page_shows(page: Any, url: str, client: Client, change: str) -> None:
    queue = f"race.{change}"
    client.enqueue(queue, [NewMessage(body="hay"), NewMessage(body="needle"), NewMessage(body="2", delay_seconds=3600)])
    open_queue(page, url, queue)
    see(page, "2 found")
    held: list[Any] = []
    page.route(re.compile("text=needle|state=delayed"), held.append, times=1)  # the deletion searches again
    with page.expect_request(re.compile("text=needle|state=delayed")):
        if change == "text":
            page.get_by_label("Search messages").fill("needle")
            assert page.get_by_role("button", name="Delete all found").is_disabled()
        else:
            page.get_by_role("button", name=re.compile("^delayed")).click()
    assert page.get_by_role("button", name="Delete all found").is_disabled()
    held[0].continue_()
    press(page, "Delete all found")
    page.get_by_role("heading", name="Delete 1 message?").wait_for()
    see(
        page,
        f"All ready messages of {queue} with “needle”." if change == "text" else f"All delayed messages of {queue}.",
    )
    page.get_by_label(f"Type {queue} to confirm").fill(queue)
    press(page, "Delete")
    see(page, "1 message was deleted.")
    left = client.peek(queue).messages + client.peek(queue, state="delayed").messages
    assert [message.body for message in left] == (["hay", "2"] if change == "text" else ["hay", "needle"])


def test_all_found_are_counted_and_later_messages_stay(page: Any, url: str, client: Client) -> None:
    for part in range(2):
        client.enqueue("many", [NewMessage(body=f"old {part}")] * 300)
    open_queue(page, url, "many")
    page.get_by_label("Search messages").fill("old")
    see(page, "50 shown")
    press(page, "Delete all found")
    page.get_by_role("heading", name="Delete 600 messages?").wait_for()
    client.enqueue("many", [NewMessage(body="old, but later")])
    page.get_by_label("Type many to confirm").fill("many")
    press(page, "Delete")
    see(page, "600 messages were deleted.")
    assert [message.body for message in client.peek("many").messages] == ["old, but later"]


def test_a_dialog_ends_with_its_view_and_keeps_nothing_for_the_next(page: Any, url: str, client: Client) -> None:
    for queue in ("left", "right"):
        client.enqueue(queue, [NewMessage(body=queue)])
        client.define_queue(f"{queue}.source", {"dead_letter_queue": queue})
    open_queue(page, url, "left")
    page.evaluate("location.hash = '#/queues/right'")
    page.get_by_role("heading", name="right").wait_for()
    press(page, "Redrive all found")
    page.get_by_label("To another queue").fill("elsewhere")
    page.go_back()
    page.get_by_role("heading", name="left").wait_for()
    assert page.get_by_role("dialog").count() == 0
    press(page, "Redrive all found")
    assert page.get_by_label("To another queue").input_value() == ""


def test_a_new_queue_or_schedule_replaces_no_other(page: Any, url: str, client: Client) -> None:
    client.define_queue("known", {"max_failures": 7})
    client.define_schedule("known", {"interval_seconds": 3600, "queue": "ticks", "message": {"body": 1}})
    for kind in ("queue", "schedule"):
        page.goto(f"{url}/#/{kind}s")
        see(page, "known")
        press(page, f"New {kind}")
        for label in ("Name", "Cron", "Queue", "Body") if kind == "schedule" else ("Name",):
            page.get_by_label(label, exact=True).fill("1" if label == "Body" else "known")
        press(page, "Create")
        page.get_by_role("alert").get_by_text(f"There is a {kind} known already").wait_for()
        press(page, "Cancel")
    assert client.queue_settings("known")["max_failures"] == 7


def test_causes_have_the_same_clock_as_the_charts(browser: Any, url: str, client: Client) -> None:
    client.enqueue("clocked", [NewMessage(body=1)])
    client.pause("clocked")
    page = browser.new_page(timezone_id="Asia/Kolkata")
    page.goto(f"{url}/#/queues/clocked")
    see(page, re.compile(r"has been paused since \d\d:\d\d\."))
    script = "async (text) => (await import('./dashboard/format.js')).inLocalTime(text)"
    assert page.evaluate(script, "since 14:02 UTC, until 31 December 20:00 UTC") == "since 19:32, until 1 January 01:30"
    page.close()


def test_times_before_ten_have_as_many_digits_as_others(page: Any, url: str) -> None:
    page.goto(url)
    script = "async (at) => (await import('./dashboard/format.js')).time(at)"
    found = page.evaluate(script, 1_767_488_523_000)  # 01:02:03 UTC
    assert re.fullmatch(r"2026-01-0\d \d\d:\d\d:03 .+", found)


def test_a_click_reaches_its_link_while_the_figures_change(page: Any, url: str, client: Client) -> None:
    client.enqueue("moving", [NewMessage(body=1)])
    page.goto(f"{url}/#/queues")
    page.get_by_label("Filter by name").fill("moving")
    page.get_by_role("link", name="moving", exact=True).hover()
    page.mouse.down()
    client.enqueue("moving", [NewMessage(body=2)])
    page.evaluate(
        """async () => {
            const { live, watch } = await import("./dashboard/live_state.js");
            await new Promise(done => watch(() => live.queues.get("moving").ready === 2 && done()));
        }"""
    )
    page.mouse.up()
    page.get_by_role("heading", name="moving").wait_for()


def test_a_paused_schedule_keeps_changes_made_after_it_was_listed(page: Any, url: str, client: Client) -> None:
    client.define_schedule("changed", {"cron": "0 3 * * *", "queue": "ticks", "message": {"body": "old"}})
    page.goto(f"{url}/#/schedules")
    row = page.get_by_role("row").filter(has_text="changed")
    row.wait_for()
    client.define_schedule("changed", {"cron": "0 5 * * *", "queue": "ticks", "message": {"body": "new"}})
    row.get_by_role("button", name="Pause").click()
    press(page, "Pause")
    row.get_by_role("button", name="Resume").wait_for()
    found = client.schedule("changed")
    assert (found["cron"], found["message"]["body"], found["paused"]) == ("0 5 * * *", "new", True)


def test_the_link_to_the_content_keeps_the_view(page: Any, url: str) -> None:
    page.goto(f"{url}/#/queues")
    page.get_by_role("heading", name="Queues").wait_for()
    page.get_by_role("link", name="Skip to the content").press("Enter")
    page.wait_for_function("document.activeElement.id === 'content'")
    assert page.url == f"{url}/#/queues"


def test_an_attribute_does_not_hide_the_priority(page: Any, url: str, client: Client) -> None:
    client.enqueue("named", [NewMessage(body="x", priority=3, attributes={"priority": "high"})])
    open_queue(page, url, "named")
    open_message(page)
    assert page.locator(".panel dd").all_inner_texts() == ["ready", "3", "1 B", "high"]


def test_a_message_closed_with_escape_leaves_the_page(page: Any, url: str, client: Client) -> None:
    client.enqueue("escaped", [NewMessage(body="x")])
    open_queue(page, url, "escaped")
    open_message(page)
    page.keyboard.press("Escape")
    page.locator(".panel").wait_for(state="detached")


def test_a_partitioned_queue_shows_its_partitions_and_is_resumed(page: Any, url: str, client: Client) -> None:
    client.define_queue("whole", {"partitions": 2, "paused": True})
    open_queue(page, url, "whole")
    page.get_by_role("link", name="whole.1").wait_for()
    press(page, "Resume")
    press(page, "Resume")
    page.get_by_role("button", name="Pause").wait_for()
    assert client.queue_settings("whole")["paused"] is False


def test_a_redrive_that_cannot_be_cancelled_says_why(page: Any, url: str, client: Client) -> None:
    client.define_queue("letters")
    running = {"state": "running", "moved": 1, "skipped": 0, "left": 9}

    def answer(route: Any) -> None:
        if route.request.method == "DELETE":
            route.fulfill(status=503, json={"detail": "There is no leader."})
        else:
            route.fulfill(json=running)

    page.route(re.compile("/letters/redrive"), answer)
    open_queue(page, url, "letters")
    press(page, "Cancel")
    see(page, "There is no leader.")


def test_a_link_keeps_the_focus_while_its_view_changes(page: Any, url: str, client: Client) -> None:
    client.define_queue("idle", {"paused": True})
    client.enqueue("idle", [NewMessage(body=1)] * 80)
    page.goto(url)
    page.locator(".causes").get_by_role("link", name="idle", exact=True).focus()
    client.enqueue("idle", [NewMessage(body=1)] * 10)
    see(page, re.compile("90 messages wait"))
    assert page.evaluate("document.activeElement.textContent") == "idle"


def test_the_page_asks_for_a_token_when_its_own_was_revoked(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path, secure=True)
    try:
        url = cluster.url(cluster.wait_ready())
        assert cluster.secure is not None
        with Client(url, token=cluster.secure.first_token, ca_file=ca_file_path(cluster.folder)) as client:
            made = client.create_token("reader", [Grant(scope="read", names="*")])
            page.goto(url)
            page.get_by_label("Token").fill(made.token)
            press(page, "Sign in")
            see(page, "There are no queues yet")
            client.revoke_token(made.id)
        page.get_by_role("heading", name="Sign in").wait_for()
        assert page.url.startswith(url)
        assert page.get_by_text("does not respond").count() == 0
    finally:
        cluster.close(seconds=5)


def test_the_page_goes_on_with_another_node_when_its_own_hangs(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path)
    try:
        leader = cluster.wait_ready()
        page.goto(cluster.url(leader))
        see(page, "There are no queues yet")
        cluster.signal(leader, signal.SIGSTOP)
        see(page, re.compile("does not respond. This page has switched to another node"))
        see(page, "There are no queues yet")
        cluster.signal(leader, signal.SIGCONT)
    finally:
        cluster.close(seconds=5)


def test_a_wrong_namespace_does_not_send_the_page_to_another_node(page: Any, url: str) -> None:
    page.goto(url)
    page.locator("body:not(.old)").wait_for()
    page.once("dialog", lambda dialog: dialog.accept("my team"))
    page.locator("header summary").click()
    press(page, "Change the namespace")
    see(page, re.compile("No response for ([6-9]|[1-9][0-9]) s"))
    assert page.url.startswith(url)


def test_leadership_is_transferred(page: Any, url: str, client: Client) -> None:
    page.goto(f"{url}/#/cluster")
    page.get_by_role("button", name="Make leader").first.click()
    press(page, "Transfer leadership")
    page.get_by_role("dialog").wait_for(state="detached")
    page.get_by_role("cell", name="leader", exact=True).wait_for()
    page.get_by_role("cell", name="safe", exact=True).first.wait_for()


def test_the_page_goes_on_with_another_node_when_its_own_dies(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path)
    try:
        leader = cluster.wait_ready()
        with Client(cluster.url(leader)) as client:
            client.define_queue("jobs")
        page.goto(cluster.url(leader))
        see(page, "The only queue keeps up")
        cluster.kill(leader)
        see(page, re.compile("does not respond. This page has switched to another node"))
        assert not page.url.startswith(cluster.url(leader))
        cluster.start(leader)  # after 10 seconds, the headline would report the dead node
        see(page, "The only queue keeps up")
    finally:
        cluster.close(seconds=5)


def test_a_change_of_node_keeps_the_user_signed_in_and_the_token_secret(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path, secure=True)
    try:
        leader = cluster.wait_ready()
        assert cluster.secure is not None
        token = str(cluster.secure.first_token)
        sent: list[str] = []
        page.on("request", lambda request: sent.extend((request.url, request.headers.get("referer", ""))))
        page.on("framenavigated", lambda frame: sent.append(frame.url))
        page.goto(f"{cluster.url(leader)}/#/queues")
        page.get_by_label("Token").fill(token)
        press(page, "Sign in")
        page.get_by_role("heading", name="Queues").wait_for()
        live = page.evaluate_handle("import('./dashboard/live_state.js').then((module) => module.live)")
        page.wait_for_function("(live) => live.complete && live.nodes.every((node) => node.api_url)", arg=live)
        cluster.kill(leader)
        see(page, re.compile("does not respond. This page has switched to another node"))
        page.get_by_role("heading", name="Queues").wait_for()
        assert page.url in [f"{cluster.url(node.id)}/#/queues" for node in cluster.nodes if node.id != leader]
        history = page.context.new_cdp_session(page).send("Page.getNavigationHistory")["entries"]
        assert [address for address in sent + [one["url"] for one in history] if token in address] == []
        page.reload()
        page.get_by_role("heading", name="Queues").wait_for()
    finally:
        cluster.close(seconds=5)


@pytest.fixture
def below_a_path(url: str, tmp_path: Path) -> Iterator[str]:
    """The URL of an nginx that passes `/queue/` on to a node."""
    program = shutil.which("nginx", path=f"{os.environ['PATH']}:/usr/sbin")
    if program is None:
        pytest.skip("nginx is not installed")
    port, user = free_port(), "user root;" if os.geteuid() == 0 else ""
    folders = "".join(f"{name}_temp_path {tmp_path}/{name};" for name in ("proxy", "fastcgi", "uwsgi", "scgi"))
    (tmp_path / "nginx.conf").write_text(
        f"""{user} daemon off; pid {tmp_path}/pid; error_log stderr; events {{}}
        http {{ access_log off; client_body_temp_path {tmp_path}/body; {folders}
          server {{ listen 127.0.0.1:{port};
            location /queue/ {{ proxy_pass {url}/; proxy_http_version 1.1; proxy_set_header Host $http_host;
              proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection upgrade; }} }} }}"""
    )
    nginx = subprocess.Popen([program, "-p", tmp_path, "-e", "stderr", "-c", tmp_path / "nginx.conf"])
    yield f"http://127.0.0.1:{port}/queue/"
    nginx.terminate()
    nginx.wait()


def test_the_page_works_below_a_path_of_a_proxy(page: Any, below_a_path: str, client: Client) -> None:
    from playwright.sync_api import Error  # only `make test SUITE=browser` installs it

    client.enqueue("proxied", [NewMessage(body="through nginx")])
    for _ in range(100):
        try:
            page.goto(f"{below_a_path}#/queues/proxied")
            break
        except Error:  # nginx is still starting
            page.wait_for_timeout(100)
    see(page, "through nginx")
    page.locator("body:not(.old)").wait_for()
    press(page, "Pause")
    press(page, "Pause")
    page.locator(".heading").get_by_role("button", name="Resume").wait_for()


def test_a_token_shows_only_what_it_may_do(page: Any, tmp_path: Path) -> None:
    cluster = start(tmp_path, secure=True)
    try:
        url = cluster.url(cluster.wait_ready())
        assert cluster.secure is not None
        first = cluster.secure.first_token
        with Client(url, token=first, ca_file=ca_file_path(cluster.folder)) as client:
            client.enqueue("jobs", [NewMessage(body="secret")])
            reader = client.create_token("reader", [Grant(scope="read", names="*")]).token

        def sign_in(token: str) -> None:
            page.get_by_label("Token").fill(token)
            press(page, "Sign in")

        page.goto(url)
        sign_in("rq_wrong")
        see(page, "Send a token")
        sign_in(reader)
        page.get_by_role("link", name="Queues").click()
        page.get_by_role("link", name="jobs", exact=True).click()
        see(page, '"secret"')
        assert page.locator("main button:visible").all_inner_texts() == READER
        assert page.get_by_role("link", name="Tokens").count() == 0
        page.locator("header summary").click()
        press(page, "Sign out")
        sign_in(str(first))
        page.locator("header summary").click()
        page.get_by_role("link", name="Tokens").click()
        see(page, "reader")
        page.goto(f"{url}/#/queues/jobs")
        choose(page, "Purge")
    finally:
        cluster.close(seconds=5)


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_the_views_have_no_serious_barriers(page: Any, url: str, client: Client, theme: Any) -> None:
    axe = pytest.importorskip("axe_playwright_python.sync_playwright")
    client.define_queue("work", {"dead_letter_queue": "work.dead"})
    client.enqueue("work", [NewMessage(body={"n": at}) for at in range(5)])
    client.define_topic("news")
    page.emulate_media(color_scheme=theme)
    paths = "", "queues", "queues/work", "jobs?state=ready", "topics", "topics/news", "batches", "schedules"
    for path in (*paths, "workers", "tokens", "cluster"):
        page.goto(f"{url}/#/{path}")
        page.reload()
        page.locator("h1").wait_for()
        page.locator("body:not(.old)").wait_for()
        found = axe.Axe().run(page).response["violations"]
        assert [
            (one["id"], [node["html"] for node in one["nodes"]])
            for one in found
            if one["impact"] in ("serious", "critical") or one["id"] == "empty-table-header"
        ] == []


@pytest.mark.parametrize("width", [375, 2560])
def test_no_view_is_wider_than_the_window(page: Any, url: str, client: Client, width: int) -> None:
    client.enqueue("a" * 100, [NewMessage(body="x" * 1000)])
    page.set_viewport_size({"width": width, "height": 800})
    for path in ("", "queues", f"queues/{'a' * 100}", "jobs?state=ready", "batches", "schedules", "cluster"):
        page.goto(f"{url}/#/{path}")
        page.locator("h1").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= width, path


def test_a_setting_that_people_read_in_two_ways_is_not_sent(page: Any, url: str, client: Client) -> None:
    client.define_queue("sized", {"lease_seconds": 12.345, "dead_letter_queue": "sized.dead"})
    page.goto(f"{url}/#/queues/sized/settings")
    press(page, "Change")
    page.get_by_label("Maximum size").fill("1.000")
    press(page, "Save")
    page.get_by_role("alert").get_by_text("Maximum size: 1.000 is ambiguous. Write 1000").wait_for()
    page.get_by_label("Maximum size").fill("1000")
    page.get_by_label("Dead-letter queue").fill("none")
    press(page, "Save")
    page.get_by_role("alert").get_by_text("For the default, leave the field empty").wait_for()
    page.get_by_label("Dead-letter queue").fill("")
    press(page, "Save")
    see(page, "1000 B")
    found = client.queue_settings("sized")
    assert (found["max_bytes"], found["dead_letter_queue"], found["lease_seconds"]) == (1000, None, 12.345)
