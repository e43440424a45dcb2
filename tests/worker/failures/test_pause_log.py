"""What a worker logs about `PauseQueue`."""

import asyncio

import pytest

from raftq import PauseQueue, Worker
from raftq.client import pauses
from raftq.client.log import Log, RateLimitedLog
from tests.worker.failures.circuit_breaker_scenarios_helpers import Scenario, in_virtual_time
from tests.worker.helpers import QUEUE
from tests.worker.virtual_time import now


@pytest.mark.parametrize(
    ("value", "says"),
    [
        (3_600, None),
        ("86400", "a pause of 86400 s is cut to 3600 s, the longest pause of a worker"),
        (1_800_000_000, "If the value is a Unix time in seconds, pass datetime.fromtimestamp(value, UTC) instead"),
        ("soon", "cannot read 'soon' as the length of a pause: pausing for 60 s"),
    ],
)
def test_a_pause_that_is_cut_or_unreadable_is_reported_once(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, value: int | str, says: str | None
) -> None:
    monkeypatch.setattr(pauses, "_log", RateLimitedLog(Log("raftq.worker")))
    for _ in range(3):
        pauses.requested_pause_seconds(PauseQueue(value))
    assert [line.endswith(says or "") for line in caplog.messages] == ([True] if says else [])


@pytest.mark.sweep
@in_virtual_time
async def test_repeated_pauses_are_summarized_and_a_message_that_keeps_pausing_is_reported(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level("INFO", "raftq.worker")
    scenario, paused = Scenario(), list[int]()
    worker = Worker(scenario.queue)

    @worker.handler(QUEUE)
    async def sync(number: int) -> None:
        await asyncio.sleep(1)
        if now() < 70:
            paused.append(number)
            raise PauseQueue(2)

    async with scenario.running(worker):
        scenario.queue.add(*range(3))
    lines = [line for line in caplog.messages if "pause" in line]
    summarized = [int(line.split()[0]) for line in lines if "more attempts in jobs were released" in line]
    assert sum(" is released, " in line for line in lines) == len(summarized) == 2
    assert sum(summarized) + 2 == len(paused) > 100
    [warning] = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert "has asked to pause its queue 5 times" in warning
