"""Job checkpoints: a later attempt gets the saved results instead of repeating the calls."""

import asyncio
import subprocess
import sys
import time
import uuid
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path
from typing import Any, Self

import pytest
from pydantic import BaseModel, Field

from raftq import (
    AsyncClient,
    Delivery,
    LeaseLost,
    NewMessage,
    OutcomeUnknown,
    Refused,
    Rejected,
    SyncDelivery,
    Unavailable,
    Worker,
    acheckpoint,
    acheckpoint_call,
    checkpoint,
    checkpoint_call,
)
from raftq.api.routes.messages import settlements
from raftq.client.consuming import consumer, progress_record
from raftq.client.consuming.current_delivery import in_bulk_call
from raftq.client.models import Job
from raftq.worker import checkpoints
from raftq.worker.arguments.checkpoint_results import ResultType
from tests.client.fake_nodes import Node

pytestmark = pytest.mark.sweep

QUEUE, DEAD = "orders", "dead"


@dataclass
class Charge:
    id: uuid.UUID
    amount: Decimal


@pytest.fixture
async def client(node: Node, client: AsyncClient) -> AsyncClient:
    await client.queue(DEAD).define()
    await client.queue(QUEUE).define(result_seconds=60, dead_letter_queue=DEAD, max_failures=10)
    return client


async def work(client: AsyncClient, handler: Callable[..., Any]) -> Job:
    """Run one job to its end, and return its outcome."""
    message, worker = await client.queue(QUEUE).enqueue(None), Worker(client)
    worker.handler(QUEUE, backoff_seconds=0, result_seconds=60)(handler)
    await worker.run(signals=False, until_empty=True)
    return await client.job(QUEUE, message.id)


def intercept_saves(client: AsyncClient, before: Callable[[Any], Awaitable[None]]) -> None:
    """Await `before` ahead of each request that has a progress value."""
    send = client._send

    async def intercepted(queue: str, verb: str, fields: dict[str, Any], request: Any) -> Any:
        if "progress" in fields:
            await before(fields)
        return await send(queue, verb, fields, request)

    client._send = intercepted


async def test_a_retry_gets_the_saved_results_with_their_types_and_repeats_no_call(client: AsyncClient) -> None:
    calls, seen = [], []

    def charge(amount: str, *, name: str) -> Charge:
        calls.append(name)
        return Charge(uuid.uuid4(), Decimal(amount))

    def fulfil(delivery: SyncDelivery) -> None:
        results = checkpoint("key", uuid.uuid4), checkpoint("now", time.time), checkpoint("none", calls.append, "none")
        seen.append((*results, checkpoint("charge", charge, "1.10", name="charge")))
        if delivery.failures < 2:
            raise ConnectionError

    assert (await work(client, fulfil)).state == "acked"
    assert calls == ["none", "charge"]
    assert seen == [seen[0]] * 3
    assert [type(result) for result in seen[0]] == [str, float, type(None), Charge]


async def test_concurrent_checkpoints_are_found_by_name_in_any_order(client: AsyncClient) -> None:
    """dbos-inc/dbos-transact-py#688"""
    calls = []

    async def square(number: int) -> int:
        calls.append(number)
        return number * number

    async def job(delivery: Delivery) -> list[int]:
        numbers = range(5, -1, -1) if delivery.failures else range(5)
        results = await asyncio.gather(*(acheckpoint(f"square-{number}", square, number) for number in numbers))
        if not delivery.failures:
            raise ConnectionError
        return results

    assert (await work(client, job)).result == [25, 16, 9, 4, 1, 0]
    assert calls == [0, 1, 2, 3, 4, 5]


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_a_name_that_is_used_twice_rejects_the_job(client: AsyncClient, is_concurrent: bool) -> None:
    """riverqueue/river#1281, inngest/inngest-js#1019"""
    calls = []

    async def job() -> None:
        first, second = (acheckpoint("page", calls.append, number) for number in range(2))
        if is_concurrent:
            await asyncio.gather(first, second)
        await first
        await second

    reason = (await work(client, job)).reason
    assert "'page' is used twice" in reason
    assert 'f"page-{number}"' in reason
    assert calls == [0]


