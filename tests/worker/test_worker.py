"""Workers in this process: the arguments of handlers, how messages are settled, and how a worker stops."""

import asyncio
import logging
import sys
import threading
import traceback
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import aiohttp
import msgspec
import pytest

from raftq.api.routes.messages.message_content import ATTRIBUTES_BYTES_MAX, ATTRIBUTES_MAX
from raftq.client.client import AsyncClient
from raftq.client.connection.http.transport import Exchange, NotSent, Response
from raftq.client.connection.worker_identity import process_name
from raftq.client.consuming.delivery import Delivery
from raftq.client.consuming.lease import Lease
from raftq.client.encoding import tracing
from raftq.client.errors import Rejected, Unauthorized
from raftq.client.models import Attribute, NewMessage
from raftq.client.transactions import Enqueue
from raftq.queues import versions
from raftq.worker.failures.decision import Retries
from raftq.worker.running import run_loop
from raftq.worker.worker import Worker
from tests.client.consuming.helpers import for_ever
from tests.client.fake_nodes import Node, ScriptedTransport, client_of
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued


@dataclass
class Job:
    to: str
    size: int = 1


class Order(msgspec.Struct):
    number: int


async def test_a_handler_gets_the_annotated_types(client: AsyncClient) -> None:
    worker, seen = Worker(client), []

    @worker.handler("bare")
    async def bare(delivery) -> None:  # type: ignore[no-untyped-def]
        seen.append(("bare", delivery.body))

    @worker.handler("job")
    def in_a_thread(job: Job, delivery: Delivery) -> None:
        assert threading.current_thread() is not threading.main_thread()
        seen.append(("job", job, delivery.deliveries))

    @worker.handler("order")
    async def order(order: Order) -> None:
        seen.append(("order", order))

    await client.queue("bare").enqueue([1])
    await client.queue("job").enqueue({"to": "ada"})
    await client.queue("order").enqueue({"number": 7})
    async with at_work(worker):
        await until(lambda: len(seen) == 3)
    assert sorted(seen, key=str) == [("bare", [1]), ("job", Job("ada"), 1), ("order", Order(7))]
    assert (await client.stats())["totals"]["acked"] == 3


@pytest.mark.parametrize(
    ("options", "error", "says"),
    [
        ({"queue": "a b"}, ValueError, "is not a valid name"),
        ({"dead_letter_queue": QUEUE}, ValueError, "its own dead-letter queue"),
        ({"retries": -1}, ValueError, "retries must be 0 or more, not -1"),
        ({"concurrency": 0}, ValueError, "concurrency must be 1 or more, not 0"),
        ({"lease_seconds": 0}, ValueError, "lease_seconds must be more than 0"),
        ({"timeout_seconds": 0}, ValueError, "leave it out for no limit"),
        ({"groups": "ada"}, TypeError, "groups must be a list: write "),
        ({"prefetch": -1}, ValueError, "prefetch must be 0 or more"),
        ({"retries": "3"}, TypeError, "retries must be an integer, not '3'"),
        ({"backoff_seconds": "5s"}, TypeError, "write backoff_seconds=5, not '5s'"),
        ({"timeout_seconds": "1m"}, TypeError, "write timeout_seconds=60, not '1m'"),
    ],
)
def test_options_that_cannot_work_are_refused_at_once(
    options: dict[str, Any], error: type[Exception], says: str
) -> None:
    with pytest.raises(error, match=says):
        Worker().handler(**{"queue": QUEUE, **options})
    if "concurrency" in options:
        with pytest.raises(error, match=says):
            Worker(**options)


def test_a_decorator_without_a_queue_is_refused() -> None:
    with pytest.raises(TypeError, match=r'name the queue: write @worker.handler\("emails"\) above send'):

        @Worker().handler
        def send(_: Delivery) -> None: ...


async def test_a_worker_without_handlers_is_refused() -> None:
    with pytest.raises(ValueError, match="has no tasks and no handlers"):
        await Worker().run(signals=False)


