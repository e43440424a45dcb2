"""A message can be delayed until a time."""

from datetime import UTC, date, datetime, timedelta
from itertools import count
from typing import Any
from zoneinfo import ZoneInfo

import pytest

from raftq.client.client import AsyncClient
from raftq.client.encoding import body_encoding
from raftq.client.errors import Refused
from raftq.client.models import NewMessage
from raftq.client.transactions import Enqueue
from tests.client.fake_nodes import Node

#: In Berlin, the clocks change five hours later.
BERLIN = ZoneInfo("Europe/Berlin")
NOW = datetime(2026, 3, 28, 21, tzinfo=BERLIN)


@pytest.fixture(autouse=True)
def _now(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body_encoding.time, "time", NOW.timestamp)


def delay(eta: datetime) -> float | None:
    [message] = body_encoding.prepare_messages([NewMessage(body=1, eta=eta)])
    assert message.eta is None
    return message.delay_seconds


def test_an_eta_is_a_moment_in_any_time_zone() -> None:
    assert delay(NOW.astimezone(UTC) + timedelta(hours=1)) == 3600
    assert delay(datetime(2026, 3, 29, 9, tzinfo=BERLIN)) == 11 * 3600, "an hour is skipped in that night"


def test_equal_etas_of_one_request_become_equal_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(body_encoding.time, "time", count(NOW.timestamp()).__next__)
    first, second = body_encoding.prepare_messages([NewMessage(body=1, eta=NOW + timedelta(hours=1))] * 2)
    assert first.delay_seconds == second.delay_seconds


def test_an_eta_in_the_past_means_now() -> None:
    """None would mean the default delay of the queue."""
    assert delay(NOW - timedelta(days=1)) == 0


def test_an_eta_beyond_the_longest_delay_is_named() -> None:
    with pytest.raises(ValueError, match=r"eta is too far ahead .*: a message can wait for 366 days"):
        delay(NOW + timedelta(days=367))


async def test_every_way_to_enqueue_takes_an_eta(node: Node, client: AsyncClient) -> None:
    eta = NOW + timedelta(seconds=60)
    message = NewMessage(body=1, eta=eta)
    jobs = client.queue("jobs")
    await jobs.enqueue(1, eta=eta)
    await jobs.enqueue_many([message, NewMessage(body="at once")])
    await client.transact([Enqueue("jobs", [message])])
    await client.define_topic("news")
    await client.subscribe("news", "jobs")
    await client.publish("news", [message])
    async with client.stream() as stream:
        await stream.enqueue("jobs", message)
    delayed = (await jobs.peek(state="delayed")).messages
    assert [one.due_ms for one in delayed] == [node.replica.clock_ms + 60_000] * 5
    assert [one.body for one in await client.lease("jobs", max=9)] == ["at once"]


async def test_the_message_of_a_schedule_has_no_eta(client: AsyncClient) -> None:
    given = {"interval_seconds": 60, "queue": "jobs", "message": NewMessage(body=1, eta=NOW)}
    with pytest.raises(Refused, match="eta"):
        await client.define_schedule("minutely", given)


@pytest.mark.parametrize(
    ("wrong", "error", "why"),
    [
        ({"eta": datetime(2026, 3, 29)}, ValueError, r"eta has no time zone .* write eta=the_time.astimezone\(\)"),
        ({"eta": date(2026, 3, 29)}, TypeError, "eta must be a datetime"),
        ({"eta": 60}, TypeError, "for a delay, use delay_seconds"),
        ({"eta": NOW, "delay_seconds": 0}, ValueError, "either eta or delay_seconds"),
    ],
)
async def test_an_ambiguous_eta_is_refused(client: AsyncClient, wrong: Any, error: type[Exception], why: str) -> None:
    with pytest.raises(error, match=why):
        NewMessage(body=1, **wrong)
    with pytest.raises(error, match=why):
        await client.queue("jobs").enqueue(1, **wrong)
