"""Commands, replies and events, in virtual time."""

import asyncio
import zlib
from contextlib import asynccontextmanager

import pytest
from kombu.exceptions import OperationalError
from msgspec.structs import replace

from raftq import Busy, Forbidden, Unavailable
from raftq.celery.broadcasts import EXPIRES_SECONDS, Broadcasts, Listener
from tests.celery.helpers import packed
from tests.worker.memory_worker import with_memory_node
from tests.worker.virtual_time import now

COMMANDS = "celery.pidbox"


@asynccontextmanager
async def listening(client, broadcasts, queue=COMMANDS, kind="fanout", key=""):
    """Yield the list of the received bodies."""
    bodies = []
    listener = Listener(client, broadcasts, queue, kind)
    listener.binding_keys = frozenset([key])
    await listener.start()
    following = asyncio.create_task(listener.follow(lambda message: bodies.append(message["body"].decode())))
    await asyncio.sleep(0.1)
    yield bodies
    following.cancel()
    with pytest.raises(asyncio.CancelledError):
        await following


def raising(error):
    async def call(*_, **__):
        raise error

    return call


@pytest.mark.parametrize(
    ("kind", "key", "expected"),
    [("fanout", "", ["a.x", "a.y", "b"]), ("topic", "a.*", ["a.x", "a.y"]), ("direct", "b", ["b"])],
)
@with_memory_node
async def test_a_listener_gets_each_later_message_with_its_key_once(client, kind, key, expected):
    broadcasts = Broadcasts(client)
    await broadcasts.send_command(COMMANDS, packed("earlier", "shop", expected[0]), "earlier")
    async with listening(client, broadcasts, kind=kind, key=key) as bodies:
        await client.queue(COMMANDS).enqueue("of another program")
        for name in "a.x", "a.y", "b", "b":
            await broadcasts.send_command(COMMANDS, packed(name, "shop", name), request_id=name)
            await broadcasts.read_commands()
        await asyncio.sleep(1)
    assert bodies == expected


@with_memory_node
async def test_a_broadcast_is_not_delayed_prioritized_or_archived_and_expires(client):
    message = replace(packed(eta="2100-01-01T00:00:00"), priority=5)
    await Broadcasts(client).send_command(COMMANDS, message, "1")
    assert [each.priority for each in (await client.peek(COMMANDS, state="ready")).messages] == [0]
    assert (await client.archive_settings(COMMANDS)).mode == "off"
    await asyncio.sleep(EXPIRES_SECONDS + 5)
    assert (await client.peek(COMMANDS, state="any")).messages == []


@pytest.mark.sweep
@pytest.mark.parametrize("is_deleted_first", [False, True])
@with_memory_node
async def test_a_listener_outlives_the_deletion_of_its_queue(client, is_deleted_first):
    broadcasts = Broadcasts(client)
    await broadcasts.declare(COMMANDS)
    if is_deleted_first:
        await client.delete_queue(COMMANDS)
    async with listening(client, broadcasts) as bodies:
        if not is_deleted_first:
            await client.delete_queue(COMMANDS)
        start = now()
        await broadcasts.read_commands()
        assert now() == start, "tasks do not wait for the queue"
        await asyncio.sleep(25)
        await broadcasts.send_command(COMMANDS, packed("revoke"), "1")
        await asyncio.sleep(1)
    assert bodies == ["revoke"]


@pytest.mark.parametrize(
    ("queue", "kind", "waits"),
    [(COMMANDS, "fanout", True), ("reply.celery.pidbox", "direct", False), ("news", "fanout", False)],
)
@with_memory_node
async def test_tasks_wait_only_while_commands_cannot_be_read(client, monkeypatch, queue, kind, waits):
    broadcasts = Broadcasts(client)
    async with listening(client, broadcasts, queue, kind):
        monkeypatch.setattr(client, "peek", raising(Unavailable("no leader")))
        reading = asyncio.create_task(broadcasts.read_commands())
        await asyncio.sleep(5)
        assert reading.done() != waits
    await asyncio.wait_for(reading, 1)


