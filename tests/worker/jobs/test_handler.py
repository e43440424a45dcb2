"""A message is acked only if its work ran and returned. Everything else is one failure of the message."""

import asyncio
import functools
import gc
import inspect
import logging
import sys
import threading
import warnings
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import msgspec
import pytest

from raftq.client.client import AsyncClient
from raftq.client.consuming.delivery import Delivery
from raftq.client.errors import LeaseLost
from raftq.client.models import NewMessage
from raftq.client.sync import SyncDelivery
from raftq.client.transactions import Enqueue
from raftq.worker.calls import unawaited_coroutines
from raftq.worker.failures import failure_log
from raftq.worker.worker import Worker
from tests.client.consuming.helpers import for_ever
from tests.client.fake_nodes import Node
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    """An ordinary decorator."""

    @functools.wraps(function)
    def wrapper(*given: Any) -> Any:
        return function(*given)

    return wrapper


async def test_an_async_handler_below_a_plain_decorator_is_awaited(client: AsyncClient) -> None:
    worker, done = Worker(client), []

    @worker.handler(QUEUE, dead_letter_queue="dead")
    @logged
    async def pay(delivery: Delivery) -> None:
        if delivery.body == "no":
            await delivery.reject(reason="no money")
        done.append(delivery.body)

    await enqueued(client, "yes", "no")
    await worker.run(signals=False, until_empty=True)
    assert sorted(done) == ["no", "yes"]
    assert worker.counts.ended == {(QUEUE, "acked"): 1, (QUEUE, "settled"): 1}


async def test_the_worker_waits_for_a_future_that_a_handler_returns(client: AsyncClient) -> None:
    worker, free = Worker(client), threading.Event()
    with ThreadPoolExecutor() as pool:
        worker.handler(QUEUE)(lambda _: pool.submit(free.wait))
        await enqueued(client, 1)
        async with at_work(worker):
            await until(lambda: worker.counts.in_hand[QUEUE])
            assert (await client.stats(QUEUE))["leased"] == 1
            free.set()
            await until(lambda: worker.counts.ended[QUEUE, "acked"])


async def failed(client: AsyncClient, worker: Worker, body: Any = 1) -> str:
    """Return the reason of the dead letter. The worker must also handle another message."""
    await client.queue("next").enqueue("x")
    worker.handler("next")(lambda _: None)
    await enqueued(client, body)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 90)
    assert worker.counts.ended == {(QUEUE, "rejected"): 1, ("next", "acked"): 1}
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    return letter.dead_letter.reason.removeprefix("rejected: ")


class Unprintable(Exception):
    def __str__(self) -> str:
        raise ValueError("no text")


class UnprintableAtAll(Exception):
    def __str__(self) -> str:
        raise SystemExit

    __repr__ = __str__


class Abort(BaseException):
    pass


def raises(error: BaseException) -> Callable[[Delivery], None]:
    def handler(_delivery: Delivery) -> None:
        raise error

    return handler


def raises_in_the_loop(error: BaseException) -> Callable[[Delivery], Awaitable[None]]:
    async def handler(_delivery: Delivery) -> None:
        raise error

    return handler


@pytest.mark.sweep
@pytest.mark.parametrize("how", [raises, raises_in_the_loop])
@pytest.mark.parametrize(
    ("error", "reason"),
    [
        # Python replaces it with a RuntimeError in the frame that awaits the handler, which is raftq's.
        pytest.param(StopIteration(), "StopIteration", marks=pytest.mark.plants_defects),
        (SystemExit(0), "SystemExit: 0"),
        (KeyboardInterrupt(), "KeyboardInterrupt"),
        (asyncio.CancelledError(), "CancelledError"),
        (TimeoutError(), "TimeoutError"),
        (Unprintable(), "Unprintable: (its __str__ raises)"),
        (UnprintableAtAll(), "UnprintableAtAll: (its __str__ raises)"),
        (Abort("stop"), "Abort: stop"),
        (GeneratorExit(), "GeneratorExit"),
        (RecursionError("too deep"), "RecursionError: too deep"),
        (
            ExceptionGroup("two", [Unprintable(), SystemError()]),
            "ExceptionGroup: SystemError; Unprintable: (its __str__ raises) (two)",
        ),
        (msgspec.ValidationError("of another service"), "ValidationError: of another service"),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, BaseException) else "",
)
async def test_every_exception_is_one_failure_and_one_line(
    client: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    how: Callable[..., Any],
    error: BaseException,
    reason: str,
) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)  # it asks each error for its text
    worker = Worker(client)
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(how(error))
    told = await failed(client, worker)
    assert told.endswith(reason) or (type(error) is StopIteration and told.endswith("coroutine raised StopIteration"))
    [line] = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert line.getMessage().rpartition(" (")[0] == f"message 2-0-1 of jobs, delivery 1 failed: {told}"


