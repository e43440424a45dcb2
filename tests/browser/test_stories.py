"""The page that says what has happened to one message, on a real cluster."""

from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.settings import QueueSettings
from raftq.client.sync import Client
from tests.browser.steps import open_message, open_queue

pytestmark = pytest.mark.browser


def told(page: Any) -> list[str]:
    return [text.rpartition("\n")[2] for text in page.locator(".story li").all_inner_texts()]


def test_the_story_of_a_message_that_failed_and_was_redriven_is_one_click_away(
    page: Any, url: str, client: Client
) -> None:
    client.define_queue("parcels", QueueSettings(dead_letter_queue="parcels.dead", max_failures=1))
    [first] = client.enqueue("parcels", [NewMessage(body={"order": 4711})]).messages
    [leased] = client.lease("parcels", lease_seconds=3600)
    client.nack("parcels", [leased.receipt], reason="no <b>zip</b> code")
    [letter] = client.peek("parcels.dead").messages
    page.goto(url)
    page.locator("body:not(.old)").wait_for()
    page.keyboard.press("/")
    page.keyboard.type(first.id)
    page.keyboard.press("Enter")
    page.get_by_role("heading", name="It is a dead letter in parcels.dead: it failed once").wait_for()
    client.redrive_messages("parcels.dead", [letter.id])
    page.get_by_role("heading", name="It waits in parcels for a worker.").wait_for()
    whole = told(page)
    assert (whole[0], whole[2:]) == (
        "enqueued",
        ["became a dead letter in parcels.dead: it failed once", "redriven to parcels"],
    )
    assert whole[1].endswith(": no <b>zip</b> code")
    page.locator("pre").get_by_text("4711").wait_for()

    open_queue(page, url, "parcels")
    open_message(page)
    page.locator(".panel .story li").nth(3).wait_for()
    assert told(page) == whole
    page.get_by_role("link", name="What happened to it").click()
    page.get_by_role("heading", name="It waits in parcels for a worker.").wait_for()


def test_the_address_of_a_story_shows_it_after_the_work_is_done(page: Any, url: str, client: Client) -> None:
    client.define_queue("reports", QueueSettings(result_seconds=3600))
    [first] = client.enqueue("reports", [NewMessage(body="january")]).messages
    [leased] = client.lease("reports", lease_seconds=3600)
    client.ack("reports", [leased.receipt], results=[{"pages": 31}])
    page.goto(f"{url}/#/messages/{first.id}")
    page.get_by_role("heading", name="Done by").wait_for()
    page.locator("pre").get_by_text("31").wait_for()
    enqueued, acked = told(page)
    assert (enqueued, acked.startswith("acked by ")) == ("enqueued", True)


def test_the_page_and_both_panels_show_the_logs_of_a_job_as_text(page: Any, url: str, client: Client) -> None:
    [job] = client.enqueue("extracts", [NewMessage(body="ada")]).messages
    [leased] = client.lease("extracts", lease_seconds=3600)
    log = {"id": job.id, "delivery": 1, "log": "found <b>3</b> orders\n", "age_seconds": 0}
    assert page.request.post(f"{url}/v1/queues/extracts/logs", data={"logs": [log]}).ok
    client.nack("extracts", [leased.receipt], delay_seconds=0, traceback="in <module>")

    def shown() -> list[str]:
        page.get_by_label("Traceback").wait_for()
        assert page.locator(".attempt b").count() == 0
        return list(page.locator(".attempt pre").all_inner_texts())

    expected = ["found <b>3</b> orders", "in <module>"]
    open_queue(page, url, "extracts")
    open_message(page)
    assert shown() == expected

    page.clock.install()
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    page.goto(f"{url}/#/messages/{job.id}")
    page.reload()
    assert shown() == expected
    page.clock.run_for(3000)  # includes the second load of a recent attempt
    for _ in range(6):
        with page.expect_response("**/story"):
            page.clock.run_for(3000)
    assert sum("logs=true" in each for each in urls) <= 3  # once before the reload

    client.ack("extracts", [client.lease("extracts")[0].receipt])
    page.goto(f"{url}/#/queues/extracts/finished")
    page.get_by_role("row").filter(has_text="ada").get_by_role("link").first.click()
    page.get_by_role("heading", name="Timeline").wait_for()
    assert shown() == expected


