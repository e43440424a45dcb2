"""A deletion takes only what its dialog shows, and only while that is still in the same state."""

import pytest

from raftq import NewMessage
from tests.browser.steps import confirm, open_jobs, press, see

pytestmark = pytest.mark.browser


def bodies(client, queue):
    return [message.body for message in client.find(queue)]


def await_payments(client, queue):
    messages = [NewMessage(body=n, wait_for=f"payment-{n}", delay_seconds=9000) for n in range(3)]
    return [each.id for each in client.enqueue(queue, messages).messages]


def test_every_line_of_the_dialog_is_shown_above_its_total(page, url, client):
    client.enqueue("many", [NewMessage(body=n, attributes={"kind": f"task{n}"}) for n in range(14)])
    for letter, message in zip("abcdefghijklmn", client.lease("many", max=14), strict=True):
        client.nack("many", [message.receipt], delay_seconds=9000, reason=letter)
    open_jobs(page, url, state="retrying", queue="many")
    press(page, "Delete: all matching")
    see(page, "14 jobs will be deleted.")
    for part in ".job-groups", ".errors":
        assert page.locator(f"dialog {part}").evaluate("list => list.scrollHeight <= list.clientHeight")


def test_a_job_that_has_postponed_itself_is_not_deleted_under_its_old_error(page, url, client):
    def lease():
        return [message.receipt for message in client.lease("postponed", max=2, wait_seconds=20)]

    client.enqueue("postponed", [NewMessage(body="healthy"), NewMessage(body="failing")])
    client.nack("postponed", lease(), delay_seconds=0, reason="Timeout")
    healthy, failing = lease()
    client.release("postponed", [healthy], delay_seconds=9000)
    client.nack("postponed", [failing], delay_seconds=9000, reason="Timeout")

    open_jobs(page, url, state="retrying", queue="postponed")
    press(page, "Delete: all matching")
    see(page, "released by a worker")
    confirm(page, "Delete", "delete")
    see(page, "1 job was deleted.")
    assert bodies(client, "postponed") == ["healthy"]


def test_a_job_that_gets_its_signal_before_the_confirmation_is_spared(page, url, client):
    await_payments(client, "unpaid")
    open_jobs(page, url, state="waiting", queue="unpaid")
    press(page, "Delete: all matching")
    see(page, "3 jobs will be deleted.")
    client.signal("unpaid", "payment-0")

    page.route("**/messages/delete", lambda route: route.abort(), times=1)
    confirm(page, "Delete", "delete")
    see(page, "The node does not respond")
    client.signal("unpaid", "payment-1")
    confirm(page, "Delete", "delete")
    see(page, "1 of 3 jobs were deleted. 1 could no longer be found in that state. 1 may have been deleted")
    assert sorted(bodies(client, "unpaid")) == [0, 1]


@pytest.mark.parametrize("is_selected", [False, True])
def test_the_page_of_a_queue_spares_a_job_that_got_its_signal(page, url, client, is_selected):
    queue = f"orders-{int(is_selected)}"
    ids = await_payments(client, queue)
    page.goto(f"{url}/#/queues/{queue}/messages?state=delayed")
    for message_id in ids:
        page.get_by_label(f"Select {message_id}").set_checked(is_selected)
    press(page, "Delete 3 selected" if is_selected else "Delete all found")
    see(page, "Delete 3 messages?")

    client.signal(queue, "payment-1")
    confirm(page, "Delete", queue)
    see(page, "2 of 3 messages were deleted.")
    assert bodies(client, queue) == [1]


def test_the_button_says_what_it_deletes_after_a_failed_request(page, url, client):
    first, *_ = await_payments(client, "offline")
    open_jobs(page, url, state="waiting", queue="offline")
    page.get_by_label(f"Select {first}").check()
    press(page, "Delete: 1 selected")
    page.route("**/v1/jobs?*", lambda route: route.abort())
    confirm(page, "Delete", "delete")
    see(page, "The node does not respond")
    press(page, "Cancel")
    see(page, "Delete: all matching")
    assert not page.get_by_label(f"Select {first}").is_checked()


def test_a_filter_chooses_its_exact_handler_and_a_deleted_queue_stops_no_other(page, url, client):
    for queue in "cased-a", "cased-b":
        client.enqueue(queue, [NewMessage(body=kind, attributes={"kind": kind}) for kind in ("cased", "Cased")])
    open_jobs(page, url, state="ready", handler="cased")
    press(page, "Delete: all matching")
    see(page, "2 jobs will be deleted.")

    client.delete_queue("cased-a")
    confirm(page, "Delete", "delete")
    see(page, "1 of 2 jobs were deleted.")
    assert bodies(client, "cased-b") == ["Cased"]


def test_the_panel_spares_a_job_that_got_its_signal(page, url, client):
    first, *_ = await_payments(client, "panelled")
    open_jobs(page, url, state="waiting", job=f"panelled {first}")
    page.get_by_label(f"Message {first}").get_by_role("button", name="Delete").click()
    client.signal("panelled", "payment-0")
    confirm(page, "Delete", "panelled")
    see(page, "the message is no longer in that state")
    assert len(bodies(client, "panelled")) == 3


def test_unchanged_messages_of_every_kind_are_deleted_from_the_list_of_all_states(page, url, client):
    ids = [each.id for each in client.enqueue("mixed", [NewMessage(body=n) for n in range(5)]).messages]
    leased = iter(client.lease("mixed", max=4))
    for seconds in 0, 9000:
        client.nack("mixed", [next(leased).receipt], delay_seconds=seconds, reason="Timeout")
        client.release("mixed", [next(leased).receipt], delay_seconds=seconds)

    page.goto(f"{url}/#/queues/mixed/messages?state=any")
    for message_id in ids:
        page.get_by_label(f"Select {message_id}").check()
    press(page, "Delete 5 selected")
    confirm(page, "Delete", "mixed")
    see(page, "5 messages were deleted.")
    assert bodies(client, "mixed") == []