async def test_a_message_keeps_the_start_of_a_long_reason_as_valid_text(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.CRITICAL, "raftq.worker")  # pytest-xdist cannot send such a line
    worker = Worker(client)
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(raises(ValueError("\ud800" + "x" * 100_000)))
    assert (await failed(client, worker)).startswith("ValueError: ?xxx")


class Proxy:
    """Stands for another object, like those of Django and werkzeug."""

    @property
    def __class__(self) -> Any:
        raise LookupError("outside of a request")


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_handler_may_return_a_proxy_that_cannot_be_asked_for_its_type(
    client: AsyncClient, is_async: bool
) -> None:
    async def in_the_loop(_: Delivery) -> Any:
        return Proxy()

    worker = Worker(client)
    worker.handler(QUEUE)(in_the_loop if is_async else lambda _: Proxy())
    await enqueued(client, 1)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 90)
    assert worker.counts.ended == {(QUEUE, "acked"): 1}


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [True, False])
async def test_a_progress_that_cannot_be_written_is_an_error_of_its_handler_alone(
    client: AsyncClient, is_async: bool
) -> None:
    class Leaving:
        def model_dump(self, mode: str) -> None:
            raise SystemExit

    async def in_the_loop(delivery: Delivery) -> None:
        await delivery.report(Leaving())

    worker = Worker(client)
    handler: Any = in_the_loop if is_async else lambda delivery: delivery.report(Leaving())
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(handler)
    reason = await failed(client, worker)
    assert reason == "ValueError: the progress cannot be stored: Leaving cannot be converted: SystemExit"


async def test_a_handler_that_cancels_its_own_task_has_failed(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    async def cancel(_delivery: Delivery) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()
        await for_ever()

    assert await failed(client, worker) == "CancelledError"


async def test_a_handler_that_cancels_its_own_task_and_returns_has_done_its_work(client: AsyncClient) -> None:
    worker = Worker(client, concurrency=1)

    @worker.handler(QUEUE)
    async def cancel(_delivery: Delivery) -> None:
        task = asyncio.current_task()
        assert task is not None
        task.cancel()

    await enqueued(client, 1, 2)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 90)
    assert worker.counts.ended == {(QUEUE, "acked"): 2}


def numbers(_delivery: Delivery) -> Iterator[int]:
    yield 1


async def more_numbers(_delivery: Delivery) -> AsyncIterator[int]:
    yield 1


@pytest.mark.parametrize("function", [numbers, more_numbers])
def test_a_handler_with_a_yield_is_refused(function: Callable[..., Any]) -> None:
    with pytest.raises(TypeError, match="has a `yield`"):
        Worker().handler(QUEUE)(function)


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("returned", "kind"),
    [(numbers, "generator"), (more_numbers, "async_generator"), (lambda given: map(print, [given]), "map")],
)
async def test_work_that_was_returned_and_not_done_is_a_failure(
    client: AsyncClient, returned: Callable[..., Any], kind: str
) -> None:
    worker = Worker(client)
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(lambda delivery: returned(delivery))
    assert f"<lambda> returned a {kind}, whose work was not done" in await failed(client, worker)


