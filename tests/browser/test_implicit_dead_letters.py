"""The dead letters of a queue without `dead_letter_queue` are shown and redriven like any others."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import confirm, press, see

pytestmark = pytest.mark.browser


@pytest.fixture
def client(url: str) -> Iterator[Client]:
    with Client(url, namespace="implicit") as client:
        client.enqueue("jobs", [NewMessage(body=number) for number in range(3)])
        yield client
        for queue in client.queues():
            client.delete_queue(queue["name"])


def reject(client: Client, queue: str, count: int) -> None:
    client.reject(queue, [message.receipt for message in client.lease(queue, max=count)], reason="no address")


def dead_letter_cell(page: Any, queue: str, text: str) -> Any:
    cell = page.locator(f'tr[data-key="{queue}"] .long-label').get_by_text(text, exact=True)
    cell.wait_for()
    return cell


def test_an_open_list_shows_the_first_dead_letters_and_leads_to_their_redrive(
    page: Any, url: str, client: Client
) -> None:
    page.goto(f"{url}/#implicit/queues")
    dead_letter_cell(page, "jobs", "0")

    reject(client, "jobs", 2)
    dead_letter_cell(page, "jobs.dead", "2")
    dead_letter_cell(page, "jobs", "2").click()
    see(page, "dead letters of")
    press(page, "Redrive all")
    confirm(page, "Start")
    see(page, "None found")
    assert client.stats("jobs")["ready"] == 3


def test_the_tabs_of_a_queue_and_the_list_of_jobs_know_its_dead_letters(page: Any, url: str, client: Client) -> None:
    page.goto(f"{url}/#implicit/queues/jobs/reasons")
    see(page, "No message here has failed with a reason.")

    reject(client, "jobs", 2)
    page.get_by_role("heading", name="Its dead letters, in jobs.dead").wait_for()
    page.get_by_role("link", name="Settings").click()
    page.locator(".columns").get_by_role("link", name="jobs.dead").wait_for()

    page.goto(f"{url}/#implicit/jobs")
    for state in ("Ready 1", "Dead 2"):
        label, number = state.split()
        tab = page.get_by_role("navigation", name="States").get_by_role("link", name=label)
        tab.get_by_text(number, exact=True).wait_for()


def test_each_partition_counts_its_own_dead_letters(page: Any, url: str, client: Client) -> None:
    client.define_queue("wide", {"partitions": 2})
    client.enqueue("wide.1", [NewMessage(body=1)])
    page.goto(f"{url}/#implicit/queues")
    dead_letter_cell(page, "wide.1", "0")

    reject(client, "wide.1", 1)
    dead_letter_cell(page, "wide.dead", "1")
    dead_letter_cell(page, "wide.1", "1")
    dead_letter_cell(page, "wide.0", "0")
    client.delete_queue("wide")  # the fixture cannot delete single partitions
