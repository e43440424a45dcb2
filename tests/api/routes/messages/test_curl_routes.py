import asyncio

import aiohttp
import pytest

from raftq.api.interfaces import Limits
from raftq.queues.views.view import View
from tests.api.conftest import Client, Serve
from tests.api.routes.messages.helpers import Raw
from tests.support.waiting import until

JSON = {"Content-Type": "application/json"}
FORM = {"Content-Type": "application/x-www-form-urlencoded"}


async def test_a_taken_message_is_what_was_put(client: Client) -> None:
    for body, headers in ((b"hello", FORM), (bytes(range(256)), {}), (b'{"a": 1}', JSON), (b"", {})):
        put = await client("POST", "/q/jobs", data=body, headers=headers)
        assert put.status == 201, put
        taken = await client("GET", "/q/jobs")
        assert (taken.status, taken.data, taken.headers["Raftq-Id"] + "\n") == (200, body, put.data.decode())
        expected = "application/json" if headers is JSON else "application/octet-stream"
        assert taken.headers["Content-Type"] == expected
        assert "Raftq-Receipt" not in taken.headers
    empty = await client("GET", "/q/jobs")
    assert (empty.status, empty.data, "Content-Length" in empty.headers) == (204, b"", False)
    stats = (await client("GET", "/v1/queues/jobs/stats")).json
    assert (stats["totals"]["acked"], stats["leased"]) == (4, 0)


async def test_an_upload_with_its_wrapper_is_refused(client: Client) -> None:
    form = aiohttp.FormData()
    form.add_field("file", b"hello\n", filename="x")
    async with client.session.post(f"{client.node.url}/q/jobs", data=form) as refused:
        assert refused.status == 415
        assert "--data-binary @FILE" in (await refused.json(content_type=None))["detail"]
    assert (await client("GET", "/v1/queues")).json["queues"] == []


async def test_durations_and_switches_of_a_query_are_written_as_in_settings(client: Client) -> None:
    await client("POST", "/q/jobs", data=b"hello")
    leased = await client("POST", "/q/jobs/take?lease=1m30s&wait=1.500")
    assert (leased.status, leased.data) == (200, b"hello")
    client.replica.later(89)
    assert (await client("POST", "/q/jobs/take")).status == 204
    client.replica.later(2)
    assert (await client("POST", "/q/jobs/take")).data == b"hello"
    assert "stats" in (await client("GET", "/v1/queues?stats=yes")).json["queues"][0]
    assert "stats" not in (await client("GET", "/v1/queues?stats=0")).json["queues"][0]


async def test_a_leased_message_is_acked_by_its_receipt(client: Client) -> None:
    await client("POST", "/q/jobs", data=b"hello")
    taken = await client("GET", "/q/jobs?lease=10&wait=1")
    receipt = taken.headers["Raftq-Receipt"]
    assert (taken.data, taken.headers["Raftq-Fence"], taken.headers["Raftq-Deliveries"]) == (b"hello", "1", "1")
    done = await client("POST", f"/q/jobs/ack/{receipt}")
    assert (done.status, done.data) == (200, b"done\n")
    client.replica.later(20)
    gone = await client("POST", f"/q/jobs/ack/{receipt}")
    assert (gone.status, gone.json["type"]) == (410, "https://raftq.dev/problems/gone")
    assert (await client("POST", "/q/jobs/ack/x")).status == 422


@pytest.mark.parametrize(
    "headers", [{"Sec-Fetch-Site": "cross-site"}, {"Sec-Fetch-Site": "same-site"}, {"Sec-Purpose": "prefetch"}]
)
async def test_a_page_of_another_site_cannot_take_messages(client: Client, headers: dict[str, str]) -> None:
    await client("POST", "/q/jobs", data=b"hello")
    for path in ("/q/jobs", "/q/jobs?lease=10"):
        refused = await client("GET", path, headers=headers)
        assert (refused.status, refused.json["type"]) == (403, "https://raftq.dev/problems/forbidden")
        followed = await client("GET", path, headers=headers | {"Sec-Fetch-Mode": "navigate"})
        assert (followed.status, "POST" in followed.json["detail"]) == (403, True)
    assert (await client("GET", "/q/jobs", headers={"Sec-Fetch-Site": "same-origin"})).data == b"hello"


async def test_a_body_that_would_be_ignored_is_refused(client: Client) -> None:
    await client("POST", "/q/jobs", data=b"hello")
    for method, path, body in (
        ("POST", "/q/jobs/take", {"lease": 60}),
        ("GET", "/q/jobs", {"lease": 60}),
        ("DELETE", "/v1/queues/jobs", {"if_empty": True}),
    ):
        refused = await client(method, path, body)
        assert (refused.status, refused.json["field"]) == (422, "request")
        assert "nothing was done" in refused.json["detail"]
    assert (await client("POST", "/q/jobs/take", {})).data == b"hello"
    assert (await client("DELETE", "/v1/queues/jobs", {})).status == 200


async def test_invalid_requests_are_refused(client: Client) -> None:
    assert (await client("POST", "/q/jobs", data=b"{", headers=JSON)).status == 400
    assert (await client("POST", "/q/jobs", data=b"[" * 100 + b"]" * 100, headers=JSON)).status == 422
    assert (await client("POST", "/q/jobs", data=b"x" * (1024 * 1024 + 1))).status == 413
    assert (await client("GET", "/q/jobs")).status == 404
    await client("POST", "/q/jobs", data=b"x")
    for query in (
        "wait=-1",
        "wait=61",
        "wait=nan",
        "wait=x",
        "lease=0",
        "lease=1e9",
        "max=3",
        "wait=1_0",
        "wait=1e999999999",
    ):
        reply = await client("GET", f"/q/jobs?{query}")
        assert (reply.status, reply.json["field"]) == (422, f"query.{query.split('=')[0]}"), query
    assert (await client("HEAD", "/q/jobs")).status == 405
    assert len(await client.lease()) == 1, "nothing was taken"


async def test_a_client_that_leaves_before_it_takes_a_message_loses_none(client: Client) -> None:
    """Without `lease`, the message is acked in the same step."""
    await client("PUT", "/v1/queues/jobs", {})
    raw = Raw(client)
    await raw.send("/q/jobs/take?wait=30", None)
    await until(client.node.api.shared.waiters.waiting)
    read = client.replica.read
    reading: asyncio.Future[View] = asyncio.get_running_loop().create_future()
    client.replica.read = lambda: reading  # type: ignore[method-assign]
    await client.enqueue("a")
    await raw.vanish()
    reading.set_result(await read())
    await until(lambda: not client.node.api.shared.counters.in_flight)
    assert client.replica.stale().ready("default/jobs") == 1


async def test_the_limit_of_a_body_holds_for_the_text_as_it_is_stored(serve: Serve) -> None:
    client = await serve(Limits(body_bytes=1000))
    for characters, status in ((300, 201), (400, 413)):
        text = f'\ufeff"{"中" * characters}"'.encode("utf-16-le")
        assert len(text) < 1000
        assert (await client("POST", "/q/jobs", data=text, headers=JSON)).status == status
