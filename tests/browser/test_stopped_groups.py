"""A group that has stopped at a failed job is repaired where it is shown."""

from collections.abc import Iterator
from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.models import Grant
from tests.browser.steps import choose, confirm, fill, press, see, submit_in_vain
from tests.browser.visit_helpers import GuardedSite, Visit, guarded_visit

pytestmark = pytest.mark.browser


def stop_group(visit: Visit, **settings: Any) -> str:
    """Stop the group `acme` at the job "failed", after a person has skipped an earlier job. Return the job's id."""
    visit.client.define_queue("shop", {"strict_order": True, **settings})
    visit.bury("shop", NewMessage(body="skipped", group="acme"))
    visit.client.resume("shop", group="acme", skip_failed=True)
    [failed] = visit.bury("shop", NewMessage(body="failed", group="acme"))
    visit.client.enqueue("shop", [NewMessage(body="later", group="acme")])
    return failed


def run_all(visit: Visit) -> list[Any]:
    bodies = []
    while leased := visit.client.lease("shop"):
        bodies.append(leased[0].body)
        visit.client.ack("shop", [leased[0].receipt])
    return bodies


def stopped_row(visit: Visit) -> Any:
    visit.open("queues/shop/groups")
    return visit.page.get_by_role("row").filter(has_text="stopped at a failed job")


@pytest.mark.parametrize("settings", [{}, {"result_seconds": 600}], ids=["no-results", "results"])
def test_the_link_of_a_stop_opens_its_dead_letter_with_all_actions(visit: Visit, settings: dict[str, Any]) -> None:
    failed = stop_group(visit, **settings)
    [letter] = [each for each in visit.client.find("shop.dead") if each.body == "failed"]
    stopped_row(visit).get_by_role("link", name=failed).click()

    panel = visit.page.get_by_label(f"Message {letter.id}")
    panel.get_by_role("button", name="Edit and send again").wait_for()
    assert panel.locator("dl > div", has_text="id as a dead letter").locator("dd").inner_text() == letter.id
    panel.get_by_role("button", name="Redrive").click()
    confirm(visit.page, "Redrive")
    panel.get_by_text("It waits in shop").wait_for()
    assert run_all(visit) == ["failed", "later"]


@pytest.mark.parametrize(
    ("route", "place"), [("queues/shop/groups", "tbody"), ("queues/shop", ".causes"), ("", ".causes")]
)
def test_the_redrive_of_a_stop_returns_only_its_own_job(visit: Visit, route: str, place: str) -> None:
    stop_group(visit)
    visit.open(route)
    visit.page.locator(place).get_by_role("button", name="Redrive", exact=True).click()
    confirm(visit.page, "Redrive")
    see(visit.page, "The job was redriven.")
    visit.page.locator(place).get_by_role("button", name="Redrive", exact=True).wait_for(state="detached")
    assert run_all(visit) == ["failed", "later"]


def test_the_groups_tab_corrects_the_failed_job(visit: Visit) -> None:
    stop_group(visit)
    stopped_row(visit).get_by_role("button", name="Edit").click()
    visit.page.locator("#field-body").fill("corrected")
    confirm(visit.page, "Send")
    see(visit.page, "Sent to shop")
    assert run_all(visit) == ["corrected", "later"]


def test_the_overview_keeps_the_skip_in_its_menu(visit: Visit) -> None:
    stop_group(visit)
    visit.open("")
    row = visit.page.locator(".causes li").filter(has_text="A group has stopped")
    row.get_by_role("button", name="Redrive").wait_for()
    row.get_by_label("More about shop").click()
    row.get_by_role("button", name="Skip").click()
    confirm(visit.page, "Skip")
    row.get_by_text("This has ended.").wait_for()
    assert run_all(visit) == ["later"]


def test_only_the_skip_is_offered_once_the_dead_letter_is_deleted(visit: Visit) -> None:
    failed = stop_group(visit)
    row = stopped_row(visit)
    row.get_by_role("link", name=failed).wait_for()

    visit.client.delete_messages("shop.dead", [letter.id for letter in visit.client.find("shop.dead")])
    row.get_by_text("only a skip helps").wait_for()
    assert (row.get_by_role("link", name=failed).count(), row.get_by_role("button").all_inner_texts()) == (0, ["Skip"])
    visit.page.locator(".causes .acts > button", has_text="Skip").wait_for()


