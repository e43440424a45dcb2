"""People find the group that is blocked, and mute causes that are as they want them, on a real cluster."""

import re
from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from tests.browser.steps import press, see

pytestmark = pytest.mark.browser


def long_ago(route: Any) -> None:
    """Answer as if the messages had been leased a minute earlier: only old leases can be ended."""
    answer = route.fetch()
    found = answer.json()
    for group in found["groups"]:
        if group["leased_at_ms"] is not None:
            group["leased_at_ms"] -= 60_000
    route.fulfill(response=answer, json=found)


def test_the_groups_of_a_queue_show_what_blocks_them(page: Any, url: str, client: Client) -> None:
    client.define_queue("payments", {"max_leased_per_group": 1})
    client.enqueue("payments", [NewMessage(body=at, group="customer-4711") for at in range(3)])
    client.enqueue("payments", [NewMessage(body="free", group="customer-47110")])
    [held] = client.lease("payments", lease_seconds=3600)
    page.route("**/groups?*", long_ago)
    page.goto(f"{url}/#/queues/payments")
    page.get_by_role("link", name="Groups").click()
    see(page, held.id)
    first, second = page.get_by_role("row").all()[1:]
    assert first.get_by_role("cell").all_inner_texts()[:5] == ["customer-4711", "2", "2", "1", "0"]
    assert second.get_by_role("cell").all_inner_texts()[:5] == ["customer-47110", "1", "0", "0", "0"]
    first.get_by_role("button", name="End lease").click()
    press(page, "End leases")
    see(page, "1 message is ready again.")
    assert client.stats("payments")["leased"] == 0
    page.get_by_role("link", name="customer-4711", exact=True).click()
    see(page, re.compile("^3 found"))


def test_a_paused_group_is_named_and_resumed(page: Any, url: str, client: Client) -> None:
    client.define_queue("customers", {"max_leased_per_group": 1})
    client.enqueue("customers", [NewMessage(body=1, group="acme")])
    client.pause("customers", group="acme")
    page.goto(f"{url}/#/queues/customers/groups")
    row = page.get_by_role("row").filter(has_text="paused by operator")
    row.get_by_role("button", name="Resume").click()
    press(page, "Resume")
    row.wait_for(state="detached")
    assert len(client.lease("customers")) == 1


def test_a_stopped_group_names_its_failed_job_and_skips_it(page: Any, url: str, client: Client) -> None:
    client.define_queue("accounts", {})
    page.goto(f"{url}/#/queues/accounts/settings")
    press(page, "Change")
    page.get_by_label("Strict order").check()
    with page.expect_response(lambda response: response.request.method in ("PUT", "PATCH")):
        press(page, "Save")
    client.enqueue("accounts", [NewMessage(body=at, group="acme") for at in range(2)])
    [failed] = client.lease("accounts")
    client.reject("accounts", [failed.receipt])
    assert client.lease("accounts") == []

    page.get_by_role("link", name="Groups", exact=True).click()
    row = page.get_by_role("row").filter(has_text="stopped at a failed job")
    row.get_by_role("link", name=failed.id).wait_for()
    row.get_by_role("button", name="Skip").click()
    press(page, "Skip")
    row.wait_for(state="detached")

    assert [message.body for message in client.lease("accounts")] == [1]


def test_the_tab_of_the_groups_counts_those_that_are_blocked(page: Any, url: str, client: Client) -> None:
    """A worker is silent only after 5 minutes, so the cause is given."""
    client.define_queue("crates", {"max_leased_per_group": 1})
    client.define_queue("plain")
    cause = {"type": "blocked-group", "level": "stuck", "queue": "crates", "text": "", "help": "", "since_ms": None}
    answer = {"causes": [cause | {"group": "a"}], "muted": []}
    page.route("**/v1/queues/crates/causes", lambda route: route.fulfill(json=answer))
    page.goto(f"{url}/#/queues/crates")
    page.get_by_role("link", name="Groups 1 blocked").wait_for()
    page.goto(f"{url}/#/queues/plain")
    page.get_by_role("heading", name="plain").wait_for()
    with page.expect_response("**/v1/queues/plain/causes"):
        pass
    assert page.get_by_role("link", name="Groups").count() == 0


def test_a_cause_is_muted_and_listed_again(page: Any, url: str, client: Client) -> None:
    client.enqueue("resting", [NewMessage(body=1)])
    client.pause("resting")
    page.goto(f"{url}/#/queues/resting")
    row = page.locator(".causes li")
    row.get_by_text("Paused").wait_for()
    row.get_by_label("More about resting").click()
    row.get_by_role("button", name="Mute").click()
    press(page, "Mute")
    row.wait_for(state="detached")
    assert client.muted_causes("resting") == ["paused"]
    press(page, "Unmute")
    press(page, "Unmute")
    row.get_by_text("Paused").wait_for()
    assert client.muted_causes("resting") == []


def test_a_phone_shows_a_cause_in_two_lines_with_its_button(page: Any, url: str, client: Client) -> None:
    for queue in client.queues():
        if queue["paused"]:  # many of them would be one row
            client.resume(queue["name"])
    client.enqueue("on-call", [NewMessage(body=1)])
    client.pause("on-call")
    page.set_viewport_size({"width": 375, "height": 800})
    page.goto(url)
    row = page.locator(".causes li").filter(has=page.get_by_role("link", name="on-call", exact=True))
    row.get_by_role("button", name="Resume").wait_for()
    assert row.bounding_box()["height"] < 3 * 20 + 2 * 8
    row.get_by_role("button", name="Resume").click()
    press(page, "Resume")
    row.get_by_text("This has ended.").wait_for()


def test_the_overview_says_how_the_nodes_are(page: Any, url: str, client: Client) -> None:
    client.enqueue("any", [NewMessage(body=1)])
    page.goto(url)
    nodes = page.get_by_role("list", name="Nodes")
    nodes.get_by_text(re.compile(r"leader · \d+ m?s to commit · .+ of .+ free")).wait_for()
    assert nodes.get_by_text(re.compile(r"follower · \d+ entr\w+ behind · .+ of .+ free")).count() == 2


def test_a_token_that_only_reads_sees_what_is_stuck_but_mutes_and_ends_nothing(
    page: Any, url: str, client: Client
) -> None:
    client.define_queue("watched", {"max_leased_per_group": 1})
    client.enqueue("watched", [NewMessage(body=at, group="a") for at in range(2)])
    [held] = client.lease("watched", lease_seconds=600)
    client.pause("watched")
    token = {"namespace": "default", "grants": [{"scope": "read", "names": "*"}]}
    page.route("**/v1/token", lambda route: route.fulfill(json={"token": token}))
    page.route("**/groups?*", long_ago)
    page.goto(f"{url}/#/queues/watched/groups")
    page.get_by_role("link", name=held.id).wait_for()
    page.locator(".causes li").get_by_text("Paused").wait_for()
    assert page.locator(".causes summary").count() == 0
    assert page.get_by_role("button", name="End lease").count() == 0
