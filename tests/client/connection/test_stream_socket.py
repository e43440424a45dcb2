"""Opening a stream follows the same rules of retries as a call."""

import asyncio
import math

import pytest

from raftq import AsyncClient, Patience, Refused, Unavailable
from raftq.client.connection.http.transport import Distrusted, NotSent, Response
from tests.client.connection.failure_detector_helpers import NODES, A, B, IdleSocket, Nodes, virtual
from tests.worker.virtual_time import now

UNTRUSTED = Distrusted("the certificate is not trusted")


class Handshakes(Nodes):
    """Each handshake gets the next outcome, and the last one is repeated. None succeeds, and a number is a delay."""

    def __init__(self, *outcomes):
        super().__init__()
        self.outcomes = list(outcomes)
        self.times = []
        self.urls = []

    async def connect(self, url, headers, protocol):
        self.times.append(now())
        self.urls.append(url.partition("/v1/")[0])
        outcome = self.outcomes.pop(0) if len(self.outcomes) > 1 else self.outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        if isinstance(outcome, float):
            await asyncio.sleep(outcome)
        return outcome or IdleSocket()

    async def open_stream(self, seeds=A, **patience):
        async with AsyncClient(seeds, transport=self, patience=Patience(**patience)) as client, client.stream():
            pass


@pytest.mark.parametrize("seeds", [[A], NODES])
@virtual
async def test_an_untrusted_certificate_fails_the_stream_once_each_node_was_tried(seeds):
    nodes = Handshakes(UNTRUSTED)
    nodes.routes = dict.fromkeys(NODES, UNTRUSTED)
    with pytest.raises(Unavailable, match="not trusted"):
        await nodes.open_stream(seeds)
    assert (set(nodes.urls), len(nodes.urls)) == (set(seeds), len(seeds) + 1)


@virtual
async def test_one_untrusted_node_does_not_fail_the_stream():
    nodes = Handshakes(UNTRUSTED, None)
    await nodes.open_stream()
    assert len(set(nodes.urls)) == 2


@virtual
async def test_a_stream_waits_for_retry_after():
    nodes = Handshakes(Response(429, {"Retry-After": "10"}, b""), None)
    await nodes.open_stream()
    first, second = nodes.times
    assert 10 <= second - first <= 21


@virtual
async def test_a_stream_follows_a_redirect():
    nodes = Handshakes(Response(307, {"Location": f"{B}/v1/stream"}, b""), None)
    await nodes.open_stream()
    assert nodes.urls == [A, B]


@virtual
async def test_a_refused_stream_is_not_repeated():
    nodes = Handshakes(Response(401, {}, b""))
    with pytest.raises(Refused):
        await nodes.open_stream()
    assert nodes.urls == [A]


@pytest.mark.sweep
@pytest.mark.parametrize("timeout_seconds", [0.5, 30])
@pytest.mark.parametrize(
    "outcome",
    [NotSent("refused"), Response(503, {}, b""), Response(429, {"Retry-After": "100"}, b""), math.inf],
    ids=["unreachable", "gateway", "busy", "silent"],
)
@virtual
async def test_a_stream_that_no_node_accepts_is_unavailable_by_its_deadline(outcome, timeout_seconds):
    began = now()
    with pytest.raises(Unavailable):
        await Handshakes(outcome).open_stream(timeout_seconds=timeout_seconds)
    assert timeout_seconds / 2 < now() - began <= timeout_seconds + 0.1


@virtual
async def test_a_timeout_of_zero_allows_a_single_handshake():
    nodes = Handshakes(NotSent("refused"))
    with pytest.raises(Unavailable):
        await nodes.open_stream(timeout_seconds=0)
    assert nodes.urls == [A]