def test_a_job_that_has_failed_again_elsewhere_is_not_offered_as_the_stops_dead_letter(visit: Visit) -> None:
    stop_group(visit)
    client = visit.client
    client.define_queue("shop-trial", {})
    client.redrive_messages("shop.dead", [letter.id for letter in client.find("shop.dead")], to="shop-trial")
    while leased := client.lease("shop-trial"):
        client.reject("shop-trial", [leased[0].receipt])

    row = stopped_row(visit)
    row.get_by_text("only a skip helps").wait_for()
    assert row.get_by_role("button").all_inner_texts() == ["Skip"]


@pytest.mark.parametrize("button", ["Redrive", "Edit"])
def test_a_repair_is_refused_if_its_group_was_skipped_while_the_dialog_was_open(visit: Visit, button: str) -> None:
    stop_group(visit)
    stopped_row(visit).get_by_role("button", name=button).click()
    visit.page.get_by_role("dialog").wait_for()
    visit.client.resume("shop", group="acme", skip_failed=True)
    submit_in_vain(visit.page, "no longer waits for this job")
    assert run_all(visit) == ["later"]


def test_a_redrive_that_is_confirmed_again_after_a_lost_response_reports_its_success(visit: Visit) -> None:
    def lose_response(route: Any) -> None:
        route.fetch()
        route.abort()

    stop_group(visit)
    stopped_row(visit).get_by_role("button", name="Redrive").click()
    visit.page.route("**/messages/redrive", lose_response, times=1)
    with visit.page.expect_event("requestfailed", lambda request: request.url.endswith("/messages/redrive")):
        visit.page.locator("dialog [type=submit]").click()

    confirm(visit.page, "Redrive")
    see(visit.page, "The job was redriven.")
    assert run_all(visit) == ["failed", "later"]


def test_an_edit_is_checked_for_a_skip_again_after_a_refusal(visit: Visit) -> None:
    stop_group(visit)
    stopped_row(visit).get_by_role("button", name="Edit").click()
    visit.page.route("**/edit", lambda route: route.fulfill(status=422, json={"detail": "Not so."}), times=1)
    submit_in_vain(visit.page, "Not so.")

    visit.client.resume("shop", group="acme", skip_failed=True)
    submit_in_vain(visit.page, "no longer waits for this job")
    assert run_all(visit) == ["later"]


def test_a_move_says_that_a_paused_groups_jobs_would_run(visit: Visit) -> None:
    visit.client.define_queue("shop", {"max_leased_per_group": 1})
    visit.client.enqueue("shop", [NewMessage(body=1, group="held")])
    visit.client.pause("shop", group="held")
    visit.open("queues/shop")
    choose(visit.page, "Move ready messages")
    fill(visit.page, {"To the queue": "shop-trial"})
    submit_in_vain(visit.page, "the jobs of “held” can run at once")
    assert visit.client.stats("shop")["ready"] == 1


def test_a_move_of_dead_letters_says_that_their_group_stays_stopped(visit: Visit) -> None:
    stop_group(visit)
    visit.client.define_queue("shop-trial", {})
    visit.open("queues/shop.dead")
    choose(visit.page, "Move ready messages")
    fill(visit.page, {"To the queue": "shop-trial"})
    submit_in_vain(visit.page, "Nothing was changed")
    assert "stopped" in visit.page.locator(".risks").inner_text()
    assert visit.client.stats("shop-trial")["ready"] == 0


def test_a_dead_letter_that_an_undo_has_returned_is_offered_again(visit: Visit) -> None:
    stop_group(visit)
    visit.client.purge_queue("shop.dead")
    stopped_row(visit).get_by_text("only a skip helps").wait_for()

    visit.open("queues/shop.dead")
    press(visit.page, "Undo")
    confirm(visit.page, "Undo")
    see(visit.page, "2 messages are back")
    stopped_row(visit).get_by_role("button", name="Redrive").click()
    confirm(visit.page, "Redrive")
    see(visit.page, "The job was redriven.")
    assert run_all(visit) == ["failed", "later"]


@pytest.fixture
def blind_visit(page: Any, guarded_site: GuardedSite) -> Iterator[Visit]:
    yield from guarded_visit(page, guarded_site, [Grant(scope=scope, names="shop") for scope in ("read", "admin")])


@pytest.mark.parametrize("settings", [{}, {"result_seconds": 600}], ids=["no-results", "results"])
def test_a_dead_letter_that_the_token_cannot_read_is_not_called_gone(
    blind_visit: Visit, settings: dict[str, Any]
) -> None:
    stop_group(blind_visit, **settings)
    row = stopped_row(blind_visit)
    row.get_by_text("The token may not read shop.dead").wait_for()
    assert row.get_by_role("button").all_inner_texts() == ["Skip"]
