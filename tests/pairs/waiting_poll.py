"""The rows `waiting poll` and `waiting consumer` use `wait_for_queue` on a queue that is emptied or deleted."""

import json
import select
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from raftq.node.local.polling import wait_until
from tests.pairs.program import NEVER_SECONDS
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


def start(scenario: Scenario, queue: str) -> None:
    """Send the request. It waits longer than the connection's timeout, so only a wake-up can complete it."""
    headers = {
        "Authorization": f"Bearer {scenario.token}",
        "Content-Type": "application/json",
        "Raftq-Namespace": scenario.access.namespace,
    }
    request = {"lease_seconds": NEVER_SECONDS, "wait_seconds": NEVER_SECONDS, "wait_for_queue": True}
    scenario.poll = HTTPConnection(urlsplit(scenario.url).netloc, timeout=WAIT_SECONDS)
    scenario.poll.request("POST", f"/v1/queues/{queue}/lease", json.dumps(request), headers)


def finish(scenario: Scenario, queue: str) -> None:
    """The poll gets a message exactly if the queue can deliver one. Release that message for the handler."""
    with closing(scenario.poll) as poll:
        if not _can_deliver(scenario, queue):
            has_response = select.select([poll.sock], [], [], 0)[0]
            assert not has_response, f"the poll has not kept waiting: {poll.getresponse().read()[:300]!r}"
            return
        response = poll.getresponse()
        content = json.load(response)
    assert response.status == 200, content
    [message] = content["messages"]
    assert [each.status for each in scenario.admin.release(queue, [message["receipt"]])] == ["done"]


def start_consumer(scenario: Scenario, queue: str) -> None:
    scenario.consumer = scenario.receiver.queue(queue).consume(
        prefetch=0, lease_seconds=NEVER_SECONDS, wait_for_queue=True
    )
    thread = ThreadPoolExecutor(1)
    scenario.next_delivery = thread.submit(next, scenario.consumer)
    thread.shutdown(wait=False)


def finish_consumer(scenario: Scenario, queue: str) -> None:
    with closing(scenario.consumer):
        if _can_deliver(scenario, queue):
            scenario.next_delivery.result(WAIT_SECONDS).release()
        else:
            assert not scenario.next_delivery.done(), f"the consumer has not kept waiting: {scenario.next_delivery}"


def _can_deliver(scenario: Scenario, queue: str) -> bool:
    def has_only_long_delays() -> bool:
        delayed = scenario.root.peek(queue, state="delayed").messages
        return all(message.due_ms / 1000 > time.time() + WAIT_SECONDS for message in delayed)

    if not scenario.exists(queue) or scenario.root.queue_settings(queue)["paused"]:
        return False
    if scenario.rows["queue"] == "timed":
        wait_until(has_only_long_delays, WAIT_SECONDS, "the queue's own delay has passed")
    stats = scenario.root.stats(queue)
    return stats["ready"] + stats["leased"] > 0