async def test_an_exception_is_not_saved_and_frees_the_name(client: AsyncClient) -> None:
    def job() -> int:
        with pytest.raises(ValueError, match="invalid literal"):
            checkpoint("number", int, "one")
        return checkpoint("number", int, "1")

    assert (await work(client, job)).result == 1


async def test_changing_a_result_does_not_change_what_is_saved(client: AsyncClient) -> None:
    """upstash/workflow-js#206"""
    original, seen = [1], []

    def job(delivery: SyncDelivery) -> None:
        result = checkpoint("list", lambda: original)
        seen.append(list(result))
        result.append(2)
        original.append(3)
        checkpoint("next", int)
        if not delivery.failures:
            raise ConnectionError

    await work(client, job)
    assert seen == [[1], [1]]


@pytest.mark.parametrize("result", ["x" * 9000, object(), float("nan")], ids=["too large", "object", "NaN"])
async def test_a_result_that_cannot_be_saved_rejects_the_job_at_once(client: AsyncClient, result: Any) -> None:
    """inngest/inngest#4212, inngest/inngest-kt#113"""
    calls = []

    def job() -> None:
        checkpoint("first", lambda: calls.append(1) or "x" * 9000)
        checkpoint("second", lambda: calls.append(2) or result)
        calls.append(3)

    dead = await work(client, job)
    assert "checkpoint 'second' cannot be saved" in dead.reason
    assert (calls, dead.checkpoints) == ([1, 2], ["first", "second"])


async def test_a_result_that_does_not_fit_its_annotation_is_saved_and_rejects_the_job(client: AsyncClient) -> None:
    def charge() -> Charge:
        return "ch_1"

    dead = await work(client, lambda: checkpoint("charge", charge))
    assert "checkpoint 'charge' does not fit" in dead.reason
    assert dead.checkpoints == ["charge"]


async def test_an_unusable_annotation_is_found_before_the_function_is_called(client: AsyncClient) -> None:
    def connect() -> asyncio.Lock:
        pytest.fail("it was called")

    assert "checkpoint 'lock'" in (await work(client, lambda: checkpoint("lock", connect))).reason


async def test_reports_and_checkpoints_keep_each_other_through_a_dead_letter_and_a_redrive(client: AsyncClient) -> None:
    seen = []

    async def job(delivery: Delivery) -> None:
        seen.append((delivery.progress, await acheckpoint("one", uuid.uuid4)))
        if len(seen) == 1:
            await asyncio.gather(delivery.report({"rows": 5}), acheckpoint("two", int))
            raise Rejected

    dead = await work(client, job)
    assert (dead.progress, dead.checkpoints) == ({"rows": 5}, ["one", "two"])
    [letter] = (await client.peek(DEAD)).messages
    assert [found.checkpoints for found in await client.jobs(DEAD, [letter.id])] == [["one", "two"]]
    await client.redrive_messages(DEAD, [letter.id])
    await work(client, job)
    assert seen[1] == ({"rows": 5}, seen[0][1])
    assert seen[2][1] != seen[0][1]  # another message


@pytest.mark.parametrize("progress", [{"rows": 5}, {"raftq_checkpoints": {"a": 1}}])
async def test_a_job_without_checkpoints_gets_its_progress_back(client: AsyncClient, progress: Any) -> None:
    message = await client.queue(QUEUE).enqueue(None)
    delivery = await anext(client.queue(QUEUE).consume())
    await delivery.report(progress)
    found = await client.job(QUEUE, message.id)
    assert (found.progress, found.checkpoints) == (progress, [])


async def test_a_save_is_retried_while_the_lease_is_held(client: AsyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress_record, "REPEAT_PAUSE_SECONDS", 0)
    errors = [Unavailable(), OutcomeUnknown(), Refused(507, {})]

    async def fail(_fields: Any) -> None:
        if errors:
            raise errors.pop()

    async def job(delivery: Delivery) -> list[Any]:
        await acheckpoint("one", int)
        return [delivery.deliveries, (await client.job(QUEUE, delivery.id)).checkpoints]

    intercept_saves(client, fail)
    assert (await work(client, job)).result == [1, ["one"]]


