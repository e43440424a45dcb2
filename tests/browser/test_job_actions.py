"""People act on jobs where the dashboard shows them, and nothing else moves."""

import os
import threading
from collections import Counter
from contextlib import contextmanager

import pytest

from raftq import Client, NewMessage
from tests.browser.steps import confirm, open_jobs, open_message, open_queue, press, see

pytestmark = pytest.mark.browser


def shoot(page, name):
    if folder := os.environ.get("SCREENSHOTS"):
        page.screenshot(path=f"{folder}/{name}-{page.viewport_size['width']}.png")


def bury(client, queue, dead, handler, count, reason="HTTP 503"):
    client.queue(queue).define(dead_letter_queue=dead)
    client.enqueue(queue, [NewMessage(body=n, attributes={"kind": handler}) for n in range(count)])
    receipts = [message.receipt for message in client.lease(queue, max=count)]
    client.reject(queue, receipts, reason=reason)


def handlers_in(client, queue):
    return Counter(message.attributes.get("kind") for message in client.find(queue))


@contextmanager
def working(url, queue):
    """Yield the handlers and bodies of the messages that a worker has acked so far, in their order."""
    done = []
    stop = threading.Event()

    def work():
        with Client(url) as client:
            while not stop.is_set():
                if messages := client.lease(queue, max=50, wait_seconds=0.2):
                    client.ack(queue, [message.receipt for message in messages])
                    done.extend((message.attributes["kind"], message.body) for message in messages)

    thread = threading.Thread(target=work)
    thread.start()
    try:
        yield done
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize("width", [1280, 390])
def test_stories_the_dead_letters_of_one_handler_leave_a_shared_queue_alone(page, url, client, width):
    mails, bills, dead = f"mails{width}", f"bills{width}", f"shared{width}"
    send = f"send{width}"
    bury(client, mails, dead, send, 400)
    bury(client, mails, dead, f"re{send}_invoice", 30)
    bury(client, bills, dead, "charge", 70, "card declined")
    page.set_viewport_size({"width": width, "height": 844})

    with working(url, mails) as done:
        open_jobs(page, url, state="dead", handler=send)
        page.get_by_role("checkbox").first.wait_for()
        shoot(page, "jobs-dead")
        press(page, "Redrive: all matching")
        see(page, "400 jobs will be redriven.")
        assert not page.get_by_label(f"30 × re{send}_invoice in {mails}").is_checked()  # noqa: RUF001
        shoot(page, "jobs-confirmation")
        bury(client, bills, dead, send, 5)  # the confirmation has not shown these
        confirm(page, "Redrive")
        see(page, "400 jobs were redriven.")
        shoot(page, "jobs-result")
        while next(client.find(mails), None):
            page.wait_for_timeout(50)

    assert done == [(send, n) for n in range(400)]
    assert handlers_in(client, dead) == {f"re{send}_invoice": 30, "charge": 70, send: 5}
    assert page.evaluate("document.documentElement.scrollWidth") <= width


def test_a_selection_is_run_now_and_a_job_that_has_left_is_reported(page, url, client):
    ids = [
        each.id for each in client.enqueue("later", [NewMessage(body=n, delay_seconds=9000) for n in range(4)]).messages
    ]
    open_jobs(page, url, state="scheduled", queue="later")
    for message_id in ids[:3]:
        page.get_by_label(f"Select {message_id}").check()
    press(page, "Run now: 3 selected")
    see(page, "3 jobs will be made ready.")

    client.delete_message("later", ids[0])
    confirm(page, "Run now")

    see(page, "2 of 3 jobs were made ready. 1 had left the queue.")
    assert [message.id for message in client.find("later", state="delayed")] == ids[3:]


def test_a_selection_whose_jobs_are_gone_does_not_become_all_matches(page, url, client):
    first, second = client.enqueue("chores", [NewMessage(body=n) for n in range(2)]).messages
    open_jobs(page, url, state="ready", queue="chores")
    page.get_by_label(f"Select {first.id}").check()
    client.delete_message("chores", first.id)
    page.get_by_role("button", name="Delete: 0 selected", disabled=True).wait_for()

    page.get_by_label("Queue", exact=True).fill("chores ")
    press(page, "Delete: all matching")
    confirm(page, "Delete", "delete")
    see(page, "1 job was deleted.")
    assert second.id not in [message.id for message in client.find("chores")]


def test_cancelling_running_jobs_spares_one_that_has_become_a_dead_letter(page, url, client):
    client.queue("renders").define(dead_letter_queue="renders.dead", result_seconds=3600)
    client.enqueue("renders", [NewMessage(body=n) for n in range(2)])
    failing, running = client.lease("renders", max=2, lease_seconds=3600)
    open_jobs(page, url, state="running", queue="renders")
    press(page, "Cancel: all matching")
    see(page, "2 jobs will be cancelled.")

    client.reject("renders", [failing.receipt], reason="no font")
    confirm(page, "Cancel the jobs", "cancel")

    see(page, "1 of 2 jobs were cancelled. 1 had stopped running.")
    client.release("renders", [running.receipt])
    assert (len(list(client.find("renders"))), len(list(client.find("renders.dead")))) == (0, 1)


def test_an_action_that_fails_half_way_reports_what_it_has_done(page, url, client):
    for queue in ("half-a", "half-b"):
        bury(client, queue, f"{queue}.dead", "halfway", 3)
    page.route("**/half-b.dead/messages/redrive", lambda route: route.abort())
    open_jobs(page, url, state="dead", handler="halfway")
    press(page, "Redrive: all matching")
    see(page, "6 jobs will be redriven.")
    confirm(page, "Redrive")
    see(page, "The node does not respond")
    press(page, "Cancel")
    see(page, "3 of 6 jobs were redriven. The action stopped before 3 had a result.")


