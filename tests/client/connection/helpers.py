import asyncio
from types import SimpleNamespace

import pytest


class Clock:
    """A clock that advances only by sleeps, which return at once."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        monkeypatch.setattr("raftq.client.connection.retry_state.loop_time", lambda: self.now)
        # Only there: a node in this loop would never pause, and let no other task run.
        timers = {"sleep": self.sleep, "timeout_at": lambda when: asyncio.timeout(when - self.now)}
        monkeypatch.setattr(
            "raftq.client.connection.request_retries.asyncio", SimpleNamespace(**vars(asyncio) | timers)
        )

    async def sleep(self, seconds: float) -> None:
        self.now += seconds
