"""An action does what its dialog says."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.models import Grant, NextMessage
from raftq.client.sync import Client
from raftq.node.local.polling import wait_until
from tests.browser.steps import choose, fill, open_message, press, see, submit, submit_in_vain
from tests.browser.visit_helpers import GuardedSite, Visit, guarded_visit

pytestmark = pytest.mark.browser

STAYS_STOPPED = "The group “ada” of shop has stopped at a failed job. Without that job, it stays stopped"


def bodies(client: Client, queue: str) -> list[Any]:
    return [message.body for message in client.peek(queue, limit=100).messages]


def fail(client: Client, queue: str, *failing: Any) -> None:
    client.enqueue(queue, [NewMessage(body=body) for body in failing])
    client.reject(queue, [message.receipt for message in client.lease(queue, max=len(failing))])


def stop_a_group(client: Client) -> None:
    client.define_queue("shop", {"strict_order": True})
    client.enqueue("shop", [NewMessage(body=body, group="ada") for body in ("orders", "pays")])
    client.reject("shop", [client.lease("shop")[0].receipt])


@pytest.fixture
def mixed(visit: Visit) -> Visit:
    """The queue `shop` has two ready jobs, and two dead letters in a queue that has one of `shop-eu` too."""
    client = visit.client
    for queue in ("shop", "shop-eu", "shop-spare"):
        client.define_queue(queue, {"dead_letter_queue": "shop-failed"})
    fail(client, "shop", "dead 1", "dead 2")
    fail(client, "shop-eu", "foreign")
    client.enqueue("shop", [NewMessage(body=body) for body in ("live 1", "live 2")])
    return visit


@pytest.mark.parametrize("target", ["", "shop-spare"])
def test_a_queue_redrives_its_own_dead_letters_and_no_live_job(mixed: Visit, target: str) -> None:
    page = mixed.page
    mixed.open("queues/shop")
    choose(page, "Redrive dead letters")
    see(page, "Redrive 2 messages?")
    fill(page, {"To another queue": target})
    submit(page)
    see(page, "2 messages were redriven.")

    assert bodies(mixed.client, target or "shop")[-2:] == ["dead 1", "dead 2"]
    assert bodies(mixed.client, "shop")[:2] == ["live 1", "live 2"]
    assert bodies(mixed.client, "shop-failed") == ["foreign"]


def test_a_redrive_says_why_it_has_nothing_to_do(mixed: Visit) -> None:
    page = mixed.page
    mixed.client.enqueue("shop-new", [NewMessage(body=1)])
    mixed.open("queues/shop-new")
    choose(page, "Redrive dead letters")
    see(page, "shop-new has no dead letters in shop-new.dead.")
    assert page.locator("dialog [type=submit]").is_disabled()


@pytest.fixture
def one_name(page: Any, guarded_site: GuardedSite) -> Iterator[Visit]:
    yield from guarded_visit(page, guarded_site, [Grant(scope=scope, names="shop") for scope in ("admin", "read")])


def test_a_redrive_names_the_grants_that_it_lacks(one_name: Visit) -> None:
    fail(one_name.client, "shop", "dead")
    one_name.open("queues/shop")
    choose(one_name.page, "Redrive dead letters")
    see(one_name.page, "The dead letters of shop are in shop.dead. To redrive them, the token needs read and admin")


def test_live_jobs_are_moved_by_an_action_of_that_name(mixed: Visit) -> None:
    page = mixed.page
    mixed.open("queues/shop")
    page.get_by_role("checkbox").first.check()
    press(page, "Move 1 selected")
    assert page.get_by_role("button", name="Redrive 1 selected").count() == 0
    fill(page, {"To the queue": "shop-spare"})
    submit(page)
    see(page, "1 message was moved.")

    choose(page, "Move ready messages")
    see(page, "Move 1 ready message out of shop?")
    fill(page, {"To the queue": "shop-spare"})
    submit(page)
    see(page, "1 message was moved to shop-spare.")
    assert bodies(mixed.client, "shop-spare") == ["live 1", "live 2"]
    assert len(bodies(mixed.client, "shop-failed")) == 3


def test_a_dead_letter_queue_counts_before_and_after_its_redrive(mixed: Visit) -> None:
    page = mixed.page
    mixed.client.enqueue("shop-failed", [NewMessage(body="stranger")])
    mixed.open("queues/shop-failed")
    press(page, "Redrive all")
    see(page, "Redrive 3 dead letters in shop-failed?")
    fill(page, {"To another queue": "shop-spare"})
    submit_in_vain(page, "also moves 1 message that is no dead letter")

    fill(page, {"To another queue": ""})
    submit(page)
    see(page, "3 messages were redriven. 1 stayed")
    assert bodies(mixed.client, "shop-failed") == ["stranger"]


def test_a_dead_letter_without_a_queue_says_why_it_stays(visit: Visit) -> None:
    fail(visit.client, "shop", "orphan")
    visit.client.delete_queue("shop")
    visit.open("queues/shop.dead")
    open_message(visit.page)
    press(visit.page, "Redrive")
    submit(visit.page)
    see(visit.page, "Nothing was changed: the message had no queue to return to")


@pytest.mark.parametrize(
    ("is_skipped", "promise", "order"),
    [(False, "returns to its old place", ["fixed", "pays"]), (True, "at the end of the queue. The", ["pays", "fixed"])],
)
def test_an_edit_says_where_the_job_of_a_group_goes(
    visit: Visit, is_skipped: bool, promise: str, order: list[str]
) -> None:
    client = visit.client
    stop_a_group(client)
    if is_skipped:
        client.resume("shop", group="ada", skip_failed=True)
    visit.open("queues/shop.dead")
    open_message(visit.page)
    press(visit.page, "Edit and send again")
    see(visit.page, promise)
    fill(visit.page, {"Body": "fixed"})
    submit(visit.page)

    for body in order:
        [message] = client.lease("shop")
        assert message.body == body
        client.ack("shop", [message.receipt])


@pytest.mark.parametrize("place", ["panel", "list", "jobs"])
def test_a_deletion_says_that_the_group_stays_stopped(visit: Visit, place: str) -> None:
    page = visit.page
    stop_a_group(visit.client)
    visit.open("jobs?state=dead" if place == "jobs" else "queues/shop.dead")
    if place == "panel":
        open_message(page)
    press(page, {"panel": "Delete", "list": "Delete all found", "jobs": "Delete: all matching"}[place])
    page.locator("#field-typed-name").fill("delete" if place == "jobs" else "shop.dead")
    submit_in_vain(page, STAYS_STOPPED)
    assert bodies(visit.client, "shop.dead") == ["orders"]

    page.get_by_label("Leave the groups stopped").check()
    submit(page)
    assert (bodies(visit.client, "shop.dead"), visit.client.lease("shop")) == ([], [])


def test_a_purge_and_a_redrive_elsewhere_say_that_the_group_stays_stopped(visit: Visit) -> None:
    page = visit.page
    stop_a_group(visit.client)
    visit.client.define_queue("shop-spare")
    visit.open("queues/shop.dead")
    choose(page, "Purge")
    see(page, STAYS_STOPPED)
    press(page, "Cancel")

    for button in ("Redrive all", "Redrive all found"):
        press(page, button)
        fill(page, {"To another queue": "shop-spare"})
        submit_in_vain(page, STAYS_STOPPED)
        press(page, "Cancel")


def test_a_cancelled_batch_sends_the_follow_ups_that_its_dialog_names(visit: Visit) -> None:
    client = visit.client
    then = [NextMessage(queue="shop-then", body=when, when=when) for when in ("succeeded", "failed", "always")]
    with client.batch("shop-batch", then=then):
        client.enqueue("shop", [NewMessage(body=1, batch="shop-batch")])
    visit.open("batches/shop-batch")
    press(visit.page, "Cancel the batch")
    see(visit.page, "those with “when” set to “failed” or “always” are sent")
    fill(visit.page, {"Type shop-batch to confirm": "shop-batch"})
    submit(visit.page)
    wait_until(lambda: "shop-then" in [queue["name"] for queue in client.queues()], 60, "the follow-ups")
    assert bodies(client, "shop-then") == ["failed", "always"]


def test_the_result_of_an_undo_speaks_of_the_dashboard(visit: Visit) -> None:
    page = visit.page
    client = visit.client
    client.define_queue("shop", {"result_seconds": 600})
    with client.batch("shop-batch"):
        client.enqueue("shop", [NewMessage(body="plain"), NewMessage(body="part", batch="shop-batch")])
    client.purge_queue("shop")
    wait_until(lambda: [each.state for each in client.archived_purges("shop").purges] == ["complete"], 60, "the purge")

    visit.open("queues/shop")
    press(page, "Undo")
    see(page, "Up to 1 message returns.")
    page.locator("dialog [type=submit]").click()
    result = page.get_by_role("dialog", name="1 message is back")
    result.get_by_text("To enqueue them, undo again with “Also parts”.").wait_for()
    assert "results of finished messages: all, because the archive does not keep them" in result.inner_text()
    assert "--" not in result.inner_text()


@pytest.mark.parametrize("queue", ["shop", "shop.1"])
def test_the_dead_letters_of_partitions_are_redriven(visit: Visit, queue: str) -> None:
    visit.client.define_queue("shop", {"partitions": 2})
    fail(visit.client, "shop.1", "dead")
    visit.open(f"queues/{queue}")
    choose(visit.page, "Redrive dead letters")
    see(visit.page, "Redrive 1 message?")
    submit(visit.page)
    assert bodies(visit.client, "shop.1") == ["dead"]


def test_no_edit_is_offered_that_a_strict_order_forbids(visit: Visit) -> None:
    visit.client.define_queue("shop", {"strict_order": True})
    visit.client.enqueue("shop", [NewMessage(body=1, group="ada")])
    visit.open("queues/shop")
    open_message(visit.page)
    press(visit.page, "Edit and send again")
    see(visit.page, "shop has a strict order, so a waiting job of a group cannot be edited.")


def test_a_revocation_says_if_it_signs_the_user_out(page: Any, guarded_site: GuardedSite) -> None:
    page.goto(f"{guarded_site.node_url}/#/tokens")
    page.get_by_label("Token").fill(guarded_site.first_token)
    press(page, "Sign in")
    page.get_by_role("row").filter(has_text="admin *").get_by_role("button", name="Revoke").click()
    see(page, "This page uses it, so you will need another token to sign in.")