def test_a_token_is_offered_only_what_it_may_do(page, url, client):
    for queue in ("mine", "theirs"):
        bury(client, queue, f"{queue}.dead", "guarded", 2)
    grants = [{"scope": "read", "names": "*"}]
    page.route(
        "**/v1/token",
        lambda route: route.fulfill(json={"token": {"name": "t", "namespace": "default", "grants": grants}}),
    )
    open_jobs(page, url, state="dead", handler="guarded")
    see(page, "4 jobs.")
    assert (page.get_by_role("checkbox").count(), page.get_by_role("button", name="all matching").count()) == (0, 0)

    grants.append({"scope": "admin", "names": "mine*"})
    page.reload()
    press(page, "Redrive: all matching")
    see(page, "2 jobs will be redriven.")
    see(page, "Left out, because the token may not change them: 2 jobs in theirs.dead.")


def test_the_reasons_of_a_queue_include_its_own_dead_letters_and_no_others(page, url, client):
    bury(client, "exports", "attic", "export", 3, "disk full")
    bury(client, "imports", "attic", "import", 2, "disk full")
    open_queue(page, url, "exports")
    page.locator(".facts").get_by_role("link", name="3", exact=True).click()
    see(page, "disk full")
    assert page.get_by_text("No message here has failed").count() == 0
    shoot(page, "reasons")

    press(page, "Redrive 3")
    see(page, "3 messages were redriven.")
    assert handlers_in(client, "attic") == {"import": 2}


@pytest.mark.parametrize("width", [1280, 390])
def test_a_dead_letter_queue_begins_with_its_reasons_and_shows_no_zeros(page, url, client, width):
    client.queue(f"healthy{width}").define(dead_letter_queue=f"cellar{width}")
    bury(client, f"broken{width}", f"cellar{width}", "sync", 4, "no route")
    page.set_viewport_size({"width": width, "height": 844})
    open_queue(page, url, f"cellar{width}")
    reasons = page.get_by_role("region", name="Reasons")
    reasons.get_by_text("no route").wait_for()
    figures = page.locator(".figures")
    figures.get_by_text(f"healthy{width}").wait_for(state="detached")
    page.get_by_role("region", name="Messages").wait_for()
    shoot(page, "dead-letter-queue")

    assert reasons.bounding_box()["y"] < page.get_by_role("region", name="Messages").bounding_box()["y"]
    assert not {"leased", "delayed", "acked", "median wait"} & set(figures.inner_text().splitlines())


#: Records whether the page has ever shown a timing, even for a moment.
WATCH_TIMINGS = """
new MutationObserver(() => {
  window.hasShownTimings ||= Boolean(document.querySelector(".figures")?.innerText.includes("median wait"));
}).observe(document, { subtree: true, childList: true, attributes: true });
"""


@pytest.mark.parametrize("is_dead_letter_queue", [False, True])
def test_only_an_ordinary_queue_ever_shows_empty_timings(page, url, client, is_dead_letter_queue):
    queue = f"untimed-{is_dead_letter_queue}"
    client.queue(queue).define()
    if is_dead_letter_queue:
        client.queue("untimed-source").define(dead_letter_queue=queue)

    page.add_init_script(WATCH_TIMINGS)
    open_queue(page, url, queue)
    page.locator(".figures").get_by_text("dead" if is_dead_letter_queue else "ready", exact=True).wait_for()
    page.get_by_text("median wait").wait_for(state="attached" if is_dead_letter_queue else "visible")

    assert page.evaluate("window.hasShownTimings") is not is_dead_letter_queue


def test_redrive_is_in_view_however_long_the_history_of_a_dead_letter_is(page, url, client):
    client.queue("charges").define(dead_letter_queue="charges.dead", max_failures=8)
    client.queue("charges").enqueue({"order": 7})
    for _ in range(8):
        [message] = client.lease("charges", wait_seconds=20)
        client.nack("charges", [message.receipt], delay_seconds=0, reason="KeyError: 'CHF'\n" * 30)
    open_queue(page, url, "charges.dead")
    open_message(page)
    page.locator(".panel").get_by_text("failed by").first.wait_for(state="attached")
    shoot(page, "panel")
    box = page.locator(".panel").get_by_role("button", name="Redrive").bounding_box()
    assert box["y"] + box["height"] < 400


def test_a_filter_that_finds_several_handlers_and_names_none_chooses_none(page, url, client):
    bury(client, "ambiguous", "ambiguous.dead", "TypedMail", 4)
    bury(client, "ambiguous", "ambiguous.dead", "TypedInvoice", 2)
    open_jobs(page, url, state="dead", handler="Typed")
    press(page, "Redrive: all matching")
    see(page, "0 jobs will be redriven.")

    page.get_by_role("dialog").get_by_label("TypedMail").check()
    confirm(page, "Redrive")
    see(page, "4 jobs were redriven.")
    assert handlers_in(client, "ambiguous.dead") == {"TypedInvoice": 2}


def test_the_reasons_of_a_partitioned_queue_include_its_dead_letters(page, url, client):
    client.queue("parted").define(partitions=2, dead_letter_queue="parted.dead")
    for number in range(4):
        client.queue("parted").enqueue(number)
    while messages := client.lease("parted", max=4):
        client.reject("parted", [message.receipt for message in messages], reason="no such user")

    page.goto(f"{url}/#/queues/parted/reasons")
    see(page, "no such user")
    see(page, "Redrive 4")
