"""A worker without messages logs the reason: once, and again when it changes."""

import asyncio
from collections.abc import Callable

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import AiohttpTransport, Exchange, Response
from raftq.client.models import NewMessage
from raftq.worker.metrics import DeliveryCounts
from raftq.worker.running import idle_diagnostics
from tests.client.fake_nodes import IMPATIENT, Node, answer
from tests.support.waiting import until


@pytest.fixture
def lines(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    """Return the reasons that were logged. Time passes quickly."""
    monkeypatch.setattr(idle_diagnostics, "IDLE_SECONDS", 0.001)
    monkeypatch.setattr(idle_diagnostics, "PAUSE_SECONDS_MAX", 0.001)
    monkeypatch.setattr(idle_diagnostics, "REQUEST_TIMEOUT_SECONDS", 60.0)
    caplog.set_level("INFO", "raftq.worker")

    def logged() -> list[str]:
        return [record.getMessage().partition(" since ")[0] for record in caplog.records if "no messages" in record.msg]

    return logged


class Asking:
    """Counts the questions of the worker."""

    def __init__(self, client: AsyncClient) -> None:
        self.causes_of, self.count = client.causes, 0
        client.causes = self.causes  # type: ignore[method-assign]

    async def causes(self, queue: str | None = None) -> list[idle_diagnostics.Cause]:
        found = await self.causes_of(queue)
        self.count += 1
        return found

    async def again(self) -> None:
        """Return after two more questions."""
        enough = self.count + 2
        await until(lambda: self.count >= enough)


def names_the_pause(line: str) -> bool:
    """For a moment, a paused queue does not know since when."""
    return line.startswith(
        ("no messages come from jobs: `jobs` has been", "no messages come from jobs: `jobs` is paused")
    )


async def test_the_reason_is_logged_once_and_again_when_it_changes(
    client: AsyncClient, lines: Callable[[], list[str]]
) -> None:
    await client.enqueue("jobs", [NewMessage(body=1, delay_seconds=3600)])
    asking = Asking(client)
    watching = asyncio.create_task(idle_diagnostics.log_idle_causes(client, "jobs", DeliveryCounts()))
    await asking.again()
    [line] = lines()
    assert line.startswith("no messages come from jobs: The only message is delayed.")
    await client.pause("jobs")
    await asking.again()
    await asking.again()
    assert list(map(names_the_pause, lines()[1:])) == [True]
    await client.purge_queue("jobs")
    await client.resume("jobs")
    await asking.again()
    await client.pause("jobs")
    await asking.again()
    assert list(map(names_the_pause, lines()[2:])) == [True]
    watching.cancel()


async def test_a_worker_that_gets_messages_asks_nothing(client: AsyncClient, lines: Callable[[], list[str]]) -> None:
    await client.define_queue("jobs")
    await client.pause("jobs")
    counts, asking = DeliveryCounts(), Asking(client)
    with counts.delivery("jobs"):
        watching = asyncio.create_task(idle_diagnostics.log_idle_causes(client, "jobs", counts))
        for _ in range(100):
            await asyncio.sleep(0)
        assert asking.count == 0
    await asking.again()
    assert len(lines()) == 1
    watching.cancel()


class NoDiagnosis(AiohttpTransport):
    """The node has no route for causes."""

    async def send(self, exchange: Exchange) -> Response:
        if exchange.url.endswith("/causes"):
            return answer({"type": "https://raftq.dev/problems/not-found", "detail": "There is nothing at"}, 404)
        return await super().send(exchange)


async def test_a_refused_diagnosis_gives_no_reason(node: Node) -> None:
    async with AsyncClient(node.url, patience=IMPATIENT, transport=NoDiagnosis()) as client:
        await client.define_queue("jobs")
        assert await idle_diagnostics.known_causes(client, "jobs") is None
        assert idle_diagnostics.blocking_cause(None) is None
