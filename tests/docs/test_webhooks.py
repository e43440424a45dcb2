"""The worker of docs/integrations/webhooks.md, as it is printed, pushes messages to an endpoint."""

import re
import runpy
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from raftq.testing import Recorder
from tests.docs.blocks import ROOT, of

[PROGRAM] = of(ROOT / "docs/integrations/webhooks.md")


class Endpoint:
    """Sends the `responses` in order, and then 204. The status 0 closes the connection instead.

    The body "good" always gets 204, and is not recorded.
    """

    def __init__(self) -> None:
        self.responses: list[tuple[int, dict[str, str]]] = []
        self.requests: list[tuple[dict[str, str], bytes]] = []
        #: Bytes to send once in place of a response, before the connection is closed.
        self.raw_response = b""

    async def __call__(self, request: web.BaseRequest) -> web.Response:
        if await request.read() == b'"good"':
            return web.Response(status=204)
        self.requests.append((dict(request.headers), await request.read()))
        status, headers = self.responses.pop(0) if self.responses else (204, {})
        if self.raw_response and request.transport:
            request.transport.write(self.raw_response)
            request.transport.close()
            self.raw_response = b""
        if status == 0 and request.transport:
            request.transport.abort()
        return web.Response(status=status or 500, headers=headers, text=None if status == 204 else "no such order")


@pytest.fixture
async def endpoint(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Endpoint]:
    endpoint = Endpoint()
    async with RawTestServer(endpoint.__call__) as server:
        monkeypatch.setenv("WEBHOOK_URL", str(server.make_url("/")))
        monkeypatch.setenv("WEBHOOK_SECRET", "secret")
        yield endpoint


@pytest.fixture
def program(tmp_path: Path) -> dict[str, Any]:
    (tmp_path / "push.py").write_text(PROGRAM.text)
    return runpy.run_path(str(tmp_path / "push.py"))


async def test_the_endpoint_gets_the_body_the_secret_and_a_key(
    program: dict[str, Any], endpoint: Endpoint, raftq_recorder: Recorder
) -> None:
    sent = await program["push"].aenqueue({"order": 7})
    await program["push"].aenqueue(b"\xff", attributes={"key": "order-8"})
    await raftq_recorder.work(program["worker"])
    assert (key := endpoint.requests[0][0]["Idempotency-Key"]).startswith(f"{sent.id}-")
    names = ("Authorization", "Idempotency-Key", "Content-Type")
    assert [(*map(headers.get, names), body) for headers, body in endpoint.requests] == [
        ("Bearer secret", key, "application/json", b'{"order":7}'),
        ("Bearer secret", "order-8", "application/octet-stream", b"\xff"),
    ]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("status", "headers", "attempts", "is_dead"),
    [
        (200, {}, 1, False),
        (422, {}, 1, True),
        (429, {}, 11, False),
        (503, {"Retry-After": "5"}, 11, False),
        (503, {}, 9, True),
        (404, {}, 9, True),
        (302, {"Location": "/"}, 9, True),
        (0, {}, 9, True),
    ],
)
async def test_the_status_decides_what_happens_to_the_message(
    program: dict[str, Any],
    endpoint: Endpoint,
    raftq_recorder: Recorder,
    status: int,
    headers: dict[str, str],
    attempts: int,
    is_dead: bool,
) -> None:
    endpoint.responses = [(status, headers)] * 10
    await program["push"].aenqueue("hello")
    await program["push"].aenqueue("good")
    await raftq_recorder.work(program["worker"], follow_failures=True)
    keys = [headers["Idempotency-Key"] for headers, _ in endpoint.requests]
    assert keys == [keys[0]] * attempts
    assert len(raftq_recorder.enqueued("webhooks.dead")) == is_dead


async def test_a_message_outlives_its_retries_while_no_other_message_succeeds(program, endpoint, raftq_recorder):
    endpoint.responses = [(503, {})] * 12
    await program["push"].aenqueue("hello")
    await raftq_recorder.work(program["worker"], follow_failures=True)
    assert (len(endpoint.requests), raftq_recorder.enqueued("webhooks.dead")) == (13, [])


@pytest.mark.parametrize(("status", "is_dead"), [(200, False), (422, True)])
async def test_the_status_counts_even_if_the_body_is_unreadable(program, endpoint, raftq_recorder, status, is_dead):
    endpoint.responses = [(status, {"Content-Encoding": "gzip"})]
    await program["push"].aenqueue("hello")
    await raftq_recorder.work(program["worker"], follow_failures=True)
    assert (len(endpoint.requests), len(raftq_recorder.enqueued("webhooks.dead"))) == (1, is_dead)


async def test_a_success_counts_even_if_its_body_is_cut_off(program, endpoint, raftq_recorder):
    endpoint.raw_response = b"HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\n"
    await program["push"].aenqueue("hello")
    await raftq_recorder.work(program["worker"], follow_failures=True)
    assert len(endpoint.requests) == 1


@pytest.mark.parametrize("headers", [{"Link": "x" * 12_000}, {f"X-{at}": "1" for at in range(150)}])
async def test_a_success_counts_even_with_large_headers(program, endpoint, raftq_recorder, headers):
    endpoint.responses = [(200, headers)]
    await program["push"].aenqueue("hello")
    await raftq_recorder.work(program["worker"], follow_failures=True)
    assert len(endpoint.requests) == 1


@pytest.mark.parametrize("key", ["", " "])
async def test_a_message_with_an_empty_key_gets_one_that_no_other_cluster_repeats(
    program, endpoint, raftq_recorder, key
):
    sent = await program["push"].aenqueue("hello", attributes={"key": key})
    await raftq_recorder.work(program["worker"])
    [(headers, _)] = endpoint.requests
    assert re.fullmatch(rf"{sent.id}-\d+", headers["Idempotency-Key"])
