"""The pages answer an operator's questions while a part of the jobs fails, and waits for signals time out."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from raftq import Client, NewMessage
from tests.browser.steps import press, see

pytestmark = pytest.mark.browser


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url, namespace="prints") as client:
        client.define_queue("mails", {"dead_letter_queue": "dead"})
        yield client
        for queue in client.queues():
            client.delete_queue(queue["name"])


def leased(client: Client, count: int, **fields: Any) -> list[str]:
    client.enqueue("mails", [NewMessage(body=number, **fields) for number in range(count)])
    return [message.receipt for message in client.lease("mails", max=count, wait_seconds=30)]


def report(page: Any, **fields: Any) -> list[Any]:
    """Make the page see one cause, and return the list of causes, which the test may change."""
    causes = [{"type": "failing-message", "level": "look", "queue": "mails", "text": "", "help": ""} | fields]
    page.route("**/causes", lambda route: route.fulfill(json={"causes": causes, "muted": []}))
    return causes


def test_no_text_says_that_all_is_well_while_attempts_fail(page: Any, url: str, client: Client) -> None:
    causes = report(page)
    page.goto(f"{url}/#prints/")
    see(page, "1 of 2 queues keep up")
    client.ack("mails", leased(client, 4))
    client.nack("mails", leased(client, 4), delay_seconds=3600)
    causes.clear()
    see(page, "No longer reported, but attempts have failed")
    page.reload()
    page.get_by_role("heading", name=re.compile(r"50\s% of the attempts in mails")).wait_for()
    page.locator(".busiest").get_by_title("4 of 8 attempts").wait_for()
    page.get_by_role("link", name="Queues", exact=True).click()
    page.locator(".table td.number").get_by_title("4 of 8 attempts").wait_for()


def test_the_retries_of_one_reason_run_now_and_other_delays_stay(page: Any, url: str, client: Client) -> None:
    client.nack("mails", leased(client, 3), delay_seconds=3600, reason="no template")
    client.nack("mails", leased(client, 1), delay_seconds=3600, reason="no mailbox")
    client.enqueue("mails", [NewMessage(body=0, delay_seconds=3600, wait_for=name) for name in (None, "paid")])
    page.goto(f"{url}/#prints/jobs")
    page.get_by_role("link", name=re.compile(r"Retrying\s*4$")).wait_for()
    page.goto(f"{url}/#prints/queues/mails")
    see(page, "6 found")
    page.get_by_role("link", name="Reasons", exact=True).click()
    press(page, "Retry 3 now")
    see(page, "3 messages were made ready.")
    page.goto(f"{url}/#prints/queues/mails?state=delayed")
    press(page, "Retry all found")
    press(page, "Retry")
    see(page, "1 message was made ready.")
    assert [message.deliveries for message in client.peek("mails", state="delayed").messages] == [0, 0]


def test_deleting_a_reason_announces_its_retries_and_keeps_every_other_job(page: Any, url: str, client: Client) -> None:
    def lease_again() -> list[str]:
        return [message.receipt for message in client.lease("mails", lease_seconds=3600, wait_seconds=30)]

    def ids() -> list[str]:
        return [message.id for message in client.peek("mails", state="any").messages]

    def fail_and_lease_again() -> list[str]:
        client.nack("mails", leased(client, 1), reason="no template")
        return lease_again()

    client.nack("mails", leased(client, 3), delay_seconds=3600, reason="no template")
    recovering, *failed = ids()
    client.release("mails", fail_and_lease_again(), delay_seconds=3600)
    client.reject("mails", fail_and_lease_again())
    fail_and_lease_again()
    client.release("mails", fail_and_lease_again())
    client.redrive_messages("dead", [client.peek("dead").messages[0].id])
    page.goto(f"{url}/#prints/queues/mails/reasons")
    page.locator(".reasons").get_by_role("button", name="Delete").click()
    page.get_by_role("heading", name="Delete 3 messages?").wait_for()
    see(page, "Deletes: 3 jobs that wait for a retry.")
    see(page, "Keeps: 1 running job, 2 jobs that a worker has released, 1 job that has not run since it was redriven")
    client.make_ready("mails", [recovering])
    client.release("mails", [message.receipt for message in client.lease("mails", max=3)], delay_seconds=3600)
    client.nack("mails", leased(client, 1), delay_seconds=3600, reason="no template")
    before = ids()
    page.get_by_label("Type mails to confirm").fill("mails")
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    see(page, "2 of 3 messages were deleted. Some have run again")
    assert set(before) - set(ids()) == set(failed)


@pytest.mark.parametrize("count", [2, 60])
def test_deleting_all_found_counts_the_jobs_that_may_still_succeed(
    page: Any, url: str, client: Client, count: int
) -> None:
    client.nack("mails", leased(client, count), reason="no template")
    client.release("mails", [message.receipt for message in client.lease("mails", lease_seconds=3600, wait_seconds=30)])
    page.goto(f"{url}/#prints/queues/mails?state=any&reason=no+template")
    press(page, "Delete all found")
    see(page, f"The matches include jobs that have not failed for good: {count - 1} job")
    see(page, "1 job that a worker has released.")


def test_dead_letters_are_listed_newest_first_and_redriven_oldest_first(page: Any, url: str, client: Client) -> None:
    client.reject("mails", leased(client, 60), reason="an old error")
    client.reject("mails", leased(client, 1), reason="the new error")
    [letter] = client.peek("dead", newest=True, limit=1).messages
    page.goto(f"{url}/#prints/queues/dead")
    page.locator(".messages tbody tr:first-child", has_text="the new error").wait_for()
    press(page, "Redrive all found")
    press(page, "Redrive")
    see(page, "61 messages were redriven.")
    messages = client.lease("mails", max=61)
    assert [message.body for message in messages] == [*range(60), 0]
    client.ack("mails", [message.receipt for message in messages])
    page.goto(f"{url}/#prints/messages/{letter.id}")
    see(page, "after it was redriven")


def test_a_misspelt_signal_and_its_timeout_are_found(page: Any, url: str, client: Client) -> None:
    client.signal("mails", "payment_4711", "paid")
    client.ack("mails", leased(client, 1) + leased(client, 1, wait_for="payment-4711", delay_seconds=0.01))
    page.goto(f"{url}/#prints/search?text=4711")
    see(page, 'stores the signal payment_4711 with the value "paid". No job has received it.')
    see(page, "finished: acked, timed out")
    page.goto(f"{url}/#prints/jobs?state=finished")
    page.get_by_label("Only waits that timed out").check()
    see(page, re.compile(r"^1 job\."))
    page.goto(f"{url}/#prints/queues/mails/finished")
    page.locator(".finished").get_by_role("cell", name="timed out").click()
    charts, panel = page.locator(".charts"), page.locator(".panel").bounding_box()
    assert charts.bounding_box()["x"] + charts.bounding_box()["width"] <= panel["x"]


def test_a_phone_shows_a_wait_and_its_button_offers_no_value(page: Any, url: str, client: Client) -> None:
    client.enqueue("mails", [NewMessage(body=0, delay_seconds=3600, wait_for="paid-7")])
    page.set_viewport_size({"width": 390, "height": 800})
    page.goto(f"{url}/#prints/jobs?state=waiting")
    see(page, "waits for paid-7")
    press(page, "Send the signal")
    assert page.get_by_label("Value, as JSON").input_value() == ""
    assert "true" not in page.get_by_role("dialog").inner_text()


def test_the_name_of_a_checkpoint_cannot_reverse_a_warning(page: Any, url: str, client: Client) -> None:
    receipts = leased(client, 1)
    client.extend("mails", receipts, progress={"raftq_checkpoints": {"a\u202eb": 1}, "progress": None})
    client.reject("mails", receipts)
    page.goto(f"{url}/#prints/queues/dead")
    page.get_by_role("button", name="Edit").click()
    assert page.locator(".saved bdi").inner_text() == r"a\u202eb"


@pytest.mark.usefixtures("client")
def test_backticks_in_an_error_or_a_command_stay(page: Any, url: str) -> None:
    report(page, text='`mails` fails with "no column `id`".', help="Run `raftq signal mails 'a`b`' --list`.")
    page.goto(f"{url}/#prints/queues/mails")
    see(page, 'mails fails with "no column `id`".')
    page.get_by_text("On the command line").click()
    see(page, f"Run raftq signal --namespace prints --url {url} mails 'a`b`' --list.")


def test_the_activity_page_keeps_the_backticks_of_an_error(page: Any, url: str) -> None:
    action = {"at_ms": 1, "by": "-", "did": "failing-jobs", "kind": "queue", "namespace": "prints", "name": "mails"}
    action["changes"] = {"text": '`mails` fails with "no column `id`".'}
    page.route("**/v1/activity?*", lambda route: route.fulfill(json={"actions": [action], "silent_nodes": []}))
    page.goto(f"{url}/#prints/activity")
    see(page, 'mails fails with "no column `id`".')


def test_a_running_job_is_not_listed_with_zero_attempts(page: Any, url: str, client: Client) -> None:
    client.nack("mails", leased(client, 2), reason="no template")
    client.lease("mails", lease_seconds=3600, wait_seconds=30)
    page.goto(f"{url}/#prints/queues/mails?state=any")
    assert page.locator(".messages td.attempts").first.inner_text() == "\N{EN DASH}"


@pytest.mark.usefixtures("client")
def test_a_name_with_a_backtick_cannot_reverse_a_cause(page: Any, url: str) -> None:
    report(page, text="The handler `a`\u202eb` of `mails` fails.", help="")
    page.goto(f"{url}/#prints/queues/mails")
    see(page, r"\u202eb")
    assert "\u202e" not in page.locator("body").inner_text()


@pytest.mark.usefixtures("client")
def test_an_overview_says_that_its_charts_include_other_namespaces(page: Any, url: str) -> None:
    page.goto(f"{url}/#empty/")
    see(page, "These charts show the whole cluster")