async def test_a_worker_may_serve_only_some_of_its_queues(client: AsyncClient) -> None:
    worker, seen = Worker(client), []
    for queue in (QUEUE, "mails", "others"):
        worker.handler(queue)(lambda delivery: seen.append(delivery.queue))
        await client.queue(queue).enqueue(1)
    await worker.run(signals=False, until_empty=True, queues=[QUEUE, "mails"])
    assert sorted(seen) == [QUEUE, "mails"]
    assert (await client.stats("others"))["ready"] == 1
    with pytest.raises(ValueError, match="no task or handler for mail: the worker serves jobs, mails, others"):
        await worker.run(signals=False, queues=["mail"])


def test_a_cell_of_a_notebook_may_define_its_handler_again(monkeypatch: pytest.MonkeyPatch) -> None:
    worker = Worker()

    def defined(module: str, groups: list[str] | None = None) -> None:
        def work(delivery: Delivery) -> None: ...

        work.__module__ = module
        worker.handler(QUEUE, groups=groups)(work)

    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    defined("__main__", ["a"])
    defined("__main__", ["b"])
    defined("__main__", ["b"])
    assert [one.options["groups"] for one in worker._bindings] == [["a"], ["b"]]
    with pytest.raises(ValueError, match="jobs already has the handler work"):
        defined("tasks", ["b"])


def test_a_second_handler_takes_other_groups_or_is_refused() -> None:
    worker = Worker()

    @worker.handler(QUEUE, groups=["a", "b"])
    def first(_: Delivery) -> None: ...

    worker.handler(QUEUE, groups=["c"])(lambda _: None)
    for groups in (None, ["b", "d"]):
        with pytest.raises(ValueError, match="jobs already has the handler first"):
            worker.handler(QUEUE, groups=groups)(lambda _: None)


def test_the_delay_doubles_up_to_an_hour() -> None:
    retries = Retries(maximum=None, backoff_seconds=2)
    assert [retries.delay_seconds(failures) for failures in (0, 1, 2, 10_000)] == [2, 4, 8, 3600]


def test_without_options_the_delay_grows_from_a_second_to_minutes() -> None:
    for failures, most in ((0, 1), (1, 2), (2, 4), (10_000, 300)):
        assert [Retries().delay_seconds(failures, jitter) for jitter in (0, 1)] == [most, 0.75 * most]


async def test_a_message_is_dead_lettered_after_its_retries(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    worker = Worker(client)

    @worker.handler(QUEUE, retries=2, backoff_seconds=0)
    async def fail(_delivery: Delivery) -> None:
        raise ConnectionError("nobody answers")

    await enqueued(client, "poison")
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "rejected"])
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter is not None
    assert letter.dead_letter.reason == "rejected: ConnectionError: nobody answers"
    assert (letter.dead_letter.failures, letter.dead_letter.deliveries) == (2, 3)
    failures = [record for record in caplog.records if "failed" in record.getMessage()]
    assert [record.getMessage().partition(", ")[2].partition(" (")[0] for record in failures] == [
        f"delivery {number} failed: ConnectionError: nobody answers" for number in (1, 2, 3)
    ]
    assert [(record.levelname, record.exc_info is not None) for record in failures] == [
        ("WARNING", True),
        ("WARNING", False),
        ("ERROR", True),
    ]
    assert caplog.messages[-1].endswith("delivery 3 was dead-lettered to dead")
    for record in failures[::2]:
        assert record.exc_info is not None
        assert traceback.extract_tb(record.exc_info[2])[0].filename == __file__, "the worker's frames are left out"


