"""Tasks and handlers share one path for enqueueing. Programs rely on the ways in which they still differ."""

import asyncio
import inspect
import pickle
from collections.abc import Iterator
from typing import Any
from unittest import mock

import msgspec
import pytest

from raftq import AsyncClient, NewMessage, Queue, Worker
from raftq.client.connection.http.transport import AiohttpTransport
from raftq.client.sync import SyncQueue
from raftq.testing import Recorder

worker = Worker()


@worker.task(name="task")
def task(numbers: list[int]) -> None: ...


@worker.task(name="other")
def other(numbers: list[int]) -> None: ...


@worker.handler("plain")
def handler(numbers: list[int]) -> None: ...


@worker.handler("async")
async def async_handler(numbers: list[int]) -> None: ...


@pytest.fixture
def requests(raftq_recorder: Recorder) -> Iterator[list[list[dict[str, Any]]]]:
    """The messages of each enqueue request."""
    sent = []
    respond: Any = AiohttpTransport.send

    async def send(_transport: AiohttpTransport, exchange: Any) -> Any:
        if exchange.url.endswith("/messages"):
            sent.append(msgspec.msgpack.decode(exchange.body)["messages"])
        return await respond(exchange)

    with mock.patch.object(AiohttpTransport, "send", send):
        yield sent


async def test_in_an_event_loop_the_blocking_enqueue_of_a_task_warns_and_sends(requests, caplog):
    task.enqueue([1])
    task.enqueue_many([task.message([2])])

    assert len(requests) == 2
    assert "write `await task.aenqueue(...)`" in caplog.text
    assert "write `await task.aenqueue_many(...)`" in caplog.text


async def test_in_an_event_loop_the_blocking_enqueue_of_a_handler_raises(requests):
    with pytest.raises(RuntimeError, match="would block this event loop"):
        handler.enqueue([1])
    with pytest.raises(RuntimeError, match="would block this event loop"):
        handler.enqueue_many([[1]])
    assert not requests


async def test_in_an_event_loop_the_enqueue_of_an_async_handler_is_a_coroutine(requests):
    call = async_handler.enqueue([1])
    assert inspect.iscoroutine(call)
    assert not requests

    await call
    assert len(requests) == 1


@pytest.mark.parametrize("key", ["dedup_id", "replace_key"])
def test_only_the_keys_of_a_task_get_a_prefix(requests, key):
    options: Any = {key: "7"}
    task.using(**options).enqueue([1])
    handler.enqueue([1], **options)

    assert [message[key] for [message] in requests] == ["task:7", "7"]


@pytest.mark.parametrize("item", [[1], other.message([1]), handler.message([1])])
def test_enqueue_many_of_a_task_takes_only_its_own_messages(requests, item):
    with pytest.raises(TypeError, match="takes messages of task"):
        task.enqueue_many([task.message([1]), item])
    assert not requests


def test_enqueue_many_of_a_handler_copies_each_body_as_it_iterates(requests):
    def bodies() -> Iterator[list[int]]:
        reused: list[int] = []
        for number in range(2):
            reused.append(number)
            yield reused

    handler.enqueue_many(bodies())

    assert [message["body"] for message in requests[0]] == [[0], [0, 1]]


def test_enqueue_many_without_messages_sends_nothing(requests):
    assert task.enqueue_many([]) == []
    assert handler.enqueue_many([]) == []
    assert not requests


async def test_lone_messages_share_a_request_and_bulks_of_one_message_do_not(requests):
    async with AsyncClient() as client:
        local = Worker(client)  # its calls stay in this event loop, so they begin together
        own_task = local.task(name="own")(task.__wrapped__)  # type: ignore[attr-defined]
        own_handler = local.handler("own")(lambda: None)

        await asyncio.gather(own_task.aenqueue([1]), own_task.aenqueue([2]))
        await asyncio.gather(own_handler.aenqueue(), own_handler.aenqueue())
        await asyncio.gather(*(own_task.aenqueue_many([own_task.message([1])]) for _ in range(2)))
        await asyncio.gather(*(own_handler.aenqueue_many([None]) for _ in range(2)))

    assert list(map(len, requests)) == [2, 2, 1, 1, 1, 1]


def test_a_mock_of_the_queue_sees_the_plain_body_of_a_blocking_call(raftq_recorder):
    with mock.patch.object(SyncQueue, "enqueue") as enqueue:
        task.enqueue([1])
        handler.enqueue([2])

    assert [call.args for call in enqueue.call_args_list] == [({"numbers": [1]},), ([2],)]


async def test_a_mock_of_the_queue_sees_the_plain_body_of_an_async_call(raftq_recorder):
    with mock.patch.object(Queue, "enqueue") as enqueue:
        await task.aenqueue([1])
        await handler.aenqueue([2])

    assert [call.args for call in enqueue.call_args_list] == [({"numbers": [1]},), ([2],)]


def test_a_mock_of_the_queue_sees_only_the_attributes_and_the_options_of_a_handlers_call(raftq_recorder):
    with mock.patch.object(SyncQueue, "enqueue") as enqueue:
        handler.enqueue([2], priority=3, group=None)

    enqueue.assert_called_once_with([2], priority=3, group=None, attributes=mock.ANY)


def test_the_body_of_a_message_is_plain_and_is_copied_again_for_another_message():
    body = task.message([1]).body
    message = NewMessage(body=body)
    body["numbers"].append(2)

    assert type(body) is dict
    assert message.body == {"numbers": [1]}


def test_a_task_with_options_can_be_pickled(requests):
    pickle.loads(pickle.dumps(task.using(priority=5))).enqueue([1])

    assert requests[0][0]["priority"] == 5
