"""`aenqueue`, `enqueue_many` and `message` of a handler, and what `help()` shows of them."""

import asyncio
import inspect
import pickle
import pydoc
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from raftq import AsyncClient, NewMessage, Refused, Schedule, Worker, outbox
from raftq.testing import Recorder
from tests.client.fake_nodes import Node
from tests.worker.memory_worker import drain, with_memory_node


@dataclass
class Mail:
    to: str


@pytest.fixture
def send(node: Node) -> Any:

    @Worker(node.url).handler("mails", kind="mail")
    def send(mail: Mail) -> None: ...

    return send


async def recipients(client: AsyncClient, state: str = "ready") -> list[str]:
    return [message.body["to"] for message in (await client.peek("mails", state=state)).messages]


async def test_async_code_enqueues_for_a_handler_that_is_not_async(send: Any, client: AsyncClient) -> None:
    first = await send.aenqueue(Mail("ada"), dedup_id="a")
    assert (await send.aenqueue(body=Mail("ada"), dedup_id="a")).id == first.id
    await send.aenqueue_many([Mail("bob")])
    assert await recipients(client) == ["ada", "bob"]
    with pytest.raises(TypeError, match="does not fit"):
        await send.aenqueue(7)
    with pytest.raises(RuntimeError, match=r"await handler.aenqueue_many\(bodies\)"):
        send.enqueue_many([Mail("eve")])


async def test_enqueue_many_stores_all_bodies_with_the_kind_and_the_options(send: Any, client: AsyncClient) -> None:
    enqueued = await asyncio.to_thread(send.enqueue_many, map(Mail, ["ada", "bob"]), group="acme")
    stored = (await client.peek("mails")).messages
    assert [(one.id, one.group, one.attributes["kind"]) for one in stored] == [
        (one.id, "acme", "mail") for one in enqueued
    ]
    assert await send.aenqueue_many([]) == []


async def test_enqueue_many_stores_nothing_if_one_message_is_wrong(send: Any, client: AsyncClient) -> None:
    await client.define_queue("mails")
    ada = Mail("ada")
    other = Worker().handler("other")(lambda: None)
    for bodies, options, error, text in [
        ([ada, 7], {}, TypeError, "does not fit"),
        ({"to": "ada"}, {}, TypeError, "a list of bodies"),
        (ada, {}, TypeError, "a list of bodies"),
        ([ada], {"dedup_id": "a"}, TypeError, r"pass send.message\(body, dedup_id=...\)"),
        ([NewMessage(body=ada)], {}, TypeError, "takes no NewMessage"),
        ([ada], {"then": "other"}, TypeError, "then takes messages.* not 'other'"),
        ([ada, other.message()], {}, ValueError, "for the queue other"),
        ([send.message(ada, when="failed")], {}, ValueError, "pass it in `then`"),
        ([ada] * 1001, {}, Refused, "A request takes at most 1,000"),
    ]:
        with pytest.raises(error, match=text):
            await send.aenqueue_many(bodies, **options)
    assert await recipients(client) == []


@pytest.mark.sweep
async def test_a_message_takes_the_options_of_enqueue(send: Any, client: AsyncClient) -> None:
    unique = send.message(Mail("ada"), dedup_id="a", dedup_until="done")
    later = send.message(Mail("bob"), eta=datetime.now(UTC) + timedelta(hours=1), replace_key="b")
    await send.aenqueue_many([unique, later])
    await client.queue("mails").enqueue_many([unique, later])
    await client.transact([unique, later])
    assert (await recipients(client), await recipients(client, "delayed")) == (["ada"], ["bob"])
    nightly = Schedule(cron="30 2 * * *", message=send.message(Mail("eve"), dedup_until="done"))
    assert (await client.define_schedule("nightly", nightly))["message"]["dedup_until"] == "done"


def test_enqueue_many_of_an_async_handler_sends_at_once_without_an_event_loop(raftq_recorder: Recorder) -> None:
    @Worker().handler("numbers")
    async def count(number: int) -> None: ...

    enqueued = count.enqueue_many(range(2))
    assert [message.body for message in raftq_recorder.messages] == [0, 1]
    assert [one.id for one in asyncio.run(enqueued)] == [message.id for message in raftq_recorder.messages]
    assert inspect.iscoroutinefunction(count.enqueue)
    assert inspect.iscoroutinefunction(count.aenqueue)


