"""People see what the workers of all queues do, on a real cluster."""

from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client

pytestmark = pytest.mark.browser


def lease_as(page: Any, url: str, worker: str, queue: str, **fields: Any) -> None:
    headers = {"Raftq-Worker": worker, "Raftq-Forward": "proxy"}
    assert page.request.post(f"{url}/v1/queues/{queue}/lease", data=fields, headers=headers).ok


def test_the_workers_of_all_queues_are_on_one_page(page: Any, url: str, client: Client) -> None:
    for queue in ("parcels", "letters"):
        client.enqueue(queue, [NewMessage(body=at) for at in range(5)])
        lease_as(page, url, "postman-7", queue, max=3)
    page.goto(url)
    page.get_by_role("link", name="Workers", exact=True).click()
    page.get_by_label("Filter by worker or queue").fill("postman-7")
    rows = page.get_by_role("row").filter(has_text="postman-7")
    rows.nth(1).wait_for()
    assert [row.get_by_role("cell").nth(5).inner_text() for row in rows.all()] == ["3", "3"]
    rows.filter(has_text="parcels").get_by_role("link", name="parcels").click()
    page.get_by_role("heading", name="parcels").wait_for()
    page.go_back()
    page.get_by_role("row").filter(has_text="postman-7").first.wait_for()
    assert page.get_by_label("Filter by worker or queue").input_value() == "postman-7"


def test_silent_workers_stand_first_and_say_since_when(page: Any, url: str) -> None:
    worker = {"queue": "mail", "waiting": False, "leased": 9, "holds": 1, "holds_since_ms": 1, "asked_at_ms": 1}
    consumers = [
        worker | {"worker": name, "silent": name == "hung", "live": name != "hung"} for name in ("busy", "hung", "able")
    ]
    consumers.append(worker | {"worker": "slow", "silent": False, "live": True, "waiting": True})
    cause = {"type": "long-lease", "level": "look", "queue": "mail", "worker": "slow", "text": "", "since_ms": 1}
    page.route("**/v1/causes", lambda route: route.fulfill(json={"causes": [cause]}))
    answer = {"consumers": consumers, "complete": True, "silent_nodes": []}
    page.route("**/v1/consumers", lambda route: route.fulfill(json=answer))
    page.goto(f"{url}/#/workers")
    page.get_by_text("3 live workers, 1 silent").wait_for()
    page.get_by_role("cell", name="slow: on one job for").wait_for()
    names = page.get_by_role("row").locator("strong")
    assert names.all_inner_texts() == ["hung", "slow", "able", "busy"]
    page.set_viewport_size({"width": 390, "height": 800})
    row = page.get_by_role("row").filter(has_text="slow")
    row.get_by_text("slow: on one job").first.wait_for()
    row.get_by_role("cell", name="1 leased").wait_for()


def test_the_leases_of_a_worker_are_ended(page: Any, url: str, client: Client) -> None:
    client.enqueue("stuck", [NewMessage(body=at) for at in range(2)])
    lease_as(page, url, "hung-1", "stuck", max=2, lease_seconds=3600)
    page.goto(f"{url}/#/workers?text=hung-1")
    page.get_by_role("button", name="End leases").click()
    page.get_by_role("dialog").get_by_role("button", name="End leases").click()
    page.get_by_text("2 messages are ready again.").wait_for()
    page.get_by_role("button", name="End leases").wait_for(state="detached")
    assert client.stats("stuck")["ready"] == 2


def test_a_worker_of_several_queues_has_one_row_with_its_worst_status(page: Any, url: str) -> None:
    worker = {"worker": "web-1", "waiting": False, "leased": 9, "holds": 2, "holds_since_ms": 1, "asked_at_ms": 1}
    consumers = [worker | {"queue": queue, "silent": queue == "b", "live": queue != "b"} for queue in "abc"]
    response = {"consumers": consumers, "complete": True, "silent_nodes": []}
    page.route("**/v1/consumers", lambda route: route.fulfill(json=response))
    page.goto(f"{url}/#/workers")
    rows = page.get_by_role("row").filter(has_text="web-1")
    assert "silent" in rows.inner_text()
    assert rows.get_by_role("cell").nth(5).inner_text() == "6"
    page.get_by_role("button", name="3 queues").click()
    assert rows.count() == 3