@with_memory_node
async def test_a_listener_ends_with_a_refusal(client, monkeypatch):
    broadcasts = Broadcasts(client)
    monkeypatch.setattr(client, "peek", raising(Forbidden(403, {})))
    with pytest.raises(Forbidden):
        await Listener(client, broadcasts, COMMANDS, "fanout").follow(print)


@pytest.mark.parametrize("headers", [{}, {"compression": "application/x-gzip"}])
@with_memory_node
async def test_a_full_cluster_fails_every_command_but_the_hello_of_a_new_worker(client, monkeypatch, headers):
    def send(body):
        return Broadcasts(client).send_command(
            COMMANDS, packed(zlib.compress(body) if headers else body, **headers), "1"
        )

    monkeypatch.setattr(client, "enqueue", raising(Busy(429, {"detail": "full"})))
    await send(b'{"method": "hello"}')
    for body in b'{"method": "revoke"}', b"[]":
        with pytest.raises(OperationalError, match="full"):
            await send(body)


@with_memory_node
async def test_only_the_first_slow_reply_holds_up_the_worker_and_each_is_sent_once(client, monkeypatch):
    async def enqueue(*arguments, real=client.enqueue, **options):
        await asyncio.sleep(10)
        return await real(*arguments, **options)

    broadcasts = Broadcasts(client)
    monkeypatch.setattr(client, "enqueue", enqueue)
    for _ in range(2):
        start = now()
        await broadcasts.send_reply("replies", packed(), "first")
        after_first = now()
        await broadcasts.send_reply("replies", packed(), "second")
        assert start < after_first == now() < start + 5
        await asyncio.sleep(11)
    assert (await client.stats("replies"))["ready"] == 2


@with_memory_node
async def test_events_are_sent_in_the_background_in_order_and_only_the_oldest_are_dropped(client, monkeypatch):
    monkeypatch.setattr("raftq.celery.broadcasts._EVENTS_MAX", 5)
    monkeypatch.setattr("raftq.celery.broadcasts._EVENTS_PER_REQUEST", 2)
    broadcasts = Broadcasts(client)
    async with listening(client, broadcasts, "events") as bodies:
        for names in "abcdefg", "h":
            for name in names:
                await broadcasts.add_event("events", packed(name))
            assert broadcasts.has_events
            await asyncio.sleep(1.01)
            assert not broadcasts.has_events
        await asyncio.sleep(1)
    assert "".join(bodies) == "cdefgh"


@pytest.mark.parametrize(("key", "is_retried"), [("worker.heartbeat", False), ("task.failed", True)])
@with_memory_node
async def test_events_for_a_full_queue_are_not_split_and_heartbeats_need_no_request_id(
    client, monkeypatch, key, is_retried
):
    async def enqueue(_queue, events, request_id):
        requests.append((len(events), request_id is not None))
        raise Busy(429, {})

    requests = []
    broadcasts = Broadcasts(client)
    monkeypatch.setattr(client, "enqueue", enqueue)
    for each in "worker.heartbeat", key:
        await broadcasts.add_event("events", packed("", "events", each))
    await broadcasts.flush_events()
    assert requests == [(2, is_retried)]


@with_memory_node
async def test_only_the_invalid_event_of_a_request_is_dropped(client):
    broadcasts = Broadcasts(client)
    for name in "abcdefg":
        await broadcasts.add_event(
            "events", replace(packed(name), attributes={"text": "x" * 2**20} if name == "e" else {})
        )
    await broadcasts.flush_events()
    assert "".join(each.body["body"] for each in (await client.peek("events")).messages) == "abcdfg"


@with_memory_node
async def test_a_refused_reply_is_only_logged(client, monkeypatch, caplog):
    monkeypatch.setattr(client, "enqueue", raising(Busy(429, {"detail": "no room for replies"})))
    await Broadcasts(client).send_reply("replies", packed(), "1")
    assert [record.levelname for record in caplog.records] == ["WARNING"]
