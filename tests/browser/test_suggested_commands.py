"""The commands in a node's advice act on the namespace and the cluster of the page."""

from typing import Any

import pytest

from raftq import Client

pytestmark = pytest.mark.browser


def test_the_advice_for_a_queue_names_its_namespace_and_cluster(page: Any, url: str) -> None:
    with Client(url, namespace="advised") as client:
        client.queue("mails").enqueue("x")
        client.queue("mails").pause()
    page.goto(f"{url}/#advised/queues/mails")
    page.get_by_role("button", name="Resume").last.wait_for()
    page.get_by_text("On the command line").wait_for()
    assert page.get_by_text("raftq queues resume").is_hidden(), "the button does the same"
    page.get_by_text("On the command line").click()
    page.get_by_text(f"raftq queues resume --namespace advised --url {url} mails").wait_for()
