"""People find jobs by state, the runs of a schedule, and the version with which failures began, on a real cluster."""

import re
import time
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.settings import QueueSettings, Schedule
from raftq.client.sync import Client
from tests.browser.steps import see

pytestmark = pytest.mark.browser

MARKUP = "<img src=x onerror=alert(1)>"


def post(page: Any, url: str, path: str, **fields: Any) -> Any:
    application = f"started={int(time.time() * 1000)}; version={MARKUP}"
    headers = {"Raftq-Worker": f"w{MARKUP}", "Rq-Application": application, "Raftq-Forward": "proxy"}
    response = page.request.post(f"{url}/v1/queues/{path}", data=fields, headers=headers)
    assert response.ok, response.text()
    return response.json()


def work(page: Any, url: str, queue: str, how: str | None, **fields: Any) -> None:
    [message] = post(page, url, f"{queue}/lease", lease_seconds=600)["messages"]
    if how is not None:
        post(page, url, f"{queue}/{how}", receipts=[message["receipt"]], **fields)


def create(client: Client, queue: str) -> None:
    client.define_queue("graveyard", QueueSettings())
    client.define_queue(queue, QueueSettings(dead_letter_queue="graveyard"))


def test_each_state_shows_its_jobs_and_keeps_the_filter(page: Any, url: str, client: Client) -> None:
    create(client, "rooms")
    client.enqueue("rooms", [NewMessage(body=at, attributes={"kind": "Book"}) for at in range(4)])
    client.enqueue("rooms", [NewMessage(body="later", delay_seconds=7500)])
    work(page, url, "rooms", None)
    work(page, url, "rooms", "nack", reason="HTTP 503", delay_seconds=3000)
    work(page, url, "rooms", "ack")
    work(page, url, "rooms", "reject", reason="HTTP 410")
    page.goto(url)
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.get_by_label("Queue", exact=True).fill("rooms")
    rows, states = page.get_by_role("row"), page.get_by_role("navigation", name="States")
    rows.filter(has_text="rooms").get_by_role("link", name=f"w{MARKUP}").wait_for()
    for tab, text in {
        "Retrying": r"HTTP 503.*in \d+ min",
        "Scheduled": r"later.*in 2 h",
        "Finished": "acked",
        "Dead": "HTTP 410",
    }.items():
        states.get_by_role("link", name=tab).click()
        rows.filter(has_text="rooms").filter(has_text=re.compile(text)).wait_for()
    see(page, "1 job.")
    page.get_by_label("Handler or task").fill("Cancel")
    see(page, "There are no dead letters for this filter.")
    page.get_by_label("Handler or task").fill("book")
    page.set_viewport_size({"width": 390, "height": 800})
    rows.get_by_text("HTTP 410").first.wait_for()
    assert page.evaluate("document.documentElement.scrollWidth") <= 390
    rows.get_by_role("link", name="Book(3)").click()
    page.locator(".panel pre").first.wait_for()


def test_a_waiting_job_shows_its_signal_and_an_operator_sends_it(page: Any, url: str, client: Client) -> None:
    client.enqueue("approvals", [NewMessage(body=7, wait_for=MARKUP, delay_seconds=7500)])
    page.goto(f"{url}/#/jobs?state=waiting&queue=approvals")
    row = page.get_by_role("row").filter(has_text=MARKUP).filter(has_text="in 2 h")
    row.get_by_role("button", name="Send the signal").click()
    page.get_by_label("Value, as JSON").fill("false")
    page.get_by_role("dialog").get_by_role("button", name="Send the signal").click()
    see(page, "The signal was delivered.")
    [message] = client.lease("approvals")
    assert message.signal is False


def test_a_long_list_is_loaded_in_parts(page: Any, url: str, client: Client) -> None:
    client.enqueue("reminders", [NewMessage(body=at, delay_seconds=7200) for at in range(350)])
    page.goto(f"{url}/#/jobs?state=scheduled&queue=reminders")
    see(page, "300 jobs so far. There may be more.")
    page.get_by_role("button", name="Find more").click()
    see(page, "350 jobs.")
    page.get_by_label("Queue", exact=True).fill("remainders")
    see(page, "There is no queue remainders.")


def test_a_schedule_shows_its_failed_run_and_the_chart_the_version(page: Any, url: str, client: Client) -> None:
    create(client, "audits")
    client.define_schedule("audit", Schedule(interval_seconds=86_400, queue="audits", message=NewMessage(body=1)))
    for how, fields in ("ack", {}), ("reject", {"reason": "no ledger"}):
        client.run_schedule("audit")
        work(page, url, "audits", how, **fields)
    page.goto(f"{url}/#/schedules")
    see(page, "Latest: failed: no ledger")
    assert page.get_by_role("row").filter(has_text="audits").locator(".runs a").all_inner_texts() == ["✓", "✕"]
    client.delete_schedule("audit")
    page.goto(f"{url}/#/queues/audits/workers")
    page.get_by_role("cell", name=MARKUP, exact=True).wait_for()
    marks = page.request.get(f"{url}/v1/queues/audits/history?range=1h").json()["marks"]
    assert [mark["version"] for mark in marks if mark["kind"] == "version"] == [MARKUP]


def test_a_chart_marks_a_new_version(page: Any, url: str) -> None:
    values = dict.fromkeys(("ready", "leased", "delayed", "enqueued", "acked", "failed"), [1] * 60)
    now_ms = int(time.time() * 1000)
    mark = {"at_ms": now_ms - 1_800_000, "kind": "version", "version": MARKUP}
    history = values | {"until_ms": now_ms, "step_seconds": 60, "marks": [mark]}
    page.route("**/v1/history*", lambda route: route.fulfill(json=history))
    page.goto(url)
    page.locator(".mark.deployment title").filter(has_text=f"version {MARKUP}").first.wait_for(state="attached")


@pytest.mark.parametrize(
    ("advice", "button"), [("Run `raftq queues pause mail --for 30m`.", "Pause"), ("Roll back.", "Show workers")]
)
def test_the_button_of_a_cause_follows_its_advice(page: Any, url: str, advice: str, button: str) -> None:
    cause = {"type": "failing-queue", "level": "stuck", "queue": "mail", "text": "", "since_ms": 1}
    causes = {"causes": [cause | {"help": advice, "reason": "HTTP 503"}]}
    page.route("**/v1/causes", lambda route: route.fulfill(json=causes))
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(url)
    page.locator(".causes .error", has_text="HTTP 503").wait_for()
    page.locator(".causes .acts > :first-child", has_text=button).click()
    if button == "Pause":
        assert page.get_by_label("Resume after").input_value() == "30 min"
    else:
        page.wait_for_url(re.compile("queues/mail/workers$"))


def test_a_large_number_in_a_signal_keeps_its_digits(page: Any, url: str, client: Client) -> None:
    client.enqueue("wire-transfers", [NewMessage(body=7, wait_for="paid", delay_seconds=7500)])
    page.goto(f"{url}/#/jobs?state=waiting&queue=wire-transfers")
    page.get_by_role("button", name="Send the signal").click()
    page.get_by_label("Value, as JSON").fill('{"payment": 9007199254740993}')
    page.get_by_role("dialog").get_by_role("button", name="Send the signal").click()
    see(page, "The signal was delivered.")
    [message] = client.lease("wire-transfers")
    assert message.signal == {"payment": 9007199254740993}
