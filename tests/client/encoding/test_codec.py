"""`codec=` of a client: nodes store nothing of the program's data that can be read without its key."""

import asyncio
import logging
from dataclasses import dataclass
from typing import Any

import pytest
from cryptography.fernet import Fernet, MultiFernet

from raftq import (
    Ack,
    AsyncClient,
    Client,
    Delivery,
    Enqueue,
    Nack,
    NewMessage,
    Refused,
    Rejected,
    Schedule,
    SyncDelivery,
    Worker,
)
from raftq.client.consuming import consumer
from raftq.client.encoding.codec import MARK
from raftq.client.errors import JobFailed
from raftq.testing import Recorder
from tests.client.fake_nodes import IMPATIENT, FaultyTransport, Node
from tests.support.waiting import until

SECRET = "Rosebud"


class Encrypted:
    """The codec of the guide."""

    def __init__(self, *keys: bytes) -> None:
        self.keys = MultiFernet([Fernet(key) for key in keys])

    def encode(self, data: bytes) -> bytes:
        return self.keys.encrypt(data)

    def decode(self, data: bytes) -> bytes:
        return self.keys.decrypt(data)


OLD, NEW = Fernet.generate_key(), Fernet.generate_key()
CODEC = Encrypted(NEW)


@dataclass
class Letter:
    text: str
    pages: int = 1


def client_with(node: Node, codec: Any = CODEC) -> AsyncClient:
    return AsyncClient(node.url, patience=IMPATIENT, codec=codec)


async def test_no_request_has_readable_data(node: Node) -> None:
    requests: list[bytes] = []

    def spy(exchange: Any) -> None:
        requests.append(exchange.body or b"")

    letter = {"text": SECRET, "n": 2**70}
    new = NewMessage(body=letter, attributes={"kind": "letter"})
    async with AsyncClient(node.url, patience=IMPATIENT, codec=CODEC, transport=FaultyTransport(spy)) as client:
        queue = client.queue("q")
        await client.define_queue("q", {"result_seconds": 60, "dead_letter_queue": "dead"})
        following = Worker(client).handler("after")(_nothing).message(SECRET)
        await queue.enqueue(letter, then=following)
        await queue.enqueue_many([new, new])
        await client.define_topic("news")
        await client.subscribe("news", "q", {"kind": ["letter"]})
        await client.publish("news", [new])
        await client.transact([Enqueue("q", [new]), {"enqueue": {"queue": "q", "messages": [{"body": letter}]}}])
        await client.define_schedule("nightly", Schedule(cron="0 0 * * *", queue="q", message=new))
        assert (await client.schedule("nightly"))["message"]["body"] == letter
        async with client.batch("b", then=following):
            pass
        peeked = (await queue.peek()).messages
        assert [message.body for message in peeked] == [letter] * 6
        assert peeked[1].attributes == {"kind": "letter"}
        first, second, third, fourth, fifth, sixth = await client.lease("q", max=6)
        await client.extend("q", [first.receipt], progress=SECRET)
        assert (await client.job("q", first.id)).progress == SECRET
        await client.ack("q", [first.receipt], results=[SECRET])
        assert (await client.job("q", first.id)).result == SECRET
        await client.nack("q", [second.receipt], reason=SECRET, delay_seconds=0)
        await client.reject("q", [third.receipt], reason=SECRET)
        operations = [Ack("q", [fourth.receipt], [SECRET]), Nack("q", [fifth.receipt], 0, SECRET)]
        await client.transact(operations)
        [dead] = (await client.queue("dead").peek()).messages
        assert dead.dead_letter is not None
        assert (dead.body, dead.dead_letter.reason) == (letter, f"rejected: {SECRET}")
        async for delivery in queue.consume():
            assert delivery.nack_reason == SECRET
            await delivery.report(SECRET)
            await delivery.transact([Enqueue("q", [new])], result=SECRET)
            break
        async for delivery in queue.consume():
            with pytest.raises(ZeroDivisionError, match=SECRET):
                async with delivery:
                    raise ZeroDivisionError(SECRET)
            break
        await client.release("q", [sixth.receipt])
    assert not [
        request for request in requests if SECRET.encode() in request or SECRET.encode().hex().encode() in request
    ]


def _nothing(_: str) -> None: ...


