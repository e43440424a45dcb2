"""A message gets the codec and the namespace of the handler that built it, whoever sends it."""

import asyncio
import copy
import pickle
import secrets
import sqlite3
from contextlib import closing

import pytest
from msgspec import structs

from raftq import AsyncClient, Client, Enqueue, NewMessage, NextMessage, Schedule, SyncDelivery, Worker, outbox
from raftq.client.consuming import consumer
from raftq.client.encoding.codec import for_another_process
from raftq.outbox import message_json
from raftq.testing import Recorder
from tests.client.memory_node import URL, MemoryNode


class Salted:
    """A codec with a one-byte key, which never returns the same bytes twice."""

    def __init__(self, key):
        self.key = key

    def encode(self, data):
        return self.key + secrets.token_bytes(8) + data[::-1]

    def decode(self, data):
        assert data[:1] == self.key
        return data[9:][::-1]


def handler_of(worker, queue="jobs"):
    def job(text: str | None) -> str:
        return text

    return worker.handler(queue)(job)


def finish_first(client):
    [first] = client.lease("first")
    client.ack("first", [first.receipt])


def chain(client, message):
    client.queue("first").enqueue(1, then=message)
    finish_first(client)


def long_chain(client, message):
    client.enqueue("first", [NewMessage(body=1, then=NextMessage(queue="first", body=2, then=message))])
    finish_first(client)
    finish_first(client)


def batch(client, message):
    name = secrets.token_hex()
    client.batch(name, then=message).create()
    with client.batch(name, then=message) as continued:
        client.queue("first").enqueue(1, batch=continued)
    finish_first(client)


def schedule(client, message):
    client.define_schedule("yearly", Schedule(cron="0 0 1 1 *", message=message))
    client.run_schedule("yearly")


def stream(client, message):
    with client.stream() as opened:
        opened.enqueue("jobs", message)


def stream_chain(client, message):
    with client.stream() as opened:
        opened.enqueue("first", NewMessage(body=1, then=message))
    finish_first(client)


PATHS = {
    "bulk": lambda client, message: client.enqueue("jobs", [message]),
    "transaction": lambda client, message: client.transact([message]),
    "copy": lambda client, message: client.transact([Enqueue("jobs", [copy.deepcopy(structs.replace(message))])]),
    "more attributes": lambda client, message: client.transact(
        [structs.replace(message, attributes=message.attributes.copy() | {"language": "en"})]
    ),
    "handler process": lambda client, message: client.transact(
        pickle.loads(pickle.dumps(for_another_process([message])))
    ),
    **{path.__name__: path for path in (chain, long_chain, batch, schedule, stream, stream_chain)},
}


@pytest.mark.sweep
@pytest.mark.parametrize("path", PATHS)
def test_a_message_gets_the_codec_of_its_handler(raftq_server, path):
    namespace = secrets.token_hex(4)
    for sender_codec, handler_codec in [(None, Salted(b"a")), (Salted(b"a"), None), (Salted(b"a"), Salted(b"b"))]:
        job = handler_of(Worker(raftq_server.url, codec=handler_codec))
        with (
            Client(raftq_server.url, namespace=namespace, codec=sender_codec) as sender,
            Client(raftq_server.url, namespace=namespace) as plain,
        ):
            PATHS[path](sender, job.message("text"))
            [stored] = plain.lease("jobs", wait_seconds=30)
        if handler_codec is None:
            assert stored.body == "text"
        else:
            assert handler_codec.decode(stored.body.removeprefix(b"raftq-codec:")) == b'"text"'


@pytest.mark.sweep
@pytest.mark.parametrize("path", PATHS)
def test_a_message_for_another_namespace_is_refused(raftq_server, path):
    own = secrets.token_hex(4)
    job = handler_of(Worker(AsyncClient(raftq_server.url, namespace="shop")))
    with Client(raftq_server.url, namespace=own) as sender:
        with pytest.raises(ValueError, match=f"namespace shop, but would be sent in the namespace {own}"):
            PATHS[path](sender, job.message("text"))
        assert "jobs" not in [queue["name"] for queue in sender.queues()]


def test_a_message_for_a_handler_is_not_published_to_a_topic():
    with Recorder(), Client() as client, pytest.raises(ValueError, match="not for a topic"):
        client.publish("news", [handler_of(Worker()).message("text")])


def test_a_message_for_a_handler_is_refused_as_a_body():
    message = handler_of(Worker(codec=Salted(b"a"))).message("text")
    with Recorder() as recorder, Client() as client, closing(sqlite3.connect(":memory:")) as db:
        for send in (
            lambda: client.queue("jobs").enqueue(message),
            lambda: outbox.enqueue(db, "jobs", message),
            lambda: NextMessage(queue="jobs", body=message),
        ):
            with pytest.raises(ValueError, match="cannot be the body"):
                send()
        assert recorder.messages == []