@pytest.mark.parametrize("name", ["enqueue", "aenqueue", "enqueue_many", "aenqueue_many", "message", "with_result"])
def test_help_shows_the_options_of_a_method(name: str) -> None:
    @Worker().handler("mails")
    def send(mail: Mail) -> None: ...

    method = getattr(send, name)
    parameters = inspect.signature(method).parameters
    assert parameters["delay_seconds"].default is None
    assert ("when" in parameters) == (name in ("message", "with_result"))
    assert "body" not in parameters or parameters["body"].annotation is Mail
    shown = pydoc.render_doc(method)
    assert "for send" in shown
    assert "delay_seconds" in shown
    assert "partial" not in shown


def test_the_outbox_needs_no_body_for_a_handler_that_takes_none(raftq_recorder: Recorder) -> None:
    worker = Worker()

    @worker.handler("reports")
    def report() -> None: ...

    @worker.handler("mails")
    def send(mail: Mail) -> None: ...

    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(";".join(outbox.statements("sqlite")))
        outbox.enqueue(connection, report, priority=1)
        with pytest.raises(TypeError, match="takes one body, not 0"):
            outbox.enqueue(connection, send)
    assert [(message.queue, message.body) for message in raftq_recorder.messages] == [("reports", None)]


async def test_the_options_of_enqueue_many_apply_to_messages_without_their_own(send: Any, client: AsyncClient) -> None:
    soon = datetime.now(UTC) + timedelta(hours=1)
    messages = [
        send.message(Mail("ada"), dedup_id="a"),
        send.message(Mail("bob"), dedup_id="b", group="vip", attributes={"language": "de"}, eta=soon),
    ]
    for _ in range(2):  # as when a job that fills a batch runs again
        async with client.batch("letters") as batch:
            shared = {"batch": batch, "group": "all", "attributes": {"language": "en"}, "delay_seconds": 600}
            await send.aenqueue_many(messages, **shared)
    stored = (await client.peek("mails", state="delayed")).messages
    assert [(one.group, one.attributes["language"], one.attributes["kind"]) for one in stored] == [
        ("all", "en", "mail"),
        ("vip", "de", "mail"),
    ]
    assert len((await batch.pending()).parts) == 2


@pytest.mark.parametrize("when", ["failed", "always"])
def test_an_error_callback_that_takes_the_result_must_take_none(send: Any, when: Any) -> None:
    @Worker().handler("cleanups")
    def clean_up(path: str | None) -> None: ...

    assert clean_up.with_result(when=when).when == when
    with pytest.raises(TypeError, match="a step that fails has no result"):
        send.with_result(when=when)


class Report:
    @property
    def results(self):
        return ["own"]

    def __call__(self, number: int) -> int:
        return number

    def send(self, number: int) -> int:
        return number


@pytest.mark.parametrize("result_seconds", [None, 60])
def test_a_callable_object_keeps_its_read_only_property(result_seconds):
    report = Report()
    handler = Worker().handler("reports", result_seconds=result_seconds)(report)
    assert handler is report
    assert handler.results == ["own"]
    assert handler.message(1).queue == "reports"
    assert callable(handler.cancel)


def test_a_registered_bound_method_is_pickled_and_compared_like_the_method():
    report = Report()
    handler = Worker().handler("reports")(report.send)
    assert pickle.loads(pickle.dumps(handler))(7) == 7
    assert handler == report.send
    assert hash(handler) == hash(report.send)


def test_a_wrapper_that_forwards_attributes_but_not_their_deletion_can_be_a_handler():
    def double(number: int) -> int:
        return 2 * number

    class Wrapper:
        def __getattr__(self, name):
            return getattr(double, name)

        def __setattr__(self, name, value):
            setattr(double, name, value)

        def __call__(self, number: int) -> int:
            return double(number)

    handler = Worker().handler("numbers")(Wrapper())
    assert handler(2) == 4
    assert handler.message(1).queue == "numbers"


def test_a_callable_object_keeps_its_own_list_of_results():
    class Collector:
        def __init__(self):
            self.results = []

        def __call__(self, number: int) -> None:
            self.results.append(number)

    handler = Worker().handler("numbers")(Collector())
    handler(1)
    assert handler.results == [1]


@with_memory_node
async def test_an_object_with_an_async_call_runs_in_the_event_loop_of_a_worker_with_processes(client):
    numbers = []

    class Collector:
        async def __call__(self, number: int) -> None:
            numbers.append(number)

    worker = Worker(client, processes=1, retries=0, dead_letter_queue="dead")
    worker.handler("numbers")(Collector())
    await client.queue("numbers").enqueue(1)
    await drain(worker)
    assert numbers == [1]