@pytest.mark.sweep
@pytest.mark.parametrize("body", [b"\0\1", b"", bytearray(b"a"), None, "", 5, 2**70, 0.5, {"1": [None]}, "ä\0", MARK])
async def test_a_body_comes_back_as_without_a_codec(node: Node, body: Any) -> None:
    async with client_with(node) as client:
        await client.queue("q").enqueue(body)
        [message] = await client.lease("q")
        assert (message.body, type(message.body)) == (body, bytes if isinstance(body, bytearray) else type(body))


async def test_a_stream_encodes_and_decodes(node: Node) -> None:
    async with client_with(node) as client, client_with(node, None) as reader, client.stream() as stream:
        await stream.enqueue("q", NewMessage(body=SECRET))
        [seen] = (await reader.queue("q").peek()).messages
        assert isinstance(seen.body, bytes)
        assert seen.body.startswith(MARK.encode())
        subscription = await stream.subscribe("q", credit=1)
        assert (await anext(aiter(subscription))).body == SECRET


async def test_the_nodes_count_encoded_reasons_as_one(node: Node) -> None:
    async with client_with(node) as client:
        await client.define_queue("q", {"dead_letter_queue": "dead"})
        await client.enqueue("q", [NewMessage(body=1)] * 3)
        for number, message in enumerate(await client.lease("q", max=3)):
            await client.reject("q", [message.receipt], reason=f"no letter {number}")
        [reason] = (await client.reasons("dead")).reasons
        assert (reason.reason, reason.count) == ("no letter 0", 3)


async def test_a_long_reason_is_cut_to_what_fits(node: Node) -> None:
    async with client_with(node) as client:
        await client.queue("q").enqueue(1)
        async for delivery in client.queue("q").consume():
            await delivery.nack(reason="x" * 5000, delay_seconds=0)
            break
        reason = (await client.queue("q").peek()).messages[0].nack_reason
        assert reason is not None
        assert reason == "x" * len(reason)
        assert len(reason) > 200


async def test_a_worker_reads_new_and_old_keys_and_plain_messages(node: Node) -> None:
    got = []
    for codec in (None, Encrypted(OLD), CODEC):
        async with client_with(node, codec) as client:
            await client.queue("letters").enqueue(Letter(SECRET))
    worker = Worker(node.url, codec=Encrypted(NEW, OLD))

    @worker.handler("letters")
    async def read(letter: Letter) -> None:
        got.append(letter)

    await worker.run(until_empty=True)
    assert got == [Letter(SECRET)] * 3


@pytest.mark.sweep
async def test_results_of_parts_and_following_messages_reach_their_handlers(node: Node) -> None:
    got: list[Any] = []
    worker = Worker(node.url, codec=CODEC)

    @worker.handler("pages", result_seconds=60)
    def count(page: str) -> Letter:
        return Letter(page, len(page))

    @worker.handler("books")
    def finish(book: str, delivery: SyncDelivery) -> str:
        got.append((book, delivery.results()))
        return book

    @worker.handler("notes")
    async def note(text: str, delivery: Delivery) -> None:
        got.append(text)

    async with client_with(node) as client:
        after = finish.message("Faust", then=note.with_result())
        async with client.batch("faust", then=after) as batch:
            page = await asyncio.to_thread(lambda: count.enqueue("Nun", batch=batch.name))
        await worker.run(until_empty=True)
        assert got == [("Faust", [{"text": "Nun", "pages": 3}]), "Faust"]
        assert await asyncio.to_thread(count.result, page.id) == Letter("Nun", 3)
        assert await batch.results() == [{"text": "Nun", "pages": 3}]
    async with client_with(node, None) as reader:
        with pytest.raises(ValueError, match="give this client the codec and the key"):
            await reader.batch("faust").results()