async def test_a_cancelled_save_does_not_overwrite_a_later_one(client: AsyncClient) -> None:
    is_sent, may_arrive = asyncio.Event(), asyncio.Event()
    saves = []

    async def delay_first(fields: Any) -> None:
        saves.append(fields)
        if len(saves) == 1:
            is_sent.set()
            await may_arrive.wait()

    async def job(delivery: Delivery) -> list[Any]:
        first = asyncio.create_task(acheckpoint("first", int))
        await is_sent.wait()
        first.cancel()
        second = asyncio.create_task(acheckpoint("second", int))
        await delivery.extend()  # a round trip, during which the second save could be sent
        in_flight = len(saves)
        may_arrive.set()
        await second
        return [in_flight, (await client.job(QUEUE, delivery.id)).checkpoints]

    intercept_saves(client, delay_first)
    assert (await work(client, job)).result == [1, ["first", "second"]]


@pytest.mark.parametrize("cancels_others", [False, True])
async def test_a_failing_checkpoint_does_not_lose_the_results_of_concurrent_ones(
    client: AsyncClient, cancels_others: bool
) -> None:
    calls, saves = [], []

    async def count(fields: Any) -> None:
        saves.append(fields)

    async def job(delivery: Delivery) -> None:
        def mail() -> None:
            if not delivery.failures:
                raise ConnectionError

        steps = [*(acheckpoint(f"page-{page}", calls.append, page) for page in range(20)), acheckpoint("mail", mail)]
        if cancels_others:
            async with asyncio.TaskGroup() as group:
                for step in steps:
                    group.create_task(step)
        else:
            await asyncio.gather(*steps)

    intercept_saves(client, count)
    assert (await work(client, job)).state == "acked"
    assert calls == list(range(20))
    assert len(saves) == 3  # the first page, all other pages, and the mail


async def test_a_checkpoint_whose_save_was_cancelled_can_be_used_again(client: AsyncClient) -> None:
    is_sent, calls = asyncio.Event(), []

    async def notify(_: Any) -> None:
        is_sent.set()

    async def job(delivery: Delivery) -> list[str]:
        first = asyncio.create_task(acheckpoint("charge", calls.append, 1))
        await is_sent.wait()
        first.cancel()  # as by the handler's own timeout
        await asyncio.wait([first])
        await acheckpoint("charge", calls.append, 2)
        return (await client.job(QUEUE, delivery.id)).checkpoints

    intercept_saves(client, notify)
    assert ((await work(client, job)).result, calls) == (["charge"], [1])


async def test_a_worker_that_has_lost_the_lease_saves_nothing_and_calls_nothing_more(client: AsyncClient) -> None:
    seen = []

    async def job(delivery: Delivery) -> None:
        if delivery.deliveries > 1:
            seen.append((await client.job(QUEUE, delivery.id)).checkpoints)
            return

        async def lose_lease() -> None:
            await client.release(QUEUE, [delivery.receipt])

        for name, function in ("first", lose_lease), ("next", lambda: seen.append("called")):
            with pytest.raises(LeaseLost):
                await acheckpoint(name, function)
            seen.append(name)

    await work(client, job)
    assert sorted(map(str, seen)) == ["[]", "first", "next"]


async def test_a_checkpoint_that_the_node_refuses_rejects_the_job(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settlements, "PROGRESS_BYTES_MAX", 1024)

    async def job(delivery: Delivery) -> list[str]:
        with pytest.raises(Rejected, match=r"'large' cannot be saved"):
            await acheckpoint("large", str, "x" * 2000)
        await acheckpoint("small", int)
        return (await client.job(QUEUE, delivery.id)).checkpoints

    assert (await work(client, job)).result == ["large", "small"]


async def test_equal_large_reports_are_split_into_requests_that_a_node_takes(client: AsyncClient) -> None:
    await client.queue(QUEUE).enqueue_many([NewMessage(body=number) for number in range(70)])
    consumer, progress = client.queue(QUEUE).consume(prefetch=70), "\n" * 8000
    deliveries = [await anext(consumer) for _ in range(70)]
    with pytest.raises(Refused, match="at most 65 receipts"):
        await client.extend(QUEUE, [delivery.receipt for delivery in deliveries], progress=progress)
    await asyncio.gather(*(delivery.report(progress) for delivery in deliveries))
    assert (await client.job(QUEUE, deliveries[-1].id)).progress == progress


