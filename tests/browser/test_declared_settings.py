"""People see why a worker waits for a setting, and which settings come from the code, on a real cluster."""

from typing import Any

import pytest

from raftq.client.sync import Client
from tests.browser.steps import press, see

pytestmark = pytest.mark.browser


def declare(page: Any, url: str, queue: str, **settings: Any) -> Any:
    response = page.request.post(f"{url}/v1/queues/{queue}/declaration", data=settings, headers={"Raftq-Worker": "w7"})
    return response.json()


def test_the_overview_names_the_missing_setting_and_the_command(page: Any, url: str, client: Client) -> None:
    def as_waiting_worker(route: Any) -> None:
        assert declare(page, url, "books", strict_order=True)["obstacle"]["reason"] == "conflict"
        route.continue_()

    client.define_queue("books", {"max_leased_per_group": 5})
    page.route("**/v1/causes*", as_waiting_worker)
    page.goto(url)
    row = page.get_by_role("listitem").filter(has_text="A worker waits for a setting")
    row.get_by_text("w7 takes no jobs of books: its code declares strict_order").wait_for()
    assert "books --max-leased-per-group 1" in row.inner_text()

    page.unroute_all(behavior="wait")
    row.get_by_role("link", name="Show settings").click()
    press(page, "Change")
    page.get_by_label("Leased messages for each group").fill("1")
    press(page, "Save")
    page.get_by_role("dialog").wait_for(state="hidden")
    assert declare(page, url, "books", strict_order=True)["missing"] == []


def test_each_setting_says_whether_the_code_declares_it(page: Any, url: str, client: Client) -> None:
    def as_running_worker(route: Any) -> None:
        declare(page, url, "contacts", max_leased=20, rate_limit=100)
        route.continue_()

    def as_stopped_worker(route: Any) -> None:
        route.fulfill(json={"declarations": {"rate_limit": {"value": 100, "state": "no_longer_declared"}}})

    client.define_queue("contacts", {"max_leased": 5})
    declare(page, url, "contacts", max_leased=20, rate_limit=100)
    page.route("**/limits", as_running_worker)
    page.goto(f"{url}/#/queues/contacts/settings")
    see(page, "5 (overridden: the code declares 20)")
    see(page, "100 (declared)")

    press(page, "Change")
    see(page, "an empty field restores the declared value")
    page.get_by_label("Messages leased at once, by all workers").fill("")
    press(page, "Save")
    see(page, "20 (declared)")

    page.unroute_all(behavior="wait")
    page.route("**/limits", as_stopped_worker)
    see(page, "100 (no longer declared)")