@pytest.mark.parametrize("source", ["arguments", "environment"])
async def test_a_worker_is_listed_with_its_name_version_and_start(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.setenv("RAFTQ_WORKER_NAME", "mailer" if source == "environment" else "other")
    monkeypatch.setenv("RAFTQ_APP_VERSION", "1.4; rc" if source == "environment" else "other")
    worker = Worker(client) if source == "environment" else Worker(client, name="mailer", app_version="1.4; rc")

    @worker.handler(QUEUE)
    async def handle(_: Delivery) -> None: ...

    await enqueued(client, "a")
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
        [listed] = await client.consumers(QUEUE)
    await enqueued(client, "b")
    [job] = (await client.list_jobs("ready", handler="handle")).jobs
    assert (job.handler or "").endswith("handle")
    assert (listed.worker, listed.app_version) == (f"mailer@{process_name()}", "1.4; rc")
    assert listed.started_at_ms


async def test_jobs_are_listed_by_the_function_of_their_kind(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, kind="fällig & more")
    async def send_reminder(_: Delivery) -> None: ...

    @worker.handler(QUEUE, kind="bill")
    async def charge(_: Delivery) -> None: ...

    queue = client.queue(QUEUE)
    await queue.enqueue(1, attributes={"kind": "bill"})
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    for kind in "fällig & more", "bill":
        await queue.enqueue(2, attributes={"kind": kind})
    [job] = (await client.list_jobs("ready", handler="send_reminder")).jobs
    assert job.handler == "fällig & more"


@pytest.mark.parametrize("text", ["a\r\nX: 1", "x" * 65, "zürich", " a"])
@pytest.mark.parametrize("option", ["name", "app_version"])
def test_a_name_or_version_that_does_not_fit_into_a_header_is_refused(option: str, text: str) -> None:
    with pytest.raises(ValueError, match=f"{option} must have up to"):
        Worker(**{option: text})


async def test_handlers_without_options_have_those_of_the_worker(client: AsyncClient) -> None:
    worker = Worker(client, retries=0, timeout_seconds=0.01, dead_letter_queue="dead")

    @worker.handler("slow")
    async def slow(_delivery: Delivery) -> None:
        await asyncio.sleep(60)

    @worker.handler("dead", timeout_seconds=30)
    async def dead(delivery: Delivery) -> str | None:
        await asyncio.sleep(0.02)
        return letters.append(delivery.dead_letter)

    letters = list[Any]()
    await client.queue("slow").enqueue(1)
    await worker.run(signals=False, until_empty=True)
    assert [letter.reason for letter in letters] == ["rejected: TimeoutError: it took longer than timeout_seconds=0.01"]


async def test_the_dead_letter_queue_of_a_handler_is_created(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    async def fail(_delivery: Delivery) -> None:
        raise ConnectionError("nobody answers")

    async with at_work(worker):
        while QUEUE not in [queue["name"] for queue in await client.queues()]:
            await asyncio.sleep(0.001)
        await enqueued(client, "poison")
        await until(lambda: worker.counts.ended[QUEUE, "rejected"])
    assert [letter.body for letter in (await client.peek("dead")).messages] == ["poison"]


async def test_a_queue_that_is_created_again_gets_the_dead_letter_queue_of_its_handler(client: AsyncClient) -> None:
    """The worker may not notice that the queue was missing."""
    worker, free = Worker(client, concurrency=1), asyncio.Event()

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
    async def fail(delivery: Delivery) -> None:
        if delivery.body == "poison":
            raise ConnectionError("nobody answers")
        await free.wait()

    await enqueued(client, "first")
    async with at_work(worker):
        await until(lambda: worker.counts.in_hand[QUEUE])
        await client.delete_queue(QUEUE)
        await enqueued(client, "poison")
        free.set()
        await until(lambda: worker.counts.ended[QUEUE, "rejected"] or worker.counts.ended[QUEUE, "nacked"])
    assert [letter.body for letter in (await client.peek("dead")).messages] == ["poison"]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("before", "after", "says"),
    [
        ({}, ("dead", 20), "jobs had no dead_letter_queue: its dead letters now go to the queue dead"),
        (
            {"max_failures": 40},
            ("dead", 40),
            "jobs had no dead_letter_queue: its dead letters now go to the queue dead",
        ),
        ({"dead_letter_queue": "dead"}, ("dead", 20), None),
        (
            {"dead_letter_queue": "others"},
            ("others", 20),
            (
                "the dead-letter queue of jobs is others, not dead; to change that: "
                "raftq queues set jobs --dead-letter-queue dead"
            ),
        ),
        (
            {"dead_letter_queue": "dead", "max_failures": 3},
            ("dead", 3),
            "jobs allows 3 failures, too few for 3 retries; to change that: raftq queues set jobs --max-failures 4",
        ),
    ],
)
async def test_settings_of_an_operator_stay_and_are_logged(
    client: AsyncClient,
    caplog: pytest.LogCaptureFixture,
    before: dict[str, Any],
    after: tuple[str, int],
    says: str | None,
) -> None:
    caplog.set_level(logging.INFO)
    await client.define_queue(QUEUE, {"lease_seconds": 7, **before})
    worker = Worker(client)
    worker.handler(QUEUE, retries=3, dead_letter_queue="dead")(lambda delivery: None)
    await worker.run(signals=False, until_empty=True)
    found = await client.queue_settings(QUEUE)
    assert (found["dead_letter_queue"], found["max_failures"], found["lease_seconds"]) == (*after, 7)
    assert caplog.messages == ([] if says is None else [says])


async def test_a_dead_letter_queue_is_a_warning_only_for_a_queue_that_was_in_use(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    await enqueued(client, 1)
    worker = Worker(client)
    worker.handler(QUEUE, dead_letter_queue="dead")(lambda delivery: None)
    await worker.run(signals=False, until_empty=True)
    await client.change_queue(QUEUE, {"dead_letter_queue": None})
    await worker.run(signals=False, until_empty=True)
    line = "jobs had no dead_letter_queue: its dead letters now go to the queue dead"
    assert [(record.levelname, record.getMessage()) for record in caplog.records] == [("INFO", line), ("WARNING", line)]


async def test_a_queue_allows_as_many_failures_as_the_handler_has_retries(client: AsyncClient) -> None:
    worker = Worker(client)
    worker.handler(QUEUE, retries=30, dead_letter_queue="dead")(lambda delivery: None)
    await worker.run(signals=False, until_empty=True)
    assert (await client.queue_settings(QUEUE))["max_failures"] == 32


async def test_a_worker_that_may_not_set_a_dead_letter_queue_says_so_and_works(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    await client.define_queue(QUEUE, {"partitions": 1})
    await enqueued(client, 1)
    worker = Worker(client)
    worker.handler(f"{QUEUE}.0", dead_letter_queue="dead")(lambda delivery: None)
    await worker.run(signals=False, until_empty=True)
    assert (await client.stats(QUEUE))["totals"]["acked"] == 1
    [line] = caplog.messages
    assert line.startswith("cannot make dead the dead-letter queue of jobs.0: the queue is a partition")


async def test_a_worker_stops_at_once_while_no_node_answers() -> None:
    def script(_exchange: Exchange) -> Response:
        raise NotSent("refused")

    transport = ScriptedTransport(script)
    async with AsyncClient("http://a:1", transport=transport) as client:
        worker = Worker(client, grace_seconds=1000)
        worker.handler(QUEUE, dead_letter_queue="dead")(lambda delivery: None)
        async with asyncio.timeout(90), at_work(worker):
            await until(lambda: transport.seen)


async def test_a_rejected_message_is_dead_lettered_at_once(client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def refuse(job: Job) -> None:
        raise Rejected(f"there is no {job.to}")

    await enqueued(client, {"to": "bob"}, {"two": "bob"})
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "rejected"] == 2)
    reasons = {letter.dead_letter.reason for letter in (await client.peek("dead")).messages if letter.dead_letter}
    assert reasons == {
        "rejected: there is no bob",
        "rejected: the body does not fit the handler: Object missing required field `to`",
    }


async def test_a_message_whose_workers_died_is_not_given_up_unhandled(node: Node, client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    await enqueued(client, 1)
    for _ in range(3):
        await client.lease(QUEUE)
        node.replica.later(31)
    worker, called = Worker(client), []
    worker.handler(QUEUE, retries=1)(called.append)
    async with at_work(worker):
        await until(lambda: worker.counts.ended[QUEUE, "acked"])
    assert len(called) == 1


@pytest.mark.sweep
@pytest.mark.parametrize("retries", [1, None])
async def test_before_a_message_is_given_up_for_expired_leases_it_is_handled_alone(
    node: Node, client: AsyncClient, retries: int | None
) -> None:
    """Each of these messages may have killed the worker. Handled alone, it cannot harm the others."""
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 20 if retries else 3})
    await enqueued(client, *range(4))
    for _ in range(2):
        await client.lease(QUEUE, max=4)
        node.replica.later(31)
    worker, seen = Worker(client, concurrency=3), []

    @worker.handler(QUEUE, retries=retries)
    async def work(delivery: Delivery) -> None:
        stats = await client.stats(QUEUE)
        seen.append((delivery.body, stats["leased"]))

    await worker.run(signals=False, until_empty=True)
    assert sorted(seen) == [(0, 1), (1, 1), (2, 1), (3, 1)]
    assert (await client.stats(QUEUE))["totals"]["acked"] == 4


async def test_a_stopping_worker_leases_nothing_after_a_message_that_it_handled_alone(
    node: Node, client: AsyncClient
) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 3})
    await client.define_queue("others")
    await enqueued(client, 1)
    for _ in range(2):
        await client.lease(QUEUE)
        node.replica.later(31)
    worker, seen, free = Worker(client), list[str](), asyncio.Event()

    @worker.handler(QUEUE)
    @worker.handler("others")
    async def work(delivery: Delivery) -> None:
        seen.append(delivery.queue)
        await free.wait()

    async with at_work(worker):
        await until(lambda: seen)
        await client.queue("others").enqueue(2)
        worker.stop()
        free.set()
    assert seen == [QUEUE]
    assert (await client.stats("others"))["ready"] == 1