async def test_a_delivery_method_that_was_not_awaited_is_a_failure(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    async def forget(delivery: Delivery) -> None:
        delivery.release()

    assert "Delivery.release' was never awaited" in await failed(client, worker)


def by_key(order):  # type: ignore[no-untyped-def]
    return order["to"]


def by_name(order):  # type: ignore[no-untyped-def]
    return order.to


@pytest.mark.sweep
@pytest.mark.parametrize("function", [by_key, by_name])
async def test_a_handler_that_uses_the_delivery_as_the_body_gets_an_explanation(
    client: AsyncClient, function: Callable[..., Any]
) -> None:
    worker = Worker(client)
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(function)
    said = await failed(client, worker)
    assert "this is the delivery, not its body" in said
    assert "as `order: dict`" in said


@pytest.mark.sweep
@pytest.mark.parametrize(
    "settle",
    [
        lambda delivery: delivery.nack(delay_seconds="5m"),
        lambda delivery: delivery.transact(Enqueue("next", [])),
        lambda delivery: delivery.transact([Enqueue("next", [NewMessage(body=object())])]),
    ],
)
async def test_a_settlement_with_a_wrong_argument_is_a_failure_and_settles_nothing(
    client: AsyncClient, settle: Callable[[Delivery], Awaitable[None]]
) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    async def work(delivery: Delivery) -> None:
        await settle(delivery)

    assert "TypeError" in await failed(client, worker)


async def test_settling_twice_names_the_first_time_as_the_cause(client: AsyncClient) -> None:
    await enqueued(client, 1)
    async for delivery in client.queue(QUEUE).consume():
        await delivery.nack(delay_seconds=60)
        with pytest.raises(LeaseLost, match="too late to ack it, it was settled before"):
            await delivery.ack()
        break


async def test_the_workers_client_is_refused_in_a_thread(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    def work(_: Delivery) -> None:
        worker.client.queue("next").enqueue(1)

    assert "worker.client is for async functions" in await failed(client, worker)


def test_a_class_is_refused_as_a_handler() -> None:
    with pytest.raises(TypeError, match="Counter is a class: decorate a function"):
        Worker().handler(QUEUE)(Counter)


def test_a_method_of_an_object_may_be_a_handler_of_several_queues() -> None:
    class Mailer:
        def send(self, delivery: Delivery) -> None: ...

    worker = Worker()
    for queue in ("a", "b"):
        worker.handler(queue)(Mailer().send)


class Mailer:
    def __init__(self) -> None:
        self.sent: list[str] = []

    def send(self, to: str) -> None:
        self.sent.append(to)

    async def send_async(self, to: str) -> None:
        self.sent.append(to)

    def send_many(self, addresses: list[str]) -> None:
        self.sent += addresses


@pytest.mark.parametrize("name", ["send", "send_async", "send_many"])
async def test_a_bound_method_gets_the_methods_of_a_handler(client: AsyncClient, name: str) -> None:
    worker, mailer = Worker(client), Mailer()
    method = getattr(mailer, name)
    register = worker.bulk_handler(QUEUE, size=10) if name == "send_many" else worker.handler(QUEUE)
    send = register(method)
    await send.aenqueue("ada")
    await worker.run(signals=False, until_empty=True)
    assert mailer.sent == ["ada"]
    assert (send.__name__, send.__self__) == (name, mailer)
    assert inspect.signature(send) == inspect.signature(method)
    assert inspect.iscoroutinefunction(send) == (name == "send_async")


def test_a_registered_method_can_be_called_and_registered_again() -> None:
    worker, mailer = Worker(), Mailer()
    send = worker.handler("a")(worker.handler("b")(mailer.send))
    send("ada")
    assert mailer.sent == ["ada"]
    with pytest.raises(ValueError, match="send handles several queues"):
        send.enqueue("bob")


async def charge() -> None: ...


async def forgets_in_the_loop(_: Delivery) -> None:
    charge()  # type: ignore[unused-coroutine]


def forgets_in_a_thread(_: Delivery) -> None:
    charge()  # type: ignore[unused-coroutine]


@pytest.mark.parametrize("function", [forgets_in_the_loop, forgets_in_a_thread])
async def test_a_coroutine_that_a_handler_did_not_await_is_a_failure_each_time(
    client: AsyncClient, function: Callable[..., Any]
) -> None:
    worker = Worker(client)
    worker.handler(QUEUE, retries=2, backoff_seconds=0, dead_letter_queue="dead")(function)
    await enqueued(client, 1)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 30)
    assert worker.counts.ended == {(QUEUE, "nacked"): 2, (QUEUE, "rejected"): 1}
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    assert "coroutine 'charge' was never awaited, so its work was not done" in letter.dead_letter.reason


async def test_a_task_that_a_handler_cancels_or_does_not_await_is_no_failure(client: AsyncClient) -> None:
    worker, tasks = Worker(client), []

    @worker.handler(QUEUE)
    async def work(_: Delivery) -> None:
        tasks.append(asyncio.create_task(charge()))
        asyncio.create_task(charge()).cancel()

    await enqueued(client, 1)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 30)
    assert worker.counts.ended == {(QUEUE, "acked"): 1}


