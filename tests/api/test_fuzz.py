"""Every request gets a response in time, and never 500.

Some requests are nearly valid (every route, valid bodies with a few bytes changed), others are random. They are sent to
a leader, and to a follower that redirects or proxies to it.
"""

import asyncio
import re
from collections.abc import Iterator

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from raftq.api.interfaces import Limits
from tests.api import openapi_conformance
from tests.api.fake_node import LocalNode
from tests.api.fuzz_helpers import BATCH, requests

pytestmark = pytest.mark.slow

LIMITS = Limits(
    wait_seconds=0.02,
    read_seconds=0.02,
    linger_seconds=0.01,
    batch_bytes=20_000,
    request_bytes=10_000,
    body_bytes=5_000,
)


#: Matches the head of a raftq response, with its content type.
_AS_ANSWERED = re.compile(rb"Server: raftq\r\nContent-Type: ([^\r]*)")


class Fuzzed:
    """A leader with messages in its queues, and a follower."""

    async def start(self) -> None:
        self.leader, self.follower = LocalNode(limits=LIMITS), LocalNode("n2", limits=LIMITS)
        self.follower.follow(await self.leader.start(), self.leader)
        await self.follower.start()
        for path, value in (("messages", BATCH), ("lease", {"max": 2})):
            data = msgspec.json.encode(value)
            head = f"POST /v1/queues/jobs/{path} HTTP/1.1\r\nHost: x\r\nContent-Length: {len(data)}\r\n"
            await self.send(self.leader, head.encode() + b"Connection: close\r\n\r\n" + data)

    async def stop(self) -> None:
        await self.follower.api.stop()
        await self.leader.api.stop()

    async def send(self, node: LocalNode, data: bytes) -> bytes:
        reader, writer = await asyncio.open_connection("127.0.0.1", node.port)
        try:
            writer.write(data)
            async with asyncio.timeout(10):
                return await reader.read()
        finally:
            writer.close()


@pytest.fixture(scope="module")
def fuzzed() -> Iterator[tuple[asyncio.Runner, Fuzzed]]:
    nodes = Fuzzed()
    with asyncio.Runner() as runner:
        runner.run(_start(nodes))
        yield runner, nodes
        runner.run(nodes.stop())


async def _start(nodes: Fuzzed) -> None:
    await nodes.start()


@settings(max_examples=400, deadline=None, suppress_health_check=list(HealthCheck))
@given(data=requests(), to_leader=st.booleans())
def test_any_request_is_answered(fuzzed: tuple[asyncio.Runner, Fuzzed], data: bytes, to_leader: bool) -> None:
    runner, nodes = fuzzed
    node = nodes.leader if to_leader else nodes.follower
    answer = runner.run(nodes.send(node, data))
    answer = answer.removeprefix(b"HTTP/1.1 100 Continue\r\n\r\n")
    head, _, body = answer.partition(b"\r\n\r\n")
    status = int(head[9:12])
    assert 200 <= status < 600, answer
    assert status != 500, answer
    if found := _AS_ANSWERED.search(head):
        method, target, _ = data.split(b" ", 2)
        openapi_conformance.check(method.decode(), target.decode("latin-1"), status, found[1].decode(), body)
    if b"application/problem+json" in head and not data.startswith(b"HEAD"):
        problem = msgspec.json.decode(body)
        assert problem["status"] == status
        assert problem["applied"] in ("no", "unknown")
    assert nodes.leader.api.shared.counters.in_flight == nodes.follower.api.shared.counters.in_flight == 0