def test_a_message_compares_and_pickles_as_plain_data():
    message = handler_of(Worker(codec=Salted(b"a"))).message("text")
    assert message == NextMessage(queue="jobs", body="text") == pickle.loads(pickle.dumps(message))


@pytest.mark.parametrize("codecs", [(None, Salted(b"a")), (Salted(b"a"), None)])
def test_a_result_is_not_passed_between_workers_with_and_without_a_codec(codecs):
    first, second = (handler_of(Worker(codec=codec)) for codec in codecs)
    with Recorder() as recorder:
        with pytest.raises(ValueError, match="only one of the two workers has a codec"):
            first.enqueue("text", then=second.with_result())
        with pytest.raises(ValueError, match="only one of the two workers has a codec"):
            first.enqueue_many(["text"], then=second.with_result())
        assert recorder.messages == []
        first.enqueue("text", then=second.with_result(when="failed"))


def test_the_result_of_an_encrypted_message_is_not_passed_to_a_worker_without_a_codec():
    plain, secret = (handler_of(Worker(codec=codec)) for codec in (None, Salted(b"a")))
    with Recorder() as recorder, Client(codec=Salted(b"a")) as client, Client() as plain_client:
        with pytest.raises(ValueError, match="only one of the two workers has a codec"):
            client.queue("first").enqueue("text", then=plain.with_result())
        with pytest.raises(ValueError, match="only one of the two workers has a codec"):
            client.transact([NextMessage(queue="first", body="text", then=plain.with_result())])
        assert recorder.messages == []
        client.queue("first").enqueue("text", then=[secret.with_result(), plain.with_result(when="failed")])
        # The first worker may have a codec, although the sender has none.
        plain_client.queue("first").enqueue("text", then=secret.with_result())


def test_a_recorder_keeps_namespaces_apart():
    shop, office = (Worker(AsyncClient("http://127.0.0.1:1", namespace=name)) for name in ("shop", "office"))
    in_shop, done = handler_of(shop), []

    @office.handler("jobs")
    def in_office(text: str, delivery: SyncDelivery) -> None:
        done.append(text)
        if text == "forward":
            delivery.transact([in_shop.message(text)])

    with Recorder() as recorder:
        in_shop.enqueue("for the shop", then=in_shop.message("follow-up"))
        in_office.enqueue("for the office")
        recorder.work(office)
        recorder.work(shop)
        recorder.work(office)
        assert done == ["for the office"]
        assert [message.namespace for message in recorder.messages] == ["shop", "office", "shop"]
        in_office.enqueue("forward")
        with pytest.raises(ValueError, match="namespace shop"):
            recorder.work(office)


@pytest.mark.parametrize(
    ("token", "namespace"), [({"namespace": "shop"}, "shop"), ({"namespace": "*"}, "default"), (None, "default")]
)
def test_a_client_asks_once_for_the_namespace_of_its_token(token, namespace):
    paths = []

    async def exchange(request, _kind):
        paths.append(request.path)
        return {"token": token}

    async def resolve():
        async with AsyncClient("https://127.0.0.1:1", token=f"rq_{12 * '0'}_{43 * 'a'}") as client:
            client._exchange = exchange
            return [await client.resolve_namespace(), await client.resolve_namespace()]

    assert asyncio.run(resolve()) == [namespace, namespace]
    assert paths == ["/v1/token"]


@pytest.mark.parametrize("uses_outbox", [False, True])
async def test_only_a_consumer_with_a_codec_gets_a_step_whose_result_must_be_encoded(monkeypatch, caplog, uses_outbox):
    monkeypatch.setattr(consumer, "UNDECODABLE_DELAY_SECONDS", 0)
    monkeypatch.setattr(consumer._log, "_logged_at", {})
    node, codec = MemoryNode(), Salted(b"a")
    message = NewMessage(body=1, then=handler_of(Worker(URL, codec=codec)).with_result())
    async with AsyncClient(URL, transport=node) as plain, AsyncClient(URL, transport=node, codec=codec) as keyed:
        await plain.enqueue(
            "first", [message_json.from_json(message_json.to_json(message), 0) if uses_outbox else message]
        )
        async with plain.queue("first").consume() as messages:
            waiting = asyncio.ensure_future(anext(messages))
            while not (waiting.done() or "their results go to a worker with a codec" in caplog.text):
                await plain.stats("first")
                await asyncio.sleep(0)
            assert waiting.cancel()
        async with keyed.queue("first").consume() as messages:
            await (await anext(messages)).ack(result="secret")
        assert (await plain.peek("jobs")).messages[0].body.startswith("raftq-codec:")
