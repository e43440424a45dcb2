"""People see which handlers make up a backlog, and which take the workers' time."""

from typing import Any

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client

pytestmark = pytest.mark.browser


def test_a_queue_shows_labelled_estimates_by_handler(page: Any, url: str, client: Client) -> None:
    client.enqueue("shared", [NewMessage(body=1, attributes={"kind": "<b>export</b>"})])
    client.lease("shared", lease_seconds=600)
    client.enqueue("shared", [NewMessage(body=1, attributes={"task": "shop.mail"})] * 1000)
    page.goto(f"{url}/#/queues/shared")
    page.get_by_role("link", name="Handlers").click()
    page.get_by_text("The backlog is estimated from a sample").wait_for()
    page.get_by_role("row").filter(has_text="<b>export</b>").get_by_text("100 %").wait_for()
    page.get_by_role("row").filter(has_text="shop.mail").get_by_text("≈ 1,000").wait_for()
    client.delete_queue("shared")
