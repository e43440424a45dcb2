"""People see what they need on a small screen, and find their way with the keyboard."""

from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import open_message, open_queue, press, see

pytestmark = pytest.mark.browser


def is_in_window(element: Any) -> bool:
    """Return whether the whole element can be seen, without scrolling to it."""
    return bool(
        element.evaluate(
            "one => { const { top, bottom } = one.getBoundingClientRect(); return top >= 0 && bottom <= innerHeight; }"
        )
    )


@pytest.mark.parametrize("width", [1280, 390])
def test_an_opened_message_is_whole_in_the_window(page: Any, url: str, client: Client, width: int) -> None:
    page.set_viewport_size({"width": width, "height": 800})
    client.enqueue(f"tall.{width}", [NewMessage(body=[{"line": at} for at in range(100)])])
    open_queue(page, url, f"tall.{width}")
    open_message(page)
    assert is_in_window(page.locator(".panel"))


def test_a_long_dialog_shows_its_buttons(page: Any, url: str, client: Client) -> None:
    page.set_viewport_size({"width": 1280, "height": 600})
    client.define_queue("formal")
    page.goto(f"{url}/#/queues/formal/settings")
    press(page, "Change")
    assert is_in_window(page.get_by_role("button", name="Save"))


@pytest.mark.parametrize(("width", "height"), [(1280, 700), (390, 800)])
def test_messages_begin_on_the_first_screen(page: Any, url: str, client: Client, width: int, height: int) -> None:
    page.set_viewport_size({"width": width, "height": height})
    queue = f"first.{width}"
    client.enqueue(queue, [NewMessage(body=at) for at in range(3)])
    client.pause(queue)
    open_queue(page, url, queue)
    see(page, "On the command line")  # this notice loads last, and moves the table down
    row = page.locator(".messages tbody tr").first
    row.wait_for()
    assert is_in_window(row)
    overflowing = "cells => cells.filter(cell => cell.scrollWidth > cell.clientWidth + 1).map(cell => cell.innerText)"
    assert page.locator(".figures :is(dl, dl > div)").evaluate_all(overflowing) == []
    page.locator("summary", has_text="Charts").click()
    page.get_by_role("slider", name="Waiting").wait_for()


def test_columns_without_content_leave_their_room_to_the_body(page: Any, url: str, client: Client) -> None:
    client.enqueue("sparse", [NewMessage(body=1)])
    open_queue(page, url, "sparse")
    heads = page.locator(".messages th")
    heads.first.wait_for()
    assert heads.all_text_contents() == ["Selected", "Job", "Id", "State", "Age"]
    client.nack("sparse", [client.lease("sparse")[0].receipt], reason="no template")
    press(page, "Refresh")
    page.get_by_role("columnheader", name="Last error").wait_for()


def test_the_keyboard_goes_on_where_it_was(page: Any, url: str, client: Client) -> None:
    ids = [one.id for one in client.enqueue("paged", [NewMessage(body=at) for at in range(60)]).messages]
    page.goto(f"{url}/#/queues?name=paged")
    page.get_by_role("link", name="paged", exact=True).press("Enter")
    page.get_by_role("heading", name="paged").wait_for()
    assert page.evaluate("document.activeElement.id") == "content"
    page.get_by_role("button", name="Show more").press("Enter")
    page.locator(".messages a", has_text=ids[50]).and_(page.locator(":focus")).wait_for()


def test_a_tablet_shows_the_names_and_whole_headings_in_the_queue_list(page: Any, url: str, client: Client) -> None:
    client.define_queue("tablet")
    page.set_viewport_size({"width": 820, "height": 1000})
    page.goto(f"{url}/#/queues?name=tablet")
    page.get_by_role("link", name="tablet").wait_for()
    cut_off = "cells => cells.filter(cell => cell.scrollWidth > cell.clientWidth).map(cell => cell.textContent)"
    assert page.locator(".table :is(th, td):visible").evaluate_all(cut_off) == []
