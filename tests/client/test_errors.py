"""An error names the cause, and says what to do in the words of the reader."""

import pickle

import pytest
from aiohttp import web

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import Response
from raftq.client.connection.response_outcomes import classify_response
from raftq.client.errors import NotFound, OutcomeUnknown, RaftqError, Refused
from raftq.client.models import NewMessage
from tests.client.connection.helpers import Clock


async def test_advice_is_a_call_of_python(client):
    for use, advice in (
        (client.lease("jobs"), 'There is no queue jobs: create it with client.queue("jobs").define().'),
        (client.publish("news", [NewMessage(body=1)]), 'create it with client.define_topic("news").'),
        (client.schedule("daily"), 'create it with client.define_schedule("daily", ...).'),
    ):
        with pytest.raises(NotFound) as caught:
            await use
        assert str(caught.value).endswith(advice)
        assert "PUT /v1/" in caught.value.detail
        assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)


@pytest.fixture
async def stranger(request):
    """Return the URL of a web server that is not raftq, and gives the same answer to every request."""
    status, headers = request.param

    async def answer(_):
        return web.Response(status=status, headers=headers, text="<html>hello</html>", content_type="text/html")

    runner = web.ServerRunner(web.Server(answer))
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    yield f"http://127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("stranger", "kind", "words"),
    [
        ((404, {"Server": "nginx"}), Refused, "is not a raftq node: nginx answered 404"),
        ((413, {"Server": "nginx"}), Refused, "nginx answered 413. If it is a proxy, raise its limit"),
        ((301, {"Location": "https://a/"}), Refused, "answered 301 with a redirect to https://a/"),
        ((502, {"Server": "nginx"}), RaftqError, r"answered 502: a proxy \(nginx\) got no answer from a node"),
        ((200, {}), OutcomeUnknown, "check that the URL is that of a node"),
    ],
    indirect=["stranger"],
)
async def test_a_web_server_that_is_not_raftq_is_named(stranger, kind, words, monkeypatch):
    Clock(monkeypatch)
    async with AsyncClient(stranger) as client:
        with pytest.raises(kind, match=words):
            await client.enqueue("jobs", [NewMessage(body=1)])


def test_the_rate_limit_of_a_proxy_is_not_called_a_wrong_url():
    outcome = classify_response(Response(429, {"Server": "nginx"}, b"<html>"), "http://proxy")
    assert outcome.reason.endswith("If it is a proxy, raise its rate limit")
