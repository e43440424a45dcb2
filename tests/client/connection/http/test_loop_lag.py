"""A program that lacks CPU time gives its attempts longer, so that its own retries do not keep it overloaded."""

import asyncio

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.loop_lag import ALLOWANCE_SECONDS_MAX, HOLD_SECONDS, SAMPLE_SECONDS, LoopLag
from raftq.client.connection.http.transport import AiohttpTransport
from raftq.client.connection.request_retries import Patience
from raftq.client.errors import Unavailable


class SteppedLoop(asyncio.SelectorEventLoop):
    now = 1000.0

    def time(self):
        return self.now


def run(coroutine):
    with asyncio.Runner(loop_factory=SteppedLoop) as runner:
        runner.run(coroutine)


async def delay_timers(lag, *late_seconds):
    for seconds in late_seconds:
        lag.allowance_seconds()
        asyncio.get_running_loop().now += SAMPLE_SECONDS + seconds
        for _ in range(2):
            await asyncio.sleep(0)


@pytest.mark.parametrize(
    ("late_seconds", "allowance"),
    [((0.1, 0.1), 0), ((9, 0, 9, 0), 0), ((1, 1, 0), 10), ((1, 1, 0.5, 0.5, 0), 10), ((9, 9), ALLOWANCE_SECONDS_MAX)],
)
def test_only_a_lasting_lag_extends_timeouts_and_only_for_a_while(late_seconds, allowance):
    async def check():
        lag = LoopLag()
        await delay_timers(lag, *late_seconds)
        assert lag.allowance_seconds() == allowance
        asyncio.get_running_loop().now += HOLD_SECONDS
        assert lag.allowance_seconds() == 0

    run(check())


@pytest.mark.parametrize(("timeout_seconds", "expected"), [(30, (15, 11.25)), (4, (4, 3))])
def test_a_starved_program_waits_longer_but_keeps_the_deadline(timeout_seconds, expected):
    timeouts = {}

    class Transport(AiohttpTransport):
        def _request(self, exchange, timeout):
            timeouts[exchange.method] = exchange.timeout_seconds, timeout.sock_connect
            raise Unavailable("recorded")

    async def check():
        transport, patience = Transport(), Patience(timeout_seconds=timeout_seconds)
        await delay_timers(transport.loop_lag, 1, 1)
        async with AsyncClient("http://127.0.0.1:1", transport=transport, patience=patience) as client:
            with pytest.raises(Unavailable, match="recorded"):
                await client.lease("jobs")

    run(check())
    assert timeouts["POST"] == expected
