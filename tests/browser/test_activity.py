"""People see what operators did, on a real cluster."""

import re
from typing import Any
from urllib.parse import parse_qs, urlsplit

import pytest

from raftq.client.models import Grant, NewMessage
from raftq.client.sync import Client
from raftq.node.local.local_credentials import ca_file_path
from tests.browser.conftest import start

pytestmark = pytest.mark.browser


def test_the_activity_says_who_deleted_a_queue(page: Any, url: str, client: Client) -> None:
    client.enqueue("short-lived", [NewMessage(body=1)])
    client.pause("short-lived")
    client.delete_queue("short-lived")
    page.goto(url)
    page.get_by_role("link", name="Activity").click()
    page.get_by_label("Filter", exact=True).fill("short-lived")
    page.get_by_text("2 of the last").wait_for()
    rows = [
        row.get_by_role("cell").all_inner_texts() for row in page.get_by_role("row").filter(has_text="127.0.0.1").all()
    ]
    assert [(who, did, changes) for _, who, did, _, changes in rows] == [
        ("127.0.0.1", "deleted", "messages: 1 Undo"),
        ("127.0.0.1", "paused", "paused: true"),
    ]
    page.get_by_role("link", name="short-lived").click()
    page.get_by_text("There is no such queue now.").wait_for()


def test_the_activity_names_a_cancelled_message(page: Any, url: str, client: Client) -> None:
    [message] = client.enqueue("regretted", [NewMessage(body=1)]).messages
    client.cancel_message("regretted", message.id)
    page.goto(f"{url}/#/activity?text={message.id}")
    for width in (1280, 390):
        page.set_viewport_size({"width": width, "height": 800})
        verb = page.get_by_role("cell", name="messages cancelled")
        assert verb.evaluate("cell => cell.scrollWidth <= cell.clientWidth")
    page.get_by_role("link", name=message.id).wait_for()


def test_what_was_wrong_at_a_time_stands_among_the_actions(page: Any, url: str, client: Client) -> None:
    client.define_queue("late")
    text = "No consumer has asked for messages of `late` since 14:03 UTC. 61 messages wait."
    at_ms = 1_700_000_000_000

    def answer(route: Any) -> None:
        asked = parse_qs(urlsplit(route.request.url).query)
        causes = [
            {
                "at_ms": at_ms,
                "by": "-",
                "token": None,
                "did": "no-consumer",
                "kind": "queue",
                "namespace": "default",
                "name": "late",
                "changes": {"text": text, "ended_at_ms": at_ms + 60_000},
            }
        ]
        is_then = int(asked.get("since_ms", ["0"])[0]) <= at_ms + 60_000
        route.fulfill(json={"actions": causes if is_then else [], "silent_nodes": []})

    page.route("**/v1/activity?*", answer)
    page.goto(f"{url}/#/activity")
    row = page.get_by_role("row").filter(has_text="No consumer")
    assert re.search(r"until \d\d:\d\d: No consumer has asked for messages of late since", row.inner_text())
    page.get_by_label("From").fill("2024-01-01T14:00")
    row.wait_for(state="detached")
    assert "from=2024-01-01T14%3A00" in page.url


def test_an_action_in_another_namespace_leads_there(page: Any, url: str) -> None:
    with Client(url, namespace="team") as client:
        client.define_queue("theirs")
    page.goto(f"{url}/#/activity?text=theirs")
    page.get_by_role("link", name="team/theirs").click()
    page.get_by_role("heading", name="theirs").wait_for()
    assert page.url == f"{url}/#team/queues/theirs"


def test_only_a_cluster_token_sees_the_activity(page: Any, tmp_path: Any) -> None:
    cluster = start(tmp_path, secure=True)
    try:
        url = cluster.url(cluster.wait_ready())
        assert cluster.secure is not None
        with Client(url, token=cluster.secure.first_token, ca_file=ca_file_path(cluster.folder)) as client:
            client.enqueue("jobs", [NewMessage(body=1)])
            client.lease("jobs", lease_seconds=3600)
            reader = client.create_token("reader", [Grant(scope="read", names="*")]).token
        page.goto(url)
        page.get_by_label("Token").fill(reader)
        page.get_by_role("button", name="Sign in").click()
        page.get_by_role("link", name="Workers").click()
        page.get_by_role("row").filter(has_text="jobs").wait_for()
        assert page.get_by_role("link", name="Activity").count() == 0
        page.get_by_role("link", name="jobs", exact=True).click()
        page.get_by_text("This token may not see finished jobs").wait_for()
    finally:
        cluster.close(seconds=5)
