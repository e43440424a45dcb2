"""A form saves what the user has typed, or says why not."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from raftq import NewMessage
from raftq.client.models import Grant
from raftq.node.local.polling import wait_until
from tests.browser.steps import fill, press, see, submit, submit_in_vain
from tests.browser.visit_helpers import GuardedSite, Visit, guarded_visit

pytestmark = pytest.mark.browser


def change_settings(visit: Visit, queue: str) -> None:
    visit.open(f"queues/{queue}/settings")
    see(visit.page, "dedup window")
    press(visit.page, "Change")


def wait_for_age(visit: Visit, queue: str, seconds: float) -> None:
    wait_until(lambda: (visit.client.stats(queue)["oldest_ready_seconds"] or 0) > seconds, 60, "an old message")


def test_durations_and_sizes_are_saved_with_their_units(visit: Visit) -> None:
    page = visit.page
    visit.client.define_queue("shop", {"lease_seconds": 150, "max_messages": 5})
    change_settings(visit, "shop")
    assert page.get_by_label("Lease", exact=True).input_value() == "2 min 30 s"

    page.get_by_label("Retention").press_sequentially("7d")
    page.get_by_label("Maximum size").press_sequentially("10MB")
    see(page, "= 10,000,000 bytes")
    for text, reason in (("1,5", "“1,5” is not a duration. Write a point"), ("1:30", "Write 1h30m or 1m30s")):
        fill(page, {"Delay of new messages": text})
        submit_in_vain(page, reason)
    fill(page, {"Delay of new messages": "1.5", "Maximum number of messages": "5k"})
    submit_in_vain(page, "Maximum number of messages: “5k” is not a whole number")
    assert visit.client.queue_settings("shop")["retention_seconds"] is None

    fill(page, {"Maximum number of messages": ""})
    submit(page)
    saved = visit.client.queue_settings("shop")
    names = ("lease_seconds", "retention_seconds", "max_bytes", "delay_seconds", "max_messages")
    assert [saved[name] for name in names] == [150, 7 * 86_400, 10_000_000, 1.5, None]
    for text in ("2 min 30 s", "7 d", "10 MB"):
        page.locator(".columns").get_by_text(text, exact=True).wait_for()


def test_a_retention_discards_messages_only_after_a_confirmation(visit: Visit) -> None:
    page = visit.page
    client = visit.client
    client.enqueue("shop", [NewMessage(body=number) for number in range(3)])
    client.reject("shop", [client.lease("shop")[0].receipt])
    wait_for_age(visit, "shop.dead", 2)

    change_settings(visit, "shop")
    fill(page, {"Retention": "2s"})
    submit_in_vain(page, re.compile("discards up to 2 waiting messages.*discards up to 1 dead letter in shop.dead"))
    page.get_by_label("Discard them").check()

    fill(page, {"Retention": "1s"})  # the consent was for another value
    submit_in_vain(page, "Nothing was changed yet")
    assert client.queue_settings("shop")["retention_seconds"] is None

    page.get_by_label("Discard them").check()
    submit(page)
    assert client.queue_settings("shop")["retention_seconds"] == 1


def test_a_retention_that_discards_nothing_needs_no_confirmation(visit: Visit) -> None:
    visit.client.enqueue("shop", [NewMessage(body=1)])
    change_settings(visit, "shop")
    fill(visit.page, {"Retention": "30d"})
    submit(visit.page)
    assert visit.client.queue_settings("shop")["retention_seconds"] == 30 * 86_400


@pytest.fixture
def one_name(page: Any, guarded_site: GuardedSite) -> Iterator[Visit]:
    """The token has `admin` on the name `shop` alone."""
    yield from guarded_visit(page, guarded_site, [Grant(scope="admin", names="shop")])


def test_a_token_for_one_name_lists_its_topic_and_its_schedule(one_name: Visit) -> None:
    for name in ("shop", "shop-eu"):
        one_name.client.define_topic(name)
        one_name.client.define_schedule(name, {"cron": "0 0 29 2 *", "topic": "shop", "message": {"body": 1}})

    for route in ("topics", "schedules"):
        one_name.open(route)
        one_name.page.get_by_role("heading", name=route.title()).wait_for()
        one_name.page.get_by_role("cell", name="shop", exact=True).first.wait_for()
        assert one_name.page.locator("tbody tr").count() == 1


def test_a_retention_names_dead_letters_that_the_token_cannot_read(one_name: Visit) -> None:
    visit = one_name
    client = visit.client
    client.enqueue("shop", [NewMessage(body=1)])
    client.reject("shop", [client.lease("shop")[0].receipt])
    client.delete_queue("shop")
    wait_for_age(visit, "shop.dead", 1)

    visit.open("queues")
    press(visit.page, "New queue")
    fill(visit.page, {"Name": "shop", "Retention": "1s"})
    submit_in_vain(visit.page, "discards up to 1 dead letter in shop.dead")


@pytest.mark.parametrize("kind", ["queue", "topic", "schedule"])
def test_a_wrong_or_taken_name_is_explained(visit: Visit, kind: str) -> None:
    page = visit.page
    visit.client.define_queue("shop", {"partitions": 2})  # the list of queues has only its partitions
    visit.client.define_topic("shop")
    visit.client.define_schedule("shop", {"cron": "0 0 29 2 *", "queue": "shop", "message": {"body": 1}})
    visit.open(f"{kind}s")
    press(page, f"New {kind}")
    if kind == "schedule":
        fill(page, {"Cron": "@yearly", "Queue": "shop", "Body": "2"})

    for name, reason in (
        ("my shop", "A-Z a-z 0-9 . _ -, but “my shop” contains a space"),
        ("shop/eu", "“shop/eu” contains “/”"),
        ("..", "but cannot be “..”"),
        (".", "but cannot be “.”"),
        ("shop", f"There is a {kind} shop already"),
    ):
        fill(page, {"Name": name})
        submit_in_vain(page, reason)

    fill(page, {"Name": "shop-eu"})
    submit(page)
    assert "shop-eu" in [item["name"] for item in getattr(visit.client, f"{kind}s")()]


def test_a_pause_takes_a_duration_and_the_settings_show_it_in_words(visit: Visit) -> None:
    page = visit.page
    visit.client.define_queue("shop", {"backoff": {"initial_seconds": 1, "factor": 2, "max_seconds": 300}})
    visit.open("queues/shop/settings")
    press(page, "Pause")
    fill(page, {"Resume after": "30"})
    see(page, "= 30 min")
    fill(page, {"Resume after": "2h"})
    with page.expect_request("**/pause") as sent:
        submit(page)
    assert sent.value.post_data_json == {"seconds": 7200}

    settings = page.locator(".columns")
    settings.get_by_text(re.compile(r"paused by .*operator.* until 20")).wait_for()
    settings.get_by_text("1 s, then 2 times as long after each failure, up to 5 min").wait_for()
    assert "{" not in settings.inner_text()


def test_a_priority_and_attributes_are_checked(visit: Visit) -> None:
    page = visit.page
    visit.client.define_queue("shop")
    visit.open("queues/shop")
    press(page, "Enqueue a message")
    fill(page, {"Body": "1", "Priority": "high"})
    submit_in_vain(page, "Priority: “high” is not a whole number")
    fill(page, {"Priority": "10"})
    submit_in_vain(page, "from 0 to 9")
    fill(page, {"Priority": "7", "Attributes": "[1]"})
    submit_in_vain(page, "Attributes: write a JSON object")

    fill(page, {"Attributes": ' {"rate": 1}'})
    submit(page)
    [message] = visit.client.peek("shop").messages
    assert (message.priority, message.attributes) == (7, {"rate": 1})


def test_a_publish_takes_its_attributes_and_says_if_no_queue_has_got_it(visit: Visit) -> None:
    visit.client.define_topic("shop")
    visit.client.subscribe("shop", "shop-red", {"color": ["red"]})
    visit.open("topics/shop")
    for color, outcome in (("blue", "the message was not stored anywhere"), ("red", "1 queue got it.")):
        press(visit.page, "Publish a message")
        fill(visit.page, {"Body": "1", "Attributes": f'{{"color": "{color}"}}'})
        submit(visit.page)
        see(visit.page, outcome)

    press(visit.page, "Unsubscribe")
    submit(visit.page)
    assert visit.client.subscriptions("shop") == []
    assert visit.client.stats("shop-red")["ready"] == 1
