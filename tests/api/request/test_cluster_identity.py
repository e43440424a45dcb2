"""The headers `Rq-Cluster` and `Rq-Lease-Bytes`."""

import aiohttp
import pytest

from tests.api.fake_node import LocalNode

MESSAGES = "/v1/queues/jobs/messages"


@pytest.fixture
async def node():
    node = LocalNode()
    node.replica.recent_folders = ("b" * 32, "a" * 32)
    await node.start()
    yield node
    await node.api.stop(1.0)


async def post(node, path, body, headers=None):
    async with aiohttp.request("POST", node.url + path, json=body, headers=headers, allow_redirects=False) as response:
        return response.status, response.headers.get("Rq-Cluster"), await response.json(content_type=None)


@pytest.mark.parametrize("headers", [{}, {"Rq-Cluster": "aaaaaaaa.bbbbbbbb"}, {"Rq-Cluster": "bbbbbbbb.cccccccc"}])
async def test_a_node_serves_a_request_that_names_one_of_its_members_or_none(node, headers):
    assert (await post(node, MESSAGES, {"body": 1}, headers))[:2] == (201, "aaaaaaaa.bbbbbbbb")


@pytest.mark.parametrize("folders", [("a" * 32,), ()], ids=["another cluster", "no member yet"])
async def test_a_node_refuses_a_request_for_another_cluster_before_it_checks_the_token(node, folders):
    node.replica.recent_folders = folders
    node.tokens_required = True

    status, _, problem = await post(node, MESSAGES, {"body": 1}, {"Rq-Cluster": "cccccccc"})

    assert (status, problem["applied"]) == (421, "no")


async def test_a_node_that_is_no_member_yet_names_the_nodes_that_it_has_met(node):
    node.replica.recent_folders = ()
    node.replica.connected_folders = ("c" * 32, "a" * 32)

    for expected, status in ("none.aaaaaaaa", 201), ("none.dddddddd", 421), ("aaaaaaaa", 421):
        response = await post(node, MESSAGES, {"body": 1}, {"Rq-Cluster": expected})
        assert response[:2] == (status, "none.aaaaaaaa.cccccccc")


async def test_redirects_and_refusals_name_the_cluster(node):
    assert (await post(node, "/nothing", {}))[:2] == (404, "aaaaaaaa.bbbbbbbb")
    assert (await post(node, MESSAGES, {"body": 1}, {"Rq-Cluster": "cccccccc"}))[:2] == (421, "aaaaaaaa.bbbbbbbb")
    node.follow("http://127.0.0.1:1")
    assert (await post(node, MESSAGES, {"body": 1}))[:2] == (307, "aaaaaaaa.bbbbbbbb")


@pytest.mark.parametrize(("limit", "count"), [("1", 1), ("9" * 15, 3), ("0", None), ("-1", None), ("many", None)])
async def test_a_limit_of_bytes_lets_the_first_message_pass(node, limit, count):
    for _ in range(3):
        await post(node, MESSAGES, {"body": "x" * 1000})

    status, _, body = await post(node, "/v1/queues/jobs/lease", {"max": 3}, {"Rq-Lease-Bytes": limit})

    assert status == 422 if count is None else len(body["messages"]) == count
