"""A worker with very short jobs waits for the cluster, but for no timer."""

import asyncio

import pytest

from raftq import Worker
from raftq.client.consuming import settlements
from raftq.client.consuming.delivery import LINGER_SECONDS
from raftq.client.errors import OutcomeUnknown
from raftq.client.models import Settled
from raftq.client.worker.running.run_loop import SETTLING_MAX
from tests.client.worker import virtual_time

ACK = settlements.Action("jobs", "ack", linger_seconds=LINGER_SECONDS)


def test_many_acks_do_not_linger_and_a_crash_would_repeat_no_more_jobs():
    async def drain():
        client = virtual_time.MemoryClient()
        worker = Worker(client)
        starts = []
        unconfirmed = []

        @worker.handler("jobs", concurrency=1, prefetch=1000)
        async def job(_body: int):
            unconfirmed.append(len(starts) - len(client.having("acked")))
            starts.append(virtual_time.now())

        client.add(*range(2000))
        await worker.run(signals=False, until_empty=True)
        assert len(starts) == len(client.having("acked")) == 2000
        assert max(unconfirmed) <= SETTLING_MAX
        assert starts[-1] - starts[1000] < 1000 / SETTLING_MAX * LINGER_SECONDS / 2

    virtual_time.run(drain())


async def ack_in_bursts(rate, burst, latency_seconds, failing=None):
    """Return the receipts of each request, and the outcome of each ack."""
    requests = []

    async def settle(_queue, _verb, receipts, _options, **_):
        requests.append(receipts)
        await asyncio.sleep(latency_seconds)
        if failing in receipts:
            raise OutcomeUnknown("lost")
        return [Settled(receipt=receipt, status="done") for receipt in receipts]

    sender = settlements.Settlements(settle)
    acks = []
    for number in range(1, 2001):
        acks.append(sender.settle(ACK, str(number)))
        await asyncio.sleep(0 if number % burst else burst / rate)
    await sender.close(60)
    return requests, [ack.exception() or ack.result() for ack in acks]


@pytest.mark.parametrize(("burst", "latency_seconds"), [(1, 0.1), (80, 0.001)])
def test_a_slower_worker_sends_no_more_requests(monkeypatch, burst, latency_seconds):
    found = virtual_time.run(ack_in_bursts(900, burst, latency_seconds))
    monkeypatch.setattr(settlements, "LINGERING_MAX", 0)
    assert found == virtual_time.run(ack_in_bursts(900, burst, latency_seconds))


def test_each_ack_gets_the_outcome_of_its_own_request_when_requests_overlap():
    requests, outcomes = virtual_time.run(ack_in_bursts(10_000, 1, 0.02, failing="1500"))
    [failed] = [receipts for receipts in requests if "1500" in receipts]
    assert sorted(int(receipt) for receipts in requests for receipt in receipts) == list(range(1, 2001))
    assert {str(number) for number, outcome in enumerate(outcomes, 1) if outcome != "done"} == set(failed)
