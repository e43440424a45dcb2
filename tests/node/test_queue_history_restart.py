"""The history of the queues stays when a real node restarts."""

from collections.abc import Callable

import pytest

from raftq.client.models import NewMessage
from raftq.client.sync import Client
from raftq.node.local.polling import wait_until
from tests.node.conftest import Node, Settings

pytestmark = pytest.mark.slow


def enqueued(url: str) -> int | None:
    """Return how many messages the history of all queues counts. None: it has not begun."""
    with Client(url) as client:
        known = [count for count in client.history(range_seconds=3600)["enqueued"] if count is not None]
    return sum(known) if known else None


def test_the_history_survives_the_restart_of_a_node(settings: Settings, start: Callable[..., Node]) -> None:
    node = start(settings.flags)
    node.wait_ready()
    wait_until(lambda: enqueued(settings.url) == 0, 60, "the history to begin")
    with Client(settings.url) as client:
        client.enqueue("jobs", [NewMessage(body=1)] * 7)
    wait_until(lambda: enqueued(settings.url) == 7, 60, "the history to count the messages")
    node.process.terminate()
    assert node.end()[0] == 0
    start(settings.flags).wait_ready()
    assert enqueued(settings.url) == 7
    with Client(settings.url) as client:
        wait_until(lambda: client.history(range_seconds=3600)["marks"], 60, "the mark of the restart")
        wait_until(lambda: client.history("jobs")["ready"][-1] == 7, 60, "the queue to be noted")
        [mark] = client.history(range_seconds=3600)["marks"]
    assert (mark["kind"], mark["node"]) == ("restart", "n1")
    assert enqueued(settings.url) == 7