async def test_a_message_that_was_nacked_is_not_handled_alone(node: Node, client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 2})
    await enqueued(client, 1, 2)
    await client.nack(QUEUE, [message.receipt for message in await client.lease(QUEUE, max=2)])
    worker, free = Worker(client), asyncio.Event()

    @worker.handler(QUEUE)
    async def work(_delivery: Delivery) -> None:
        await free.wait()

    async with at_work(worker):
        await until(lambda: worker.counts.in_hand[QUEUE] == 2)
        free.set()
        await until(lambda: worker.counts.ended[QUEUE, "acked"] == 2)


@pytest.mark.sweep
@pytest.mark.parametrize("prefetch", [None, 50])
async def test_workers_share_max_leased_instead_of_prefetching(
    node: Node, client: AsyncClient, prefetch: int | None
) -> None:
    await client.define_queue(QUEUE, {"max_leased": 4})
    first, second, free = Worker(client, concurrency=2), Worker(client, concurrency=2), asyncio.Event()

    async def wait(delivery: Delivery) -> None:
        if delivery.body == "slow":
            await free.wait()

    for worker in (first, second):
        worker.handler(QUEUE, prefetch=prefetch)(wait)
    await enqueued(client, *["quick"] * 30, *["slow"] * 9)
    async with at_work(first):
        await until(lambda: first.counts.ended[QUEUE, "acked"] == 30 and first.counts.in_hand[QUEUE] == 2)
        assert (await client.stats(QUEUE))["leased"] == 2
        async with at_work(second):
            await until(lambda: second.counts.in_hand[QUEUE] == 2)
            free.set()


