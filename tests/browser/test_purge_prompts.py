"""The prompts of a purge, a deletion and an undo say what is lost, what remains, and what returns."""

from collections.abc import Iterator
from itertools import count
from typing import Any

import pytest

from raftq import NewMessage, NextMessage
from raftq.client.sync import Client
from raftq.node.local.polling import wait_until
from tests.browser.steps import choose, confirm, press, see

pytestmark = pytest.mark.browser

RESULTS = "Stored results are erased too, and no undo returns them."
REPEATS = "This was done before"
NUMBERS = count()


@pytest.fixture
def namespace() -> str:
    """The archive and the activity outlast a test's queues."""
    return f"purge-{next(NUMBERS)}"


@pytest.fixture
def client(url: str, namespace: str) -> Iterator[Client]:
    """The queue `orders` has a plain message, two steps with error callbacks, three parts, and one dead letter."""
    with Client(url, namespace=namespace) as client:
        client.enqueue("orders", [NewMessage(body="poison")])
        client.reject("orders", [client.lease("orders")[0].receipt])
        refund = NextMessage(queue="refunds", body=1, when="failed")
        client.enqueue("orders", [NewMessage(body="plain"), *[NewMessage(body="step", then=[refund])] * 2])
        with client.batch("import"):
            client.enqueue("orders", [NewMessage(body="part", batch="import")] * 3)
        yield client
        for queue in client.queues():
            client.delete_queue(queue["name"])


@pytest.fixture
def home(url: str, namespace: str, client: Client) -> str:
    """The address of the dashboard in the namespace of `client`."""
    return f"{url}/#{namespace}"


def prompt(page: Any, action: str) -> list[str]:
    choose(page, action)
    page.get_by_role("dialog").wait_for()
    return list(page.locator("dialog li").all_inner_texts())


@pytest.mark.parametrize("action", ["Purge", "Delete"])
def test_the_prompt_counts_what_is_dropped_and_what_remains(page: Any, home: str, action: str) -> None:
    page.goto(f"{home}/queues/orders")
    *consequences, undo = prompt(page, action)
    assert consequences == [
        RESULTS,
        "2 error callbacks are dropped, and not sent.",
        "3 parts of batches count as lost. An undo skips such parts, and the chains that lead to them.",
        (
            "1 batch finishes, and sends the follow-ups that need no success, such as error callbacks. "
            "No undo reopens a batch."
        ),
        "1 dead letter remains in orders.dead.",
    ]
    assert undo.startswith("It can be undone for")


def test_the_prompt_says_that_no_undo_exists_and_that_an_empty_queue_keeps_its_results(
    page: Any, home: str, client: Client
) -> None:
    client.define_queue("idle")
    client.set_archive_mode("idle", "off")
    page.goto(f"{home}/queues/idle")
    assert prompt(page, "Purge") == [
        "Stored results are erased too, unless the queue is still empty, and no undo returns them.",
        "It cannot be undone, because the archive of this queue is set to off.",
    ]
    press(page, "Cancel")
    assert prompt(page, "Delete")[0] == RESULTS


def test_a_purge_is_offered_even_if_the_node_cannot_count(page: Any, home: str) -> None:
    def refuse_preview(route: Any) -> None:
        if route.request.method == "GET":
            route.fulfill(status=405, json={})
        else:
            route.fallback()

    page.route("**/v1/queues/orders/purge", refuse_preview)
    page.goto(f"{home}/queues/orders")
    assert "could not be counted" in prompt(page, "Purge")[1]
    confirm(page, "Delete all messages", "orders")
    see(page, "6 messages were deleted.")


def test_an_undo_names_the_messages_that_return(page: Any, home: str, client: Client) -> None:
    client.purge_queue("orders")
    wait_until(
        lambda: [purge.state for purge in client.archived_purges("orders").purges] == ["complete"], 60, "the archive"
    )
    page.goto(f"{home}/queues/orders")
    press(page, "Undo")
    see(page, "Up to 3 messages return.")
    see(page, "parts of batches, and steps whose error callback was sent: 3")

    page.get_by_label("Also parts").check()
    see(page, "Up to 6 messages return.")
    assert page.locator("dialog li").count() == 0
    confirm(page, "Undo")
    see(page, "6 messages are back")


def test_a_second_undo_warns_only_if_it_repeats_messages(page: Any, home: str, client: Client) -> None:
    client.purge_queue("orders")
    assert client.undelete_queue("orders").enqueued == 3
    page.goto(f"{home}/activity?text=orders")
    press(page, "Undo")
    see(page, REPEATS)

    page.get_by_label("Also parts").check()
    page.get_by_text(REPEATS).wait_for(state="detached")
    see(page, "Up to 3 messages return.")
    assert page.locator("dialog li").count() == 0
    confirm(page, "Undo")
    see(page, "are back")
    bodies = [message.body for message in client.peek("orders").messages]
    assert sorted(bodies) == ["part"] * 3 + ["plain"] + ["step"] * 2