@pytest.mark.sweep
def test_a_coroutine_of_another_task_that_is_collected_during_a_handler_is_no_failure() -> None:
    circle = list[Any]()
    gc.disable()  # else it may be collected before the handler runs
    try:
        circle += [circle, charge()]
        del circle
        with (
            pytest.warns(RuntimeWarning, match="never awaited"),
            unawaited_coroutines.detection_enabled(),
            unawaited_coroutines.raise_if_unawaited(),
        ):
            gc.collect()
    finally:
        gc.enable()


async def test_other_warnings_of_a_handler_are_shown_as_before(client: AsyncClient) -> None:
    worker = Worker(client)
    worker.handler(QUEUE)(lambda _: warnings.warn("old", DeprecationWarning, stacklevel=1))
    await enqueued(client, 1)
    with pytest.warns(DeprecationWarning, match="old"):
        await asyncio.wait_for(worker.run(signals=False, until_empty=True), 30)
    assert worker.counts.ended == {(QUEUE, "acked"): 1}


async def forgets(_delivery: Delivery, _proceed: Callable[[], Awaitable[None]]) -> None: ...


def only_calls(_delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
    proceed().close()  # type: ignore[attr-defined]


@pytest.mark.parametrize("middleware", [forgets, only_calls])
async def test_a_middleware_that_does_not_proceed_is_a_failure(client: AsyncClient, middleware: Any) -> None:
    worker, called = Worker(client), []
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead")(called.append)

    @worker.middleware
    async def only_jobs(delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
        await (middleware(delivery, proceed) or asyncio.sleep(0) if delivery.queue == QUEUE else proceed())

    assert "a middleware must `await proceed()`" in await failed(client, worker)
    assert called == []


async def test_a_middleware_may_settle_a_message_or_ignore_an_error(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.middleware
    async def decide(delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
        if delivery.body == "settle":
            await delivery.ack()
            return
        with suppress(LookupError):
            await proceed()

    worker.handler(QUEUE)(raises(LookupError()))
    await enqueued(client, "settle", "call")
    await worker.run(signals=False, until_empty=True)
    assert worker.counts.ended == {(QUEUE, "settled"): 1, (QUEUE, "acked"): 1}


def test_a_middleware_with_wrong_parameters_is_refused() -> None:
    with pytest.raises(TypeError, match="takes the delivery and `proceed`"):
        Worker().middleware(lambda delivery: None)  # type: ignore[type-var]


async def test_a_hanging_thread_is_abandoned_after_its_timeout(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker, free = Worker(client), threading.Event()
    # A timeout within the worker's short wait of 0.1 s can pass before the function starts.
    worker.handler(QUEUE, retries=0, dead_letter_queue="dead", timeout_seconds=0.15)(lambda _: free.wait())
    try:
        assert await failed(client, worker) == "TimeoutError: it took longer than timeout_seconds=0.15"
        assert "abandoned 1 running jobs" in caplog.text
    finally:
        free.set()


@pytest.mark.sweep
@pytest.mark.parametrize("kind", [Delivery, SyncDelivery])
@pytest.mark.parametrize(
    ("settle", "counted"),
    [
        (lambda delivery: delivery.ack(), "acked"),
        (lambda delivery: delivery.nack(delay_seconds=60), "nacked"),
        (lambda delivery: delivery.reject(reason="no"), "rejected"),
        (lambda delivery: (delivery.extend(), delivery.release()), "released"),
    ],
)
async def test_a_plain_handler_settles_with_plain_calls(
    client: AsyncClient, kind: type, settle: Callable[[Any], Any], counted: str
) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    worker = Worker(client, concurrency=1)

    def work(delivery: Any) -> None:
        assert isinstance(delivery, kind)
        settle(delivery)
        worker_loop.call_soon_threadsafe(worker.stop)

    worker_loop = asyncio.get_running_loop()
    work.__annotations__["delivery"] = kind
    worker.handler(QUEUE)(work)
    await enqueued(client, 1)
    await worker.run(signals=False)
    totals = (await client.stats(QUEUE))["totals"]
    assert totals[counted] >= 1
    assert totals["acked"] == (counted == "acked")


async def test_a_plain_handler_may_still_run_a_settlement_in_the_loop(client: AsyncClient) -> None:
    worker, loop = Worker(client), asyncio.get_running_loop()

    @worker.handler(QUEUE)
    def work(delivery: Delivery) -> None:
        asyncio.run_coroutine_threadsafe(delivery.extend(), loop).result()
        asyncio.run_coroutine_threadsafe(delivery.ack(), loop).result()

    await enqueued(client, 1)
    await worker.run(signals=False, until_empty=True)
    assert worker.counts.ended == {(QUEUE, "settled"): 1}


async def test_a_handler_may_use_its_delivery_in_a_with_statement(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("async", retries=0, dead_letter_queue="dead")
    async def in_the_loop(delivery: Delivery) -> None:
        async with delivery:
            assert delivery.body != "fail"

    @worker.handler("plain", retries=0, dead_letter_queue="dead")
    def plain(delivery: SyncDelivery) -> None:
        with delivery:
            assert delivery.body != "fail"

    for queue in ("async", "plain"):
        for body in ("fail", "work"):
            await client.queue(queue).enqueue(body)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 90)
    ended = {(queue, outcome): 1 for queue in ("async", "plain") for outcome in ("rejected", "settled")}
    assert worker.counts.ended == ended


async def test_a_delivery_acks_and_enqueues_in_one_transaction(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler("plain")
    def plain(delivery: SyncDelivery) -> None:
        done = delivery.transact([Enqueue("next", [NewMessage(body="plain")])])
        assert done.operations[1].messages

    @worker.handler("async")
    async def in_the_loop(delivery: Delivery) -> None:
        await delivery.transact([Enqueue("next", [NewMessage(body="async")])])

    for queue in ("plain", "async"):
        await client.queue(queue).enqueue(1)
    await worker.run(signals=False, until_empty=True)
    assert sorted(message.body for message in (await client.peek("next")).messages) == ["async", "plain"]
    assert worker.counts.ended == {("plain", "settled"): 1, ("async", "settled"): 1}


async def test_a_refused_transaction_does_not_settle_the_message(node: Node, client: AsyncClient) -> None:
    await client.define_queue("full", {"max_messages": 1})
    await client.queue("full").enqueue(0)
    await enqueued(client, 1)
    async for delivery in client.queue(QUEUE).consume():
        with pytest.raises(Exception, match="cannot be done") as refused:
            await delivery.transact([Enqueue("full", [NewMessage(body=1)])])
        assert not isinstance(refused.value, LeaseLost)
        assert not delivery.settling
        node.replica.later(31)
        with pytest.raises(LeaseLost, match="too late to ack it"):
            await delivery.transact([])
        break


@pytest.mark.sweep
async def test_many_equal_failures_are_counted(
    client: AsyncClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_log, "LINES_MAX", 3)
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 1})
    worker = Worker(client)

    @worker.handler(QUEUE)
    def work(body: int) -> None:
        raise ConnectionError(f"order {body}: the database is down")

    await enqueued(client, *range(8))
    await worker.run(signals=False, until_empty=True)
    lines = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert [line.exc_info is not None for line in lines] == [True, True, True, False]
    assert lines[-1].getMessage() == "5 more attempts in jobs failed with ConnectionError"


async def test_djangos_old_connections_are_closed_around_a_plain_handler(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Django:
        settings = type("Settings", (), {"configured": True})
        connections = type("Connections", (), {"all": lambda **_: []})

        @staticmethod
        def close_old_connections() -> None:
            seen.append("closed")

    seen: list[str] = []
    monkeypatch.setitem(sys.modules, "django.conf", Django)  # type: ignore[arg-type]
    monkeypatch.setitem(sys.modules, "django.db", Django)  # type: ignore[arg-type]
    worker = Worker(client)
    worker.handler(QUEUE)(lambda delivery: seen.append(delivery.body))
    await enqueued(client, "handled")
    await worker.run(signals=False, until_empty=True)
    assert seen == ["closed", "handled", "closed"]


async def test_a_task_that_a_handler_starts_may_settle_the_message(client: AsyncClient) -> None:
    worker, tasks = Worker(client), []

    @worker.handler(QUEUE)
    async def work(delivery: Delivery) -> None:
        tasks.append(asyncio.create_task(delivery.reject()))

    await enqueued(client, 1)
    await asyncio.wait_for(worker.run(signals=False, until_empty=True), 30)
    await asyncio.gather(*tasks)
    assert worker.counts.ended == {(QUEUE, "settled"): 1}
