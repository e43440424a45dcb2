"""The worker's client, `enqueue` of its handlers, and its hooks."""

import asyncio
import inspect
import os
import re
import socket
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from raftq.client.client import AsyncClient
from raftq.client.connection.request_retries import Patience
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import Unavailable
from raftq.client.models import EnqueuedMessage
from raftq.client.sync import SyncDelivery
from raftq.testing.recorder import Recorder
from raftq.worker.worker import Worker
from tests.client.fake_nodes import Node
from tests.worker.helpers import QUEUE


@pytest.mark.sweep
async def test_handlers_enqueue_for_each_other(client: AsyncClient) -> None:
    worker, seen = Worker(client), []

    @worker.handler("first")
    async def first(body: str) -> None:
        assert worker.client is client
        await second.enqueue(body + " second")

    @worker.handler("second")
    async def second(body: str) -> None:
        await asyncio.to_thread(third.enqueue, body + " third", attributes={"k": "v"})

    @worker.handler("third")
    def third(delivery: Delivery) -> None:
        seen.append((delivery.body, delivery.attributes.get("k")))
        if delivery.body != "end":
            third.enqueue("end")

    await first.enqueue("first")
    await worker.run(signals=False, until_empty=True)
    assert seen == [("first second third", "v"), ("end", None)]


@pytest.mark.sweep
async def test_a_program_that_imports_a_handler_enqueues_for_it(node: Node) -> None:
    worker, seen = Worker(node.url), []

    @worker.handler("async")
    async def in_the_loop(body: str) -> None:
        seen.append(body)

    @worker.handler("plain")
    def plain(body: str) -> None:
        seen.append(body)

    await in_the_loop.enqueue("a", priority=1)
    with pytest.raises(RuntimeError, match=r"await handler.aenqueue\(body\)"):
        plain.enqueue("b")
    await asyncio.to_thread(plain.enqueue, "b")
    await in_the_loop("called")
    await worker.run(signals=False, until_empty=True)
    assert seen[0] == "called"
    assert sorted(seen[1:]) == ["a", "b"]


async def test_an_async_handler_enqueues_once_where_no_event_loop_runs(node: Node, client: AsyncClient) -> None:
    worker = Worker(node.url)

    @worker.handler(QUEUE)
    async def work(body: str) -> None: ...

    def view() -> EnqueuedMessage:
        asyncio.run(work.enqueue("awaited"))
        return work.enqueue("dropped")  # type: ignore[return-value]

    enqueued: Any = await asyncio.to_thread(view)
    answers = [await enqueued, *await asyncio.gather(enqueued, enqueued)]
    messages = (await client.peek(QUEUE)).messages
    assert [message.body for message in messages] == ["awaited", "dropped"]
    assert answers == [EnqueuedMessage(id=messages[1].id)] * 3
    assert enqueued.id == messages[1].id


async def test_enqueue_of_an_async_handler_is_a_coroutine_function(node: Node, client: AsyncClient) -> None:
    worker = Worker(node.url)

    @worker.handler(QUEUE)
    async def work(number: int) -> None: ...

    assert inspect.iscoroutinefunction(work.enqueue)
    coming = work.enqueue(0)
    assert inspect.iscoroutine(coming)
    await asyncio.gather(coming, asyncio.create_task(work.enqueue(1)), partial(work.enqueue, 2, priority=1)())
    assert {message.body for message in (await client.peek(QUEUE)).messages} == {0, 1, 2}


@pytest.mark.sweep
async def test_a_handler_in_a_thread_may_return_what_an_async_one_has_enqueued(node: Node, client: AsyncClient) -> None:
    worker = Worker(node.url)

    @worker.handler("first")
    def first(body: str) -> Any:
        return second.enqueue(body)

    @worker.handler("second")
    async def second(body: str) -> None: ...

    await client.queue("first").enqueue("a")
    await worker.run(signals=False, until_empty=True, queues=["first"])
    assert [message.body for message in (await client.peek("second")).messages] == ["a"]


async def test_handlers_of_a_worker_with_an_async_client_enqueue_from_other_threads(
    node: Node, client: AsyncClient
) -> None:
    worker = Worker(AsyncClient(node.url))

    @worker.handler(QUEUE)
    def plain(body: str) -> None: ...

    @worker.handler("other")
    async def waiting(body: str) -> None: ...

    for handler, queue in ((plain, QUEUE), (waiting, "other")):
        await asyncio.to_thread(handler.enqueue, "a")
        assert [message.body for message in (await client.peek(queue)).messages] == ["a"]
    with pytest.raises(RuntimeError, match="only while the worker runs"):
        _ = worker.client


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system does not fork")
@pytest.mark.parametrize("kind", ["def", "async def"])
async def test_a_process_that_a_handler_forks_can_enqueue_but_not_settle(
    node: Node, client: AsyncClient, kind: str
) -> None:
    """The worker is a separate process, since a fork copies the event loop of the test."""
    program = f"""
import asyncio, os, signal
from raftq import Worker
worker = Worker({node.url!r})

@worker.handler("later")
def later(body): ...

@worker.handler("jobs")
{kind} fork(delivery):
    if child := os.fork():
        os.waitpid(child, 0)
    else:
        signal.alarm(60)  # ends the child if it hangs
        try:
            later.enqueue("from the child")
            delivery.ack()
        except RuntimeError as error:
            later.enqueue(str(error))
        finally:
            os._exit(0)
    worker.stop()

asyncio.run(worker.run())
"""
    await client.queue("jobs").enqueue("a")
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program)
    try:
        assert await asyncio.wait_for(process.wait(), 90) == 0
    finally:
        if process.returncode is None:
            process.kill()
    assert [message.body for message in (await client.peek("later")).messages] == [
        "from the child",
        "a delivery can be settled only in the process of its worker",
    ]


