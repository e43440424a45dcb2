"""The client's settings have the fields and the defaults of a node."""

import typing

import msgspec
import pytest

from raftq.api.http.request_schemas import QueueRequest
from raftq.client.client import AsyncClient
from raftq.client.errors import NotFound
from raftq.client.models import NewMessage
from raftq.client.settings import Backoff, QueueChanges, QueueSettings, QueueState, Schedule, ScheduleState
from raftq.client.transactions import Ack, Enqueue, Nack, Reject, Release


def fields(kind: type[msgspec.Struct]) -> set[str]:
    return set(kind.__struct_fields__)


def test_settings_have_the_fields_of_the_api() -> None:
    writable = fields(QueueRequest) - {"dead_letters_to", "inherited_retention_seconds"}
    assert fields(QueueSettings) == writable - {"pause"}
    assert typing.get_type_hints(QueueChanges).keys() == writable - {"partitions", "pause"}
    assert typing.get_type_hints(QueueState).keys() == writable | {"name"}


async def test_the_defaults_of_a_queue_are_those_of_a_node(client: AsyncClient) -> None:
    assert (await client.queue("jobs").define(max_failures=3))["max_failures"] == 3
    with pytest.raises(TypeError, match="as a QueueSettings, or all as arguments"):
        await client.queue("jobs").define(QueueSettings(), max_failures=3)
    defined = await client.queue("jobs").define()
    shown = {name: getattr(QueueSettings(), name) for name in fields(QueueSettings)}
    assert defined == {"name": "jobs", **shown, "strict_order": False}  # None keeps the queue's value


async def test_a_queue_by_its_handle(client: AsyncClient) -> None:
    jobs = client.queue("jobs")
    settings = QueueSettings(dead_letter_queue="dead", max_failures=3, backoff=Backoff(initial_seconds=1))
    defined = await jobs.define(settings)
    assert (defined["max_failures"], defined["backoff"]) == (
        3,
        {"initial_seconds": 1.0, "factor": 2.0, "max_seconds": 3600.0},
    )
    assert await jobs.settings() == defined
    assert await jobs.change(max_failures=None, lease_seconds=5) == defined | {"max_failures": 20, "lease_seconds": 5.0}
    await jobs.enqueue_many([NewMessage(body=number) for number in range(3)], request_id="once")
    await jobs.enqueue_many([NewMessage(body=number) for number in range(3)], request_id="once")
    assert (await jobs.pause())["paused"]
    assert await client.lease("jobs") == []
    assert not (await jobs.resume())["paused"]
    [leased] = await client.lease("jobs")
    await client.reject("jobs", [leased.receipt])
    assert (await client.queue("dead").redrive(limit=1)).state == "running"
    assert (await client.queue("dead").redrive_state()).limit == 1
    assert (await client.queue("dead").cancel_redrive()).state == "cancelled"
    assert await jobs.purge() == 2
    await jobs.delete()
    with pytest.raises(NotFound, match="jobs"):
        await jobs.stats()


async def test_topics_subscriptions_and_schedules_are_listed(client: AsyncClient) -> None:
    for name in ("a.1", "a.2", "b"):
        await client.queue(name).define()
        await client.define_topic(name)
        await client.define_schedule(name, Schedule(interval_seconds=60, queue=name, message=NewMessage(body=1)))
    assert [queue["name"] for queue in await client.queues(prefix="a.")] == ["a.1", "a.2"]
    assert [topic["name"] for topic in await client.topics()] == ["a.1", "a.2", "b"]
    assert [schedule["name"] for schedule in await client.schedules(prefix="b")] == ["b"]
    await client.subscribe("b", "a.1", {"color": ["red", {"prefix": "dark-"}]})
    assert await client.subscriptions("b") == [{"queue": "a.1", "filter": {"color": ["red", {"prefix": "dark-"}]}}]


@pytest.mark.slow
async def test_a_list_of_more_than_a_page(client: AsyncClient) -> None:
    names = [f"q-{number:04}" for number in range(501)]
    for name in names:
        await client.define_topic(name)
    assert [topic["name"] for topic in await client.topics()] == names


async def test_the_state_of_a_schedule(client: AsyncClient) -> None:
    given = Schedule(cron="30 2 * * *", time_zone="Europe/Berlin", queue="jobs", message=NewMessage(body=1))
    assert (await client.define_schedule("daily", given)).keys() == typing.get_type_hints(ScheduleState).keys()


async def test_every_operation_of_a_transaction(client: AsyncClient) -> None:
    await client.enqueue("jobs", [NewMessage(body=number) for number in range(4)])
    receipts = [[message.receipt] for message in await client.lease("jobs", max=4)]
    done = await client.transact(
        [
            Ack("jobs", receipts[0]),
            Nack("jobs", receipts[1], delay_seconds=60),
            Release("jobs", receipts[2]),
            Reject("jobs", receipts[3], reason="no"),
            Enqueue("others", [NewMessage(body=b"\xff")]),
        ]
    )
    assert [len(operation.results) for operation in done.operations] == [1, 1, 1, 1, 0]
    stats = await client.stats("jobs")
    assert (stats["ready"], stats["delayed"], stats["totals"]["acked"]) == (1, 1, 1)
    assert [message.body for message in await client.lease("others")] == [b"\xff"]


@pytest.mark.parametrize("keywords", [{}, {"requeue": False}])
def test_reject_with_the_arguments_of_celerys_exception_names_rejected(keywords: dict[str, typing.Any]) -> None:
    with pytest.raises(TypeError, match=r"raise raftq\.Rejected\(reason\)"):
        Reject("the card is invalid", **keywords)