async def test_outside_of_a_job_the_function_is_only_called() -> None:
    value = object()
    assert [checkpoint("same", lambda: value) for _ in range(2)] == [value, value]
    assert await acheckpoint("same", asyncio.sleep, 0, value) is value


async def test_a_wrong_call_says_what_to_write(client: AsyncClient) -> None:
    async def job() -> None:
        with pytest.raises(TypeError, match="await acheckpoint"):
            checkpoint("name", pytest.fail)

    assert (await work(client, job)).state == "acked"
    with pytest.raises(TypeError, match="await acheckpoint"):
        checkpoint("name", job)
    with pytest.raises(TypeError, match="without calling it"):
        checkpoint("name", 5)
    with pytest.raises(TypeError, match="needs a name"):
        checkpoint(int, "5")
    token = in_bulk_call.set(True)
    with pytest.raises(TypeError, match="bulk handler"):
        checkpoint("name", int)
    in_bulk_call.reset(token)


class Reversing:
    """A codec whose `decode` fails `failures` times."""

    failures = 0

    def encode(self, data: bytes) -> bytes:
        return data[::-1]

    def decode(self, data: bytes) -> bytes:
        if self.failures:
            self.failures -= 1
            raise ConnectionError
        return data[::-1]


@pytest.mark.parametrize("failures", [1, 2])
async def test_checkpoints_are_encoded_and_a_job_never_starts_without_them(
    node: Node, client: AsyncClient, monkeypatch: pytest.MonkeyPatch, failures: int
) -> None:
    monkeypatch.setattr(consumer, "UNDECODABLE_DELAY_SECONDS", 0)
    codec, seen, worker_codec = Reversing(), [], Reversing()
    worker, message = Worker(node.url, codec=worker_codec), await client.queue(QUEUE).enqueue(None)

    @worker.handler(QUEUE)
    async def job(delivery: Delivery) -> None:
        seen.append((await acheckpoint("key", uuid.uuid4), delivery.failures))
        if len(seen) == 1:
            async with AsyncClient(node.url, codec=codec) as reader:
                stored.extend([await each.job(QUEUE, message.id) for each in (client, reader)])
            worker_codec.failures = failures
            await delivery.release()

    stored: list[Job] = []
    await worker.run(signals=False, until_empty=True)
    assert seen == [(seen[0][0], 0)] * 2
    assert stored[0].progress["raftq_checkpoints"].startswith("raftq-codec:")
    assert (stored[1].checkpoints, stored[1].progress) == (["key"], None)


async def test_a_job_without_checkpoints_starts_even_if_its_progress_cannot_be_decoded(
    node: Node, client: AsyncClient
) -> None:
    await client.queue(QUEUE).enqueue(None)
    async with AsyncClient(node.url, codec=Reversing()) as other, other.queue(QUEUE).consume(prefetch=0) as messages:
        first = await anext(messages)
        await first.report(5)
        await first.release()
    async with client.queue(QUEUE).consume() as messages, await anext(messages) as second:
        assert (second.deliveries, second.progress[:12]) == (2, "raftq-codec:")


TYPED = """
from raftq import acheckpoint, checkpoint

def charge(order: int, *, key: str) -> float: return 1.0
async def summarize(text: str) -> str: return text

async def job() -> None:
    checkpoint("charge", charge, 1, key="k").is_integer()
    (await acheckpoint("summary", summarize, "text")).upper()
    (await acheckpoint("charge", charge, 1, key="k")).is_integer()
    checkpoint("charge", charge, "1", key="k")  # wrong
    checkpoint("charge", charge, 1)  # wrong
    checkpoint("charge", charge, 1, key="k").upper()  # wrong
    await acheckpoint("summary", summarize, 1)  # wrong
    (await acheckpoint("summary", summarize, "text")).is_integer()  # wrong
"""