def test_an_enqueue_is_as_patient_as_its_worker() -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        worker = Worker(f"http://127.0.0.1:{closed.getsockname()[1]}", patience=Patience(timeout_seconds=0))
        worker.handler(QUEUE)(plain := lambda _: None)
        with pytest.raises(Unavailable):
            plain.enqueue(1)  # type: ignore[attr-defined]


def test_the_patience_of_a_client_is_not_overruled(client: AsyncClient) -> None:
    with pytest.raises(ValueError, match="the patience of your AsyncClient"):
        Worker(client, patience=Patience())


@pytest.mark.parametrize("name", ["delay", "apply_async", "send"])
def test_the_words_of_other_libraries_name_enqueue(name: str) -> None:
    @Worker().handler(QUEUE)
    def work(_: Delivery) -> None: ...

    with pytest.raises(AttributeError, match=rf"work has no {name}\(\): write work.enqueue\(body\)"):
        getattr(work, name)(1, countdown=3)


@dataclass
class Letter:
    to: str


@pytest.mark.parametrize(
    ("body", "says"),
    [
        ("ada", "Expected `object`, got `str`"),
        (Letter(to=7), r"Expected `str`, got `int` - at `\$.to`"),  # type: ignore[arg-type]
        ({"two": "ada"}, "missing required field `to`"),
    ],
)
async def test_a_body_that_the_worker_would_reject_is_not_enqueued(
    raftq_recorder: Recorder, body: Any, says: str
) -> None:
    worker = Worker()

    @worker.handler("sent")
    async def send(letter: Letter) -> None: ...

    @worker.handler("written")
    def write(letter: Letter, delivery: Delivery) -> None: ...

    with pytest.raises(TypeError, match=rf"^send takes Letter, and this body does not fit: .*{says}"):
        await send.enqueue(body)
    with pytest.raises(TypeError, match=says):
        await asyncio.to_thread(write.enqueue, body)
    await send.enqueue(Letter("ada"))
    assert [message.body for message in raftq_recorder.messages] == [{"to": "ada"}]


def test_a_handler_that_needs_no_body_gets_none(raftq_recorder: Recorder) -> None:
    worker, done = Worker(), list[str]()

    @worker.handler("clean")
    def clean() -> None:
        done.append("clean")

    @worker.handler("look")
    def look(delivery: SyncDelivery) -> None:
        done.append(f"look {delivery.body}")

    clean.enqueue(then=look.message())
    look.enqueue()
    with pytest.raises(TypeError, match="clean takes no body, and this body does not fit"):
        clean.enqueue(7)  # type: ignore[call-overload]
    raftq_recorder.work(worker)
    assert sorted(done) == ["clean", "look None", "look None"]


