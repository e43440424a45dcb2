"""SQS retries are recognized throughout the upgrade that changes how calls are identified."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from threading import Event

import pytest
import urllib3

from raftq import Client
from raftq.node.local.polling import wait_until
from tests.released.upgrade_helpers import NODES, ROOT, Installation, nodes, old  # noqa: F401 - fixtures

pytestmark = pytest.mark.slow


class Call:
    """One call of an SDK. Each attempt goes to the next node."""

    def __init__(self, urls, action, invocation, queue="jobs", **fields):
        self._urls, self._attempts = urls, count(1)
        self._headers = {"X-Amz-Target": f"AmazonSQS.{action}", "amz-sdk-invocation-id": invocation}
        self._body = json.dumps({"QueueUrl": f"http://127.0.0.1/000000000000/{queue}", **fields})

    def run(self):
        """Make attempts until one succeeds. A further `run` behaves as if that response had been lost."""
        wait_until(self._attempt, 120, "an SQS response")
        return self._response.json()

    def _attempt(self):
        number = next(self._attempts)
        url, headers = self._urls[number % 3], self._headers | {"amz-sdk-request": f"attempt={number}"}
        with suppress(urllib3.exceptions.HTTPError), urllib3.PoolManager(retries=False, timeout=30) as pool:
            self._response = pool.request("POST", url, body=self._body, headers=headers)
            assert self._response.status in (200, 503), self._response.data
            return self._response.status == 200
        return False


@pytest.mark.parametrize("old", ["0.8.0"], indirect=True)
def test_retried_sqs_calls_take_effect_once_during_an_upgrade(nodes, tmp_path):  # noqa: F811
    new, urls, stop, sent = Installation(ROOT, tmp_path / "new"), list(nodes.urls.values()), Event(), []

    def produce(first):
        for number in count(first, 3):
            call = Call(urls[first:] + urls[:first], "SendMessage", str(number), MessageBody=str(number))
            assert call.run() == call.run()
            sent.append(str(number))
            if stop.wait(0.01):
                return

    def wait_for_load():
        goal = len(sent) + 20
        wait_until(lambda: len(sent) >= goal or any(each.done() for each in producers), 120, "more sends")

    def tells_forks_apart():
        first, second = (Call(urls, "SendMessage", "forked", "forks", MessageBody=body).run() for body in "ab")
        return first["MessageId"] != second["MessageId"]

    with Client(urls) as client, ThreadPoolExecutor(3) as pool:
        for queue in "jobs", "slow", "forks":
            client.define_queue(queue, {"lease_seconds": 3600})
        producers = [pool.submit(produce, first) for first in range(3)]
        try:
            for node in NODES:
                wait_for_load()
                # These calls are retried only after the restart, or after the switch to the new machine version.
                slow = [
                    Call(urls, "SendMessage", node, "slow", MessageBody=node),
                    Call(urls, "ReceiveMessage", f"r{node}", "slow"),
                ]
                responses = [call.run() for call in slow]
                nodes.stop(node)
                nodes.start(node, new)
                nodes.wait_until_ready()
                if node == NODES[-1]:
                    wait_until(tells_forks_apart, 120, "the new machine version")
                assert [call.run() for call in slow] == responses
            wait_for_load()
        finally:
            stop.set()
        for producer in producers:
            producer.result()
        bodies = []
        while leased := client.lease("jobs", max=1000):
            bodies += [str(message.body) for message in leased]
        assert sorted(bodies) == sorted(sent)
        assert client.stats("slow")["totals"]["enqueued"] == len(NODES)
    new.run("raftq cluster verify", ",".join(urls))
    assert nodes.alarms() == []