def test_a_message_of_which_nothing_is_known_says_why(page: Any, url: str, client: Client) -> None:
    [first] = client.enqueue("brief", [NewMessage(body=1)]).messages
    [leased] = client.lease("brief")
    client.ack("brief", [leased.receipt])
    page.goto(f"{url}/#/messages/{first.id}")
    page.get_by_role("heading", name="Done by").wait_for()
    client.forget_archive("brief")
    page.reload()
    page.get_by_role("heading", name="Only a queue with result_seconds keeps").wait_for()


def test_the_panel_of_a_dead_job_has_its_known_id_one_traceback_and_unwrapped_coloured_lines(
    page: Any, url: str, client: Client
) -> None:
    client.define_queue("labels", QueueSettings(dead_letter_queue="labels.dead", max_failures=1))
    [job] = client.enqueue("labels", [NewMessage(body={}, attributes={"kind": "shop.label"})]).messages
    [leased] = client.lease("labels", lease_seconds=3600)
    page.set_viewport_size({"width": 1400, "height": 900})
    page.goto(f"{url}/#/messages/{job.id}")
    page.get_by_text("The lines of a running attempt appear after it has ended").wait_for()

    lines = ["INFO shop: no ERROR so far" + ", and more" * 20, "WARNING shop: no ink", "ERROR shop: no paper"]
    text = "".join(f"2027-01-02 21:24:43.108 UTC {line.replace(':', f' [{job.id}]:')}\n" for line in lines)
    log = {"id": job.id, "delivery": 1, "log": text, "age_seconds": 0}
    assert page.request.post(f"{url}/v1/queues/labels/logs", data={"logs": [log]}).ok
    client.nack("labels", [leased.receipt], traceback="in print_label")
    page.get_by_role("link", name="Jobs", exact=True).click()
    page.locator(".tabs a", has_text="Dead").click()
    page.get_by_role("link", name="shop.label()").click()
    panel = page.locator(".panel")
    panel.get_by_label("Traceback").wait_for()

    assert panel.locator(".bar > span").inner_text() == f"{job.id}, 1 attempt"
    assert panel.locator("summary").inner_text().startswith("Attempt 1, ")
    assert panel.get_by_text("Where it failed").count() == 1
    assert panel.locator("pre.log").inner_text().splitlines() == [f"21:24:43.108 UTC {line}" for line in lines]
    assert panel.locator("pre.log").evaluate("log => log.scrollWidth > log.clientWidth")
    colours = panel.locator("pre.log span").evaluate_all("lines => lines.map(line => getComputedStyle(line).color)")
    assert len(set(colours)) == len(lines)
    assert len(set(page.locator(".jobs .tabs a").evaluate_all("tabs => tabs.map(tab => tab.offsetTop)"))) == 1


def test_a_dead_letter_shows_its_traceback_without_the_archive(page: Any, url: str, client: Client) -> None:
    client.define_queue("stamps", QueueSettings(dead_letter_queue="stamps.dead", max_failures=1))
    [job] = client.enqueue("stamps", [NewMessage(body=1)]).messages
    client.nack("stamps", [client.lease("stamps")[0].receipt], traceback="in print_stamp")
    client.forget_archive("stamps")
    page.goto(f"{url}/#/messages/{job.id}")
    page.get_by_text("Logs and tracebacks may be missing").wait_for()
    page.get_by_role("heading", name="Where it failed").wait_for()
    assert page.get_by_text("in print_stamp").count() == 1