async def test_a_body_that_a_middleware_may_change_is_not_checked(raftq_recorder: Recorder) -> None:
    worker = Worker()

    @worker.handler("letters")
    async def send(letter: Letter) -> None: ...

    @worker.middleware
    async def decrypt(delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None: ...

    await send.enqueue(b"\xff")  # type: ignore[arg-type]
    assert [message.body for message in raftq_recorder.messages] == [b"\xff"]


@pytest.mark.parametrize(
    ("given", "options", "says"),
    [
        (("cat.png", 100), {}, "takes one body, not 2: put all values into one body, such as a dataclass"),
        ((), {"args": ["cat.png", 100]}, "has no args: put all values into one body"),
        (("cat.png",), {"countdown": 60}, "has no countdown: write delay_seconds=60"),
        (("cat.png",), {"expires": 60}, "has no expires: write expires_seconds=60"),
        (("cat.png",), {"queue": "other"}, "has no queue: the handler names its queue"),
        (("cat.png",), {"delay": 60}, "has no delay: it takes attributes, group, priority, delay_seconds, "),
    ],
)
def test_the_arguments_of_other_libraries_name_what_to_write(
    given: tuple[Any, ...], options: dict[str, Any], says: str
) -> None:
    @Worker().handler(QUEUE)
    def work(name: str) -> None: ...

    with pytest.raises(TypeError, match=re.escape(f"work.enqueue() {says}")):
        work.enqueue(*given, **options)


async def test_a_function_of_two_queues_has_no_enqueue() -> None:
    worker = Worker()

    @worker.handler("a")
    @worker.handler("b")
    async def both(body: str) -> None: ...

    with pytest.raises(ValueError, match="both handles several queues"):
        await both.enqueue("x")


async def test_a_transport_is_not_used_in_other_threads(client: AsyncClient) -> None:
    worker = Worker(AsyncClient("http://127.0.0.1:1", transport=client._transport))

    @worker.handler(QUEUE)
    def plain(body: str) -> None: ...

    with pytest.raises(RuntimeError, match="give the worker URLs"):
        await asyncio.to_thread(plain.enqueue, "a")


@pytest.mark.sweep
async def test_hooks_run_before_the_first_message_and_after_the_last(client: AsyncClient) -> None:
    worker, seen = Worker(client), []
    worker.handler(QUEUE)(lambda delivery: seen.append(delivery.body))

    @worker.on_start
    async def begin() -> None:
        await worker.client.queue(QUEUE).enqueue("message")
        seen.append("begin")

    worker.on_start(lambda: seen.append("plain"))
    worker.on_stop(lambda: seen.append("end"))
    await worker.run(signals=False, until_empty=True)
    assert seen == ["begin", "plain", "message", "end"]


async def test_a_hook_that_raises_ends_the_worker_before_it_takes_a_message(client: AsyncClient) -> None:
    worker, seen = Worker(client), []
    worker.handler(QUEUE)(seen.append)
    await client.queue(QUEUE).enqueue(1)

    @worker.on_start
    def begin() -> None:
        raise ConnectionError("no database")

    worker.on_stop(lambda: seen.append("end"))
    with pytest.raises(ConnectionError, match="no database"):
        await worker.run(signals=False)
    assert seen == ["end"]


async def test_all_on_stop_functions_run_before_the_first_error_is_raised(client: AsyncClient) -> None:
    worker, seen = Worker(client), []
    worker.handler(QUEUE)(lambda _: None)

    @worker.on_stop
    async def first() -> None:
        raise ConnectionError("first")

    @worker.on_stop
    def second() -> None:
        raise asyncio.CancelledError("second")

    worker.on_stop(lambda: seen.append("last"))
    with pytest.raises(ConnectionError, match="first"):
        await worker.run(signals=False, until_empty=True)
    assert seen == ["last"]


TYPED = """
import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from raftq import Delivery, SyncDelivery, Worker

worker = Worker()

class Order: ...

@worker.handler("a")
def plain(order: Order, dry: bool = False) -> int:
    return 1

@worker.handler("b")
async def both(delivery: Delivery, order: Order) -> None: ...

@worker.handler("c")
def bare(delivery: SyncDelivery) -> None:
    delivery.ack()

@worker.lifespan
async def shared() -> AsyncIterator[int]:
    yield 1

@worker.lifespan
@contextmanager
def pool() -> Iterator[str]:
    yield "pool"

def plain_code() -> str:
    both.enqueue(Order())
    both.aenqueue(Order())  # wrong
    return both.enqueue(Order()).id + both.enqueue_many([Order()])[0].id

async def main() -> None:
    asyncio.create_task(both.enqueue(Order()))
    number: int = plain(order=Order(), dry=True)
    plain.enqueue(Order(), delay_seconds=number)
    await both.enqueue(Order())
    bare.enqueue({"any": "body"})
    (await plain.aenqueue(Order(), dedup_id="a")).id
    plain.enqueue_many([Order(), plain.message(Order(), dedup_id="a")])[0].id
    (await both.enqueue_many([Order()], priority=1))[0].id
    await plain.aenqueue_many(Order() for _ in range(3))
    (await worker.client.stats("a"))["totals"]["acked"] + 1
    (await worker.client.stats("a"))["waiting"]  # wrong
    await plain.aresult("1-0-1") + 1
    (await plain.aresults(["1-0-1"]))[0].upper()  # wrong
    shared.value + len(pool.value)
    shared.value.upper()  # wrong
    pool.value + 1  # wrong
    await plain.aenqueue("x")  # wrong
    plain.enqueue_many(["x"])  # wrong
    plain.enqueue("x")  # wrong
    await both.enqueue(3)  # wrong
    plain.enqueue(Order(), delay="x")  # wrong
"""


@pytest.mark.slow
def test_type_checkers_know_what_a_handler_takes(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", str(program)]
    said = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[3]).stdout
    wrong = [number for number, line in enumerate(TYPED.splitlines(), 1) if "# wrong" in line]
    assert sorted({int(line.split(":")[1]) for line in said.splitlines() if ": error:" in line}) == wrong, said


def test_a_hook_that_needs_arguments_is_refused() -> None:
    with pytest.raises(TypeError, match=r"@worker\.on_start decorates a function without parameters"):
        Worker().on_start(lambda worker: None)  # type: ignore[misc, arg-type]
