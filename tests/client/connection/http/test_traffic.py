"""Which byte counts of a connection prolong an attempt, in virtual time."""

import asyncio
from types import SimpleNamespace

import pytest

from raftq import NewMessage
from raftq.client.connection.api_request import LARGE_BYTES
from raftq.client.connection.http import traffic as traffic_module
from raftq.client.connection.http.traffic import SilenceTimeout, Traffic, _KernelCounts
from tests.client.connection.failure_detector_helpers import A, Nodes, virtual
from tests.worker.virtual_time import now


async def seconds_until_timeout(traffic):
    began = now()
    with pytest.raises(TimeoutError):
        async with SilenceTimeout(traffic, began + 5):
            await asyncio.Event().wait()
    return now() - began


@virtual
async def test_a_response_prolongs_its_attempt_without_the_counts_of_the_kernel():
    reader = SimpleNamespace(total_bytes=0)
    for seconds in (4, 8):
        asyncio.get_running_loop().call_later(seconds, setattr, reader, "total_bytes", seconds)
    traffic = Traffic(5, deadline=now() + 30)
    traffic.watch_reader(reader)

    assert await seconds_until_timeout(traffic) == pytest.approx(13, abs=0.3)


@pytest.mark.parametrize(("unsent_bytes", "seconds"), [(0, 5), (1000, 30)])
@virtual
async def test_acknowledgements_count_only_while_the_network_holds_bytes_up(monkeypatch, unsent_bytes, seconds):
    monkeypatch.setattr(traffic_module, "_kernel_counts", lambda _: _KernelCounts(0, int(now()), 0, unsent_bytes))

    assert await seconds_until_timeout(Traffic(5, deadline=now() + 30)) == pytest.approx(seconds)


@pytest.mark.parametrize(("retransmits", "attempts"), [(0, 1), (3, 2)], ids=["held up by the node", "packets are lost"])
@virtual
async def test_a_stalled_large_request_is_repeated_only_if_its_packets_are_lost(monkeypatch, retransmits, attempts):
    async def stall_at_leader(url, exchange):
        if url == A:
            async with SilenceTimeout(exchange.traffic, now() + exchange.timeout_seconds):
                await asyncio.sleep(20)
        return await Nodes._write(nodes, url, exchange)

    monkeypatch.setattr(traffic_module, "_kernel_counts", lambda _: _KernelCounts(retransmits, 0, 0, 1000))
    nodes = Nodes()
    async with await nodes.client() as client:
        nodes._write = stall_at_leader
        await client.enqueue("jobs", [NewMessage(body="x" * LARGE_BYTES)])
    assert len(nodes.writes) == attempts