@pytest.mark.sweep
@pytest.mark.parametrize(("codec", "why"), [(None, "has no codec"), (Encrypted(OLD), "raised InvalidToken")])
async def test_a_worker_without_the_key_leaves_messages_in_the_queue(
    node: Node, codec: Any, why: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(consumer, "UNDECODABLE_DELAY_SECONDS", 3600.0)
    worker = Worker(node.url, codec=codec)

    @worker.handler("letters", retries=0, dead_letter_queue="dead")
    async def read(letter: dict[str, Any]) -> None:
        raise Rejected("it must not come here")

    async with client_with(node) as client:
        await client.enqueue("letters", [NewMessage(body={"text": SECRET}, group="ada")] * 3)
        running = asyncio.create_task(worker.run(signals=False))
        await until(lambda: any("cannot decode" in text for text in caplog.messages))
        while (await client.stats("letters"))["delayed"] < 3:
            await asyncio.sleep(0.01)
        worker.stop()
        await running
        messages = (await client.queue("letters").peek(state="delayed")).messages
        assert [(message.failures, message.body) for message in messages] == [(0, {"text": SECRET})] * 3
    [line] = [record for record in caplog.records if "cannot decode" in record.message]
    assert line.levelno == logging.WARNING
    assert "cannot decode messages of letters: " in line.message
    assert why in line.message
    assert any(f"is {message.id}, which can block its group" in line.message for message in messages)


@pytest.mark.sweep
async def test_a_failed_job_says_why(node: Node) -> None:
    worker = Worker(node.url, codec=CODEC)

    @worker.handler("letters", result_seconds=60, dead_letter_queue="dead")
    async def read(letter: str) -> None:
        raise Rejected(SECRET)

    sent = await read.enqueue("a")
    await worker.run(until_empty=True)
    with pytest.raises(JobFailed, match=f"rejected: {SECRET}"):
        await read.result(sent.id)


async def test_limits_count_the_encoded_size(node: Node) -> None:
    limit = node.limits.body_bytes
    async with client_with(node, None) as client:
        await client.queue("q").enqueue("x" * (limit - 100))
    async with client_with(node) as client:
        with pytest.raises(Refused, match="A body has at most"):
            await client.queue("q").enqueue("x" * (limit - 100))
        async for delivery in client.queue("q").consume():
            with pytest.raises(ValueError, match="bytes after it was encoded, and may have 65,536"):
                await delivery.ack(result="x" * 60_000)
            await delivery.ack()
            break


def test_a_recorder_shows_what_the_program_enqueues() -> None:
    with Recorder() as recorder, Client("http://127.0.0.1:1", codec=CODEC) as client:
        client.queue("letters").enqueue(Letter(SECRET))
        assert recorder.messages[0].body == {"text": SECRET, "pages": 1}


def test_a_codec_needs_both_methods() -> None:
    with pytest.raises(TypeError, match=r"no method `encode`, which takes and returns bytes"):
        Client("http://127.0.0.1:1", codec=Fernet(NEW))  # type: ignore[arg-type]


class Broken(Encrypted):
    def encode(self, data: bytes) -> Any:
        return super().encode(data).decode()


async def test_nothing_is_sent_if_the_codec_fails(node: Node) -> None:
    async with client_with(node, Broken(NEW)) as client:
        with pytest.raises(TypeError, match="`encode` of the codec must return bytes, not str"):
            await client.queue("q").enqueue(SECRET)
        assert await client.queues() == []


@pytest.mark.parametrize("has_body_filter", [True, False])
async def test_a_filter_that_cannot_read_encoded_bodies_is_reported_once(
    node: Node, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, has_body_filter: bool
) -> None:
    monkeypatch.setattr("raftq.client.producing.dropped_message_warnings.CHECK_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr("raftq.client.producing.dropped_message_warnings.CHECK_TIMEOUT_SECONDS", None)
    by_country: Any = {"country": ["de"]}
    async with client_with(node) as client:
        await client.define_topic("orders")
        await client.subscribe("orders", "all")
        await client.subscribe("orders", "germany", {"$body": by_country} if has_body_filter else by_country)
        for _ in range(2):
            await client.publish("orders", [NewMessage(body={"country": "de"})])
    assert caplog.text.count("the subscriptions of germany have such a filter") == has_body_filter


@pytest.mark.parametrize("codec", [None, Encrypted(OLD)])
async def test_a_signal_that_cannot_be_decoded_does_not_pass_for_an_approval(node: Node, codec: Any) -> None:
    async with client_with(node) as sender, client_with(node, codec) as other:
        await other.enqueue("refunds", [NewMessage(body=1, wait_for="approved", delay_seconds=60)])
        await sender.signal("refunds", "approved", False)
        assert (await sender.peek("refunds")).messages[0].signal is (await sender.signals("refunds"))[0].value is False
        messages = [*(await other.peek("refunds")).messages, *await other.lease("refunds")]
        for value in messages[0].signal, messages[1].signal, (await other.signals("refunds"))[0].value:
            with pytest.raises(ValueError, match="the value of the signal is encoded"):
                bool(value)