async def test_the_next_message_begins_while_the_ack_of_the_last_one_is_on_its_way(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, answered, begun, ack = (
        Worker(client, concurrency=1),
        asyncio.Event(),
        list[int](),
        Lease.ack_in_background,
    )

    async def late(lease: Lease) -> None:
        await answered.wait()
        await ack(lease)

    monkeypatch.setattr(Lease, "ack_in_background", late)
    worker.handler(QUEUE)(lambda delivery: begun.append(delivery.body))
    await enqueued(client, 0, 1, 2)
    async with at_work(worker):
        await until(lambda: len(begun) == 3)
        assert (await client.stats(QUEUE))["leased"] == 3
        worker.stop()  # it ends after the acks
        answered.set()
    assert begun == [0, 1, 2]
    assert (await client.stats(QUEUE))["totals"]["acked"] == 3


async def test_a_worker_waits_for_a_missing_queue_and_logs_it_once(
    node: Node, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(run_loop, "MISSING_QUEUE_POLL_SECONDS", 0.001)
    looks: list[str] = []
    async with client_of(node, lambda exchange: looks.append(exchange.url)) as client:
        worker, seen = Worker(client), []
        worker.handler(QUEUE)(lambda delivery: seen.append(delivery.body))
        async with at_work(worker):
            await until(lambda: sum(url.endswith("/stats") for url in looks) > 3)
            await enqueued(client, 1)
            await until(lambda: seen)
    waiting, there, *_ = caplog.messages
    assert waiting == "waiting for the queue jobs, which does not exist: its first message creates it"
    assert there == "the queue jobs exists"


async def test_a_refused_request_ends_the_worker(node: Node, client: AsyncClient) -> None:
    await client.define_queue(QUEUE)
    node.tokens_required = True
    worker = Worker(client)
    worker.handler(QUEUE)(lambda delivery: None)
    with pytest.raises(Unauthorized):
        await worker.run(signals=False)


async def test_health_and_metrics(client: AsyncClient, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)
    worker, free = Worker(client, health_port=0), asyncio.Event()

    @worker.handler(QUEUE)
    async def wait(_delivery: Delivery) -> None:
        await free.wait()

    await enqueued(client, 1)
    async with aiohttp.ClientSession() as session, at_work(worker):
        await until(lambda: worker.counts.in_hand[QUEUE])
        url = caplog.text.partition("metrics at ")[2].split()[0]

        async def got(path: str) -> tuple[int, str]:
            async with session.get(url + path) as answer:
                return answer.status, await answer.text()

        assert await got("/healthz") == (200, "ok\n")
        assert 'raftq_worker_in_hand{queue="jobs"} 1\n' in (await got("/metrics"))[1]
        worker.stop()
        assert await got("/healthz") == (503, "stopping\n")
        free.set()
    assert 'raftq_worker_deliveries_total{queue="jobs",outcome="acked"} 1\n' in worker.counts.as_text()


async def test_the_connection_comes_from_the_environment(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("RAFTQ_URL", f"http://127.0.0.1:1,{node.url}")
    worker, seen = Worker(), []
    worker.handler(QUEUE)(lambda delivery: seen.append(delivery.body))
    await enqueued(client, 1)
    async with at_work(worker):
        await until(lambda: seen)


async def test_empty_variables_are_ignored(node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Docker Compose sets a variable to an empty text when it has no value for it."""
    for name in ("NAMESPACE", "TOKEN", "CA"):
        monkeypatch.setenv(f"RAFTQ_{name}", "")
    await enqueued(client, 1)
    worker = Worker(node.url)
    worker.handler(QUEUE)(lambda delivery: None)
    await worker.run(signals=False, until_empty=True)
    monkeypatch.setenv("RAFTQ_URL", node.url)
    async with AsyncClient() as other:
        assert (await other.stats(QUEUE))["totals"]["acked"] == 1


async def test_a_worker_runs_again_in_another_loop(node: Node, client: AsyncClient) -> None:
    """Each `asyncio.run` has its own event loop, for example in the tests of a program."""
    worker, seen = Worker(node.url), []

    @worker.handler(QUEUE)
    async def last(delivery: Delivery) -> None:
        seen.append(delivery.body)
        worker.stop()

    for number in (1, 2):
        await enqueued(client, number)
        await asyncio.to_thread(lambda: asyncio.run(worker.run(signals=False)))
    assert seen == [1, 2]


@pytest.mark.sweep
async def test_until_empty_waits_for_all_queues_and_delayed_messages(node: Node, client: AsyncClient) -> None:
    worker, seen = Worker(client), []

    @worker.handler("last")
    async def last(delivery: Delivery) -> None:
        seen.append(delivery.body)

    @worker.handler(QUEUE, backoff_seconds=60)
    async def forward(delivery: Delivery) -> None:
        if not delivery.failures:
            raise LookupError("not yet")
        await client.queue("last").enqueue(delivery.body)

    worker.handler("nowhere")(seen.append)
    await enqueued(client, 1, 2)
    running = asyncio.create_task(worker.run(signals=False, until_empty=True))
    await until(lambda: worker.counts.ended[QUEUE, "nacked"] == 2)
    assert not running.done()
    node.replica.later(61)
    await asyncio.wait_for(running, 90)
    assert sorted(seen) == [1, 2]


PARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"


async def test_a_trace_continues_from_message_to_message(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Without OpenTelemetry."""
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    worker, seen = Worker(client), []

    @worker.handler(QUEUE)
    async def first(_delivery: Delivery) -> None:
        await client.queue("next").enqueue("b", attributes={"k": "v"})

    worker.handler("next")(lambda delivery: seen.append(delivery.attributes))
    await client.queue(QUEUE).enqueue("a", attributes={"traceparent": PARENT})
    async with at_work(worker):
        await until(lambda: seen)
    assert seen == [{"traceparent": PARENT, "k": "v"}]
    assert tracing.outgoing_attributes() == {}


async def by_single_calls(client: AsyncClient, messages: list[NewMessage]) -> None:
    for message in messages:
        await client.queue("next").enqueue(message.body, attributes=message.attributes)


async def many_together(client: AsyncClient, messages: list[NewMessage]) -> None:
    await client.queue("next").enqueue_many(messages)


async def through_a_topic(client: AsyncClient, messages: list[NewMessage]) -> None:
    await client.define_topic("news")
    await client.subscribe("news", "next")
    await client.publish("news", messages)


async def in_a_transaction(client: AsyncClient, messages: list[NewMessage]) -> None:
    await client.transact([Enqueue("next", messages)])


async def on_a_stream(client: AsyncClient, messages: list[NewMessage]) -> None:
    async with client.stream() as stream:
        for message in messages:
            await stream.enqueue("next", message)


@pytest.mark.sweep
@pytest.mark.parametrize("send", [by_single_calls, many_together, through_a_topic, in_a_transaction, on_a_stream])
async def test_a_trace_continues_in_every_way_to_enqueue(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, send: Callable[..., Awaitable[None]]
) -> None:
    """A trace in the message's own attributes stays, and the program's objects are not modified."""
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    given = [NewMessage(body=1, attributes={"k": "v"}), NewMessage(body=2, attributes={"traceparent": "other"})]
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def first(_delivery: Delivery) -> None:
        await send(client, given)

    brought = {"traceparent": PARENT, "tracestate": "a=1"}
    await client.queue(QUEUE).enqueue("a", attributes=brought)
    await worker.run(signals=False, until_empty=True)
    seen = [message.attributes for message in (await client.peek("next")).messages]
    assert seen == [brought | {"k": "v"}, {"traceparent": "other"}]
    assert [message.attributes for message in given] == [{"k": "v"}, {"traceparent": "other"}]


async def test_a_message_without_room_for_the_trace_goes_without_it(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)
    many: dict[str, Attribute] = {str(number): number for number in range(ATTRIBUTES_MAX)}
    long: dict[str, Attribute] = {"k": "v" * (ATTRIBUTES_BYTES_MAX - len('{"k":""}'))}
    with tracing.consumer_span(QUEUE, "1-0-1", {"traceparent": PARENT}):
        for attributes in (many, long):
            await client.queue("next").enqueue("a", attributes=attributes)
    assert [message.attributes for message in (await client.peek("next")).messages] == [many, long]


def test_with_opentelemetry_a_trace_continues_in_another_process() -> None:
    from opentelemetry import trace
    from opentelemetry.sdk.trace import TracerProvider

    with TracerProvider().get_tracer("test").start_as_current_span("produce") as produced:
        sent = tracing.outgoing_attributes()
    assert trace.get_current_span() is trace.INVALID_SPAN
    with tracing.continue_trace(sent):
        assert trace.get_current_span().get_span_context().span_id == produced.get_span_context().span_id
        assert tracing.trace_id({}) == f"{produced.get_span_context().trace_id:032x}"
    assert trace.get_current_span() is trace.INVALID_SPAN


async def test_a_cancelled_worker_takes_no_message_from_the_client_that_lives_on(client: AsyncClient) -> None:
    worker = Worker(client)
    worker.handler(QUEUE)(lambda _: None)
    await client.define_queue(QUEUE)
    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: client.leases.close_consumers)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    await until(lambda: not client.leases.close_consumers)
    await enqueued(client, 1)
    assert [message.body for message in await client.lease(QUEUE)] == [1]


async def test_a_cancelled_worker_ends_although_a_handler_ignores_it(client: AsyncClient) -> None:
    worker, begun = Worker(client, concurrency=1), asyncio.Event()

    @worker.handler(QUEUE)
    async def work(delivery: Delivery) -> None:
        begun.set()
        with suppress(asyncio.CancelledError):
            await for_ever()

    await enqueued(client, 1, 2)
    running = asyncio.create_task(worker.run(signals=False))
    await begun.wait()
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert (await client.stats(QUEUE))["totals"]["acked"] == 0


async def test_messages_are_released_when_all_tasks_are_cancelled(node: Node, client: AsyncClient) -> None:
    """`asyncio.run` does so at the end of a program that does not stop its worker. Here the handlers come first."""

    async def program() -> None:
        worker, begun = Worker(node.url), asyncio.Event()

        @worker.handler(QUEUE, retries=0, dead_letter_queue="dead")
        async def work(delivery: Delivery) -> None:
            begun.set()
            await for_ever()

        running = asyncio.create_task(worker.run(signals=False))
        await begun.wait()
        others = asyncio.all_tasks() - {asyncio.current_task(), running}
        for task in [*others, running]:
            task.cancel()
        await asyncio.wait([running])

    await enqueued(client, 1)
    await asyncio.to_thread(asyncio.run, program())
    assert [message.failures for message in (await client.peek(QUEUE)).messages] == [0]


async def test_another_thread_can_stop_an_idle_worker(client: AsyncClient) -> None:
    worker = Worker(client)
    worker.handler(QUEUE)(lambda _: None)
    running = asyncio.create_task(worker.run(signals=False))
    await until(lambda: client.leases.close_consumers)
    threading.Thread(target=worker.stop).start()
    async with asyncio.timeout(90):
        await running
    worker.stop()  # it has ended: nothing happens


@pytest.mark.machine_version(versions.IMPLICIT_DEAD_LETTERS - 1)
async def test_no_reject_discards_a_message_in_a_cluster_whose_upgrade_is_unfinished(client, caplog):
    worker = Worker(client)

    @worker.handler(QUEUE)
    async def refuse(delivery: Delivery) -> None:
        raise Rejected("no such user")

    await enqueued(client, 1)
    async with at_work(worker):
        await until(lambda: "must show machine version 26" in caplog.text)
    stats = await client.stats(QUEUE)
    assert (stats["delayed"], stats["totals"]["discarded"]) == (1, 0)