@pytest.mark.slow
def test_type_checkers_know_the_arguments_and_the_result_of_a_checkpoint(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(TYPED)
    command = [sys.executable, "-m", "mypy", "--strict", "--no-error-summary", str(program)]
    said = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2]).stdout
    wrong = [number for number, line in enumerate(TYPED.splitlines(), 1) if "# wrong" in line]
    assert sorted({int(line.split(":")[1]) for line in said.splitlines() if ": error:" in line}) == wrong, said


async def test_a_class_as_the_function_gives_an_instance_in_every_attempt(client: AsyncClient) -> None:
    key, seen = uuid.uuid4(), []

    def job(delivery: SyncDelivery) -> None:
        seen.append((checkpoint("charge", Charge, key, Decimal("1.10")), checkpoint("key", uuid.UUID, key.hex)))
        if not delivery.failures:
            raise ConnectionError

    await work(client, job)
    assert seen == [(Charge(key, Decimal("1.10")), key)] * 2


async def test_an_unusable_return_annotation_is_reported_with_a_way_around_it(client: AsyncClient) -> None:
    def parse() -> asyncio.Lock:  # a type that neither msgspec nor pydantic converts
        return "text"

    assert "use checkpoint_call" in (await work(client, lambda _delivery: checkpoint("id", parse))).reason
    assert (await work(client, lambda _delivery: checkpoint("id", lambda: parse()))).result == "text"


async def redrive(client, dead, handler):
    [letter], worker = (await client.peek(DEAD)).messages, Worker(client)
    await client.redrive_messages(DEAD, [letter.id])
    worker.handler(QUEUE, result_seconds=60)(handler)
    await worker.run(signals=False, until_empty=True)
    return await client.job(QUEUE, dead.id)


@dataclass(init=False, repr=False)
class DetachedRow:
    """Like an ORM's object, which loads its fields when they are read."""

    id: int

    def __getattribute__(self, name):
        if name == "id":
            raise RuntimeError("the session is closed")
        return super().__getattribute__(name)


@pytest.mark.parametrize("result", [object(), "x" * 20_000, {"raftq_no_result": True}, DetachedRow()], ids=type)
async def test_a_call_whose_result_cannot_be_saved_is_neither_repeated_nor_given_a_result(client, result):
    calls = []

    def charge():
        calls.append(1)
        return result

    async def job() -> None:
        await acheckpoint("charge", charge)

    dead = await work(client, job)
    assert "use checkpoint_call" in dead.reason
    assert "was made, but its result was not saved" in (await redrive(client, dead, job)).reason
    assert (await redrive(client, dead, lambda: checkpoint_call("charge", charge))).state == "acked"
    assert calls == [1]


async def test_a_call_whose_result_is_not_needed_may_return_anything(client):
    calls = []

    async def connect() -> asyncio.Lock:
        calls.append(1)
        return asyncio.Lock()

    async def job(delivery: Delivery) -> None:
        assert await acheckpoint_call("connect", connect) is None
        if not delivery.failures:
            raise ConnectionError

    assert ((await work(client, job)).state, calls) == ("acked", [1])


@pytest.mark.parametrize("result", [None, "x" * 1_500], ids=type)
async def test_concurrent_calls_begin_only_if_each_can_be_recorded(client, result):
    calls = []

    async def send(name):
        calls.append(name)
        await asyncio.sleep(0)
        return result

    async def job() -> None:
        names = [f"{number:01000}" for number in range(20)]
        outcomes = await asyncio.gather(*(acheckpoint(name, send, name) for name in names), return_exceptions=True)
        assert "save a cursor" in str(outcomes[-1])
        raise Rejected

    assert sorted((await work(client, job)).checkpoints) == calls
    assert len(calls) == 15


async def test_a_call_that_raises_uses_no_room(client):
    def job() -> None:
        for number in range(20):
            with pytest.raises(ValueError, match="invalid literal"):
                checkpoint(f"{number:01000}", int, "one")

    assert (await work(client, job)).state == "acked"


class Paid(BaseModel):
    id: str


class Declined(BaseModel):
    id: str


@dataclass
class Export:
    file: Path

    @classmethod
    def create(cls) -> Self:
        return cls(Path("a b"))

    def copies(self) -> list[Self] | None:
        return [self]

    def folder(self) -> Path:
        return self.file

    def size(self) -> Awaitable[int]:
        return asyncio.sleep(0, 7)


