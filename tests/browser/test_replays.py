"""People replay finished jobs and undo a purge, on a real cluster."""

from typing import Any

import pytest

from raftq.client.models import NewMessage, NextMessage
from raftq.client.sync import Client
from tests.browser.steps import choose, open_queue, press, see

pytestmark = pytest.mark.browser


def test_a_filter_is_replayed_and_a_purge_and_a_deletion_are_undone(page: Any, url: str, client: Client) -> None:
    def confirm(title: str, button: str) -> None:
        page.get_by_role("dialog", name=title).get_by_role("button", name=button).click()

    client.enqueue("letters", [NewMessage(body=body) for body in ("ada", "ada again", "bob")])
    client.ack("letters", [message.receipt for message in client.lease("letters", max=3)])
    page.goto(f"{url}/#/queues/letters/finished?text=ada")
    page.get_by_role("button", name="Replay").click()
    confirm("Replay 2 jobs of letters?", "Replay")
    see(page, "Replayed 2 jobs")

    open_queue(page, url, "letters")
    choose(page, "Purge")
    see(page, "It can be undone for")
    page.get_by_label("Type letters to confirm").fill("letters")
    confirm("Purge letters?", "Delete all messages")
    page.get_by_role("button", name="Undo").click()
    confirm("Undo the purge of letters?", "Undo")
    confirm("2 messages are back", "Close")

    client.delete_queue("letters")
    page.goto(f"{url}/#/activity?text=letters")
    see(page, "undid a purge")
    see(page, "replayed")
    page.get_by_role("row").filter(has_text="deleted").get_by_role("button", name="Undo").click()
    confirm("Undo the deletion of letters?", "Undo")
    confirm("2 messages are back", "Close")
    assert [message.body for message in client.lease("letters", max=5)] == ["ada", "ada again"]


@pytest.mark.parametrize(
    ("choice", "expected"),
    [("Skip them, and replay 1 job", ["ada", "bob"]), ("Send them too, and replay 2 jobs", ["ada", "ada", "bob"])],
    ids=["skip", "send"],
)
def test_a_replay_that_would_repeat_a_job_needs_a_choice(page, url, client, choice, expected):
    def ready():
        return [message.body for message in client.peek(queue).messages]

    queue = f"repeats-{len(expected)}"
    client.enqueue(queue, [NewMessage(body=body) for body in ("ada", "bob")])
    client.ack(queue, [message.receipt for message in client.lease(queue, max=2)])
    client.replay_archived(queue, text="ada")

    page.goto(f"{url}/#/queues/{queue}/finished")
    page.get_by_role("button", name="Replay").click()
    see(page, "1 job could run twice")
    page.locator("dialog [type=submit]").click()
    assert page.get_by_label(choice).evaluate("radio => radio.validity.valueMissing")
    assert ready() == ["ada"]

    page.get_by_label(choice).check()
    page.locator("dialog [type=submit]").click()
    see(page, f"Replayed {len(expected) - 1} job")
    assert ready() == expected


def test_a_finished_replay_is_repeated_only_by_choice(page, url, client):
    client.queue("twice").enqueue("ada")
    client.ack("twice", [client.lease("twice")[0].receipt])
    client.replay_archived("twice")

    page.goto(f"{url}/#/queues/twice/finished")
    page.get_by_role("button", name="Replay").click()
    assert page.get_by_label("Skip them, and replay 0 jobs").is_disabled()
    page.get_by_label("Send them too, and replay 1 job").check()
    page.locator("dialog [type=submit]").click()
    see(page, "Replayed 1 job")
    assert client.stats("twice")["ready"] == 2


def test_the_prompt_of_a_purge_warns_that_it_may_evict_earlier_purges(page, url, client):
    def without_room(route):
        response = route.fetch()
        route.fulfill(response=response, json=response.json() | {"spare_purge_bytes": 0})

    client.queue("pallets").enqueue("ada")
    page.route("**/v1/queues/pallets/archive", without_room)
    open_queue(page, url, "pallets")
    choose(page, "Purge")
    see(page, "It may push earlier purges out of the archive")


def test_a_dead_letter_returns_from_an_undo_with_its_next_steps(page: Any, url: str, client: Client) -> None:
    client.queue("chained").define(dead_letter_queue="chained.dead")
    client.queue("chained").enqueue(1, then=[NextMessage(queue="chained", body=2)])
    client.reject("chained", [message.receipt for message in client.lease("chained")])
    client.purge_queue("chained.dead")

    open_queue(page, url, "chained.dead")
    press(page, "Undo")
    page.locator("dialog [type=submit]").click()
    see(page, "1 message is back")
    assert page.get_by_text("without its next steps").count() == 0

    client.redrive_messages("chained.dead", [client.peek("chained.dead").messages[0].id])
    client.ack("chained", [client.lease("chained")[0].receipt])
    assert [message.body for message in client.lease("chained", wait_seconds=30)] == [2]
