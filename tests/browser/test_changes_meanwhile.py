"""The page neither saves nor announces something else than what the user sees, whatever happens in between."""

import pytest

from raftq import NewMessage
from tests.browser.steps import fill, press, submit
from tests.browser.visit_helpers import Visit

pytestmark = pytest.mark.browser


def test_a_value_that_is_corrected_during_its_check_is_the_one_that_is_saved(visit: Visit) -> None:
    page = visit.page
    visit.client.enqueue("shop", [NewMessage(body=1)])
    visit.open("queues/shop/settings")
    press(page, "Change")
    held = []
    page.route("**/retention?*", held.append)

    with page.expect_request("**/retention?*"):
        fill(page, {"Retention": "7h"})
        page.locator("dialog [type=submit]").click()
    fill(page, {"Retention": "7d"})
    page.unroute("**/retention?*")

    submit(page)
    assert visit.client.queue_settings("shop")["retention_seconds"] == 7 * 86_400


def test_a_failed_poll_announces_no_earlier_redrive(visit: Visit) -> None:
    page = visit.page
    visit.bury("shop", NewMessage(body=1))
    visit.client.queue("shop.dead").redrive()
    visit.client.lease("shop", wait_seconds=30)

    polls = "**/redrive?if_any=true"
    with page.expect_response(polls):
        visit.open("queues/shop.dead")
    with page.expect_event("requestfailed"):
        page.route(polls, lambda route: route.abort(), times=1)
    for _ in range(2):
        with page.expect_response(polls):
            pass
    assert page.get_by_text("was redriven").count() == 0