async def results_of_two_attempts(client, *functions):
    seen = []

    async def job(delivery: Delivery) -> None:
        seen.append([await acheckpoint(function.__name__, function) for function in functions])
        if not delivery.failures:
            raise ConnectionError

    return (await work(client, job)).reason or seen


async def test_the_member_of_a_union_keeps_its_type_or_rejects_the_job(client):
    def charge() -> Paid | Declined:
        return Declined(id="7")

    def charge_all() -> list[Paid | Declined]:
        return [Declined(id="7")]

    assert await results_of_two_attempts(client, charge) == [[Declined(id="7")]] * 2
    assert "`result[]` has the type Declined, but would arrive as Paid" in await results_of_two_attempts(
        client, charge_all
    )


@pytest.mark.parametrize("has_pydantic", [False, True])
async def test_path_self_and_awaitable_are_ordinary_annotations(client, monkeypatch, has_pydantic):
    if not has_pydantic:
        monkeypatch.delitem(sys.modules, "pydantic")
    export = Export.create()
    seen = await results_of_two_attempts(client, Export.create, export.copies, export.folder, export.size)
    assert seen == [[export, [export], export.file, 7]] * 2


@pytest.mark.parametrize("is_in_job", [False, True])
@pytest.mark.parametrize(
    ("value", "changes"),
    [
        ({"prices": [Decimal(1)]}, ["Decimal, but would arrive as str"]),
        ({1: 2}, ["int, but would arrive as str"]),
        ((1, 2), ["tuple, but would arrive as list"]),
        ({"plain": [1, 1.0, None, "a"]}, []),
    ],
)
async def test_a_value_that_loses_its_type_is_logged_once(client, caplog, monkeypatch, is_in_job, value, changes):
    monkeypatch.setattr(checkpoints._log, "_warned", set())

    def job() -> None:
        for number in range(2):
            checkpoint(f"value-{number}", lambda: value)
            checkpoint(f"typed-{number}", Decimal, 1)

    await (work(client, job) if is_in_job else asyncio.to_thread(job))
    assert [
        text.split("has the type ")[1].split(".")[0] for text in caplog.messages if "checkpoint '" in text
    ] == changes


def test_a_result_that_would_reject_a_job_is_logged_outside_of_a_job(caplog):
    lock = asyncio.Lock()
    assert checkpoint("lock", lambda: lock) is lock
    assert "a job would fail here: checkpoint 'lock' cannot be saved: Lock has no JSON form" in caplog.text


@pytest.mark.parametrize("is_async", [False, True])
async def test_a_call_is_recorded_only_when_its_future_has_succeeded(client, is_async):
    calls = []

    def send():
        calls.append(1)
        if len(calls) == 1:
            raise ConnectionError

    async def async_job() -> None:
        await acheckpoint_call("send", pool.submit, send)

    with ThreadPoolExecutor(1) as pool:
        job = await work(client, async_job if is_async else lambda: checkpoint_call("send", pool.submit, send))
    assert (job.state, calls) == ("acked", [1, 1])


@pytest.mark.parametrize("form", [checkpoint, checkpoint_call])
async def test_a_generator_function_is_not_recorded_as_done(client, form):
    def send():
        yield

    job = await work(client, lambda: form("send", send))
    assert (job.state, list(job.checkpoints)) == ("dead", [])
    assert "generator function" in job.reason


async def test_a_call_that_returns_a_lazy_iterator_is_logged(client, caplog):
    await work(client, lambda: checkpoint_call("send", lambda: map(print, "ab")))
    assert "returned a map" in caplog.text


def test_a_changed_excluded_field_is_refused_even_if_its_own_eq_ignores_it() -> None:
    class Charge(BaseModel):
        id: int
        response: str = Field("", exclude=True)

        def __eq__(self, other):
            return self.id == other.id

        __hash__ = None

    def charge(): ...

    charge.__annotations__["return"] = Charge
    results = ResultType(charge)
    assert results.decode(results.encode(Charge(id=7), 1000)).id == 7
    with pytest.raises(ValueError, match=r"`result\.response` .* leaves it out of the JSON"):
        results.encode(Charge(id=7, response="raw"), 1000)
