"""The OpenAPI document lists the problems that depend on the kind of queue. Random requests rarely reach them."""

import re

import pytest

from raftq.api.route_table import ROUTES
from tests.api.conftest import Client

#: Deletions come last, so that the other routes find the queue.
QUEUE_ROUTES = sorted((route for route in ROUTES if "{queue}" in route.pattern), key=lambda r: r.method == "DELETE")


@pytest.mark.parametrize("queue", ["plain", "split", "split.0", "missing"])
async def test_each_route_of_a_queue_responds_as_documented(client: Client, queue: str) -> None:
    assert (await client("PUT", "/v1/queues/split", {"partitions": 2})).status == 201
    await client("PUT", "/v1/topics/news", {})
    [message_id] = await client.enqueue("hello", queue="plain")
    values = {"{queue}": queue, "{id}": message_id}
    for route in sorted(QUEUE_ROUTES, key=lambda route: route.method != "GET"):
        path = re.sub(r"\{\w+\}", lambda name: values.get(name[0], "news"), route.pattern)
        # The client compares each response with the document.
        reply = await client(route.method, path, None if route.request_schema is None else {})
        assert reply.status != 500, path
