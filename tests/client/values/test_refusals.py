"""A refused result, checkpoint, report or ack repeats no finished work, and a checkpoint is equal in each attempt."""

import functools
import itertools
import math
from dataclasses import dataclass, field
from typing import Any

import pydantic
import pytest

from raftq import Delivery, JobFailed, Worker, acheckpoint
from tests.worker.memory_worker import drain, with_memory_node


async def run(client, work):
    """Run a job with default settings and a next step. Return its number of attempts, and its dead letters' reasons."""
    worker, attempts = Worker(client), []

    @worker.handler("orders")
    async def job(delivery: Delivery):
        attempts.append(delivery.failures)
        return await work(delivery)

    @worker.handler("receipts")
    async def next_step(delivery: Delivery):
        pass

    await job.aenqueue(then=next_step.with_result())
    await drain(worker)

    has_dead_letters = bool(await client.queues(prefix="orders.dead"))
    letters = (await client.peek("orders.dead")).messages if has_dead_letters else []
    return len(attempts), [letter.dead_letter.reason for letter in letters]


async def unstorable_result(_delivery):
    return {"receipt": object()}


def text_as_bytes() -> bytes:
    return "abcd"


def bytes_as_text() -> str:
    return b"abc"


@dataclass
class Version:
    text: str


def nested_bytes_as_text() -> Version:
    return Version(b"abc")


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("work", "attempts", "reason"),
    [
        (unstorable_result, 1, "cannot be stored"),
        (lambda _: acheckpoint("label", lambda: object()), 1, "cannot be saved"),
        (lambda _: acheckpoint("version", bytes_as_text), 1, "base64"),
        (lambda _: acheckpoint("version", nested_bytes_as_text), 1, "cannot be saved"),
        (lambda _: acheckpoint("digest", text_as_bytes), 1, "base64"),
        (lambda delivery: delivery.ack(result="x" * 100_000), 1, "bytes as JSON"),
        (lambda delivery: delivery.transact([], result=math.inf), 1, "Out of range"),
        (lambda delivery: delivery.report({"loss": math.nan}), 2, "cannot be stored"),
        (lambda delivery: delivery.report(object()), 2, "object"),
    ],
)
@with_memory_node
async def test_a_refusal_ends_its_job_as_a_dead_letter(client, work, attempts, reason):
    seen_attempts, [seen_reason] = await run(client, work)
    assert seen_attempts == attempts
    assert reason in seen_reason


@with_memory_node
async def test_a_job_is_retried_after_its_first_refused_report(client):
    assert await run(client, lambda delivery: delivery.report("x" * (1 if delivery.failures else 20_000))) == (2, [])


@pytest.mark.sweep
@with_memory_node
async def test_a_job_may_catch_a_refusal_in_any_attempt(client):
    async def work(delivery):
        with pytest.raises(ValueError, match="cannot be stored"):
            await delivery.report("x" * 20_000)
        if delivery.failures < 2:
            raise ConnectionError

        with pytest.raises(TypeError):
            await delivery.ack(result=object())
        await delivery.ack(result="less")

    assert await run(client, work) == (3, [])


@pytest.mark.parametrize("function", [text_as_bytes, bytes_as_text, nested_bytes_as_text])
@with_memory_node
async def test_a_caller_gets_no_bytes_and_text_that_have_turned_into_each_other(client, function):
    async def give():
        return function()

    worker = Worker(client)
    give.__annotations__ = function.__annotations__
    job = await worker.task(result_seconds=60)(give).aenqueue()
    await drain(worker)

    assert (await job.astatus()).state == "acked"
    with pytest.raises(JobFailed):
        await job.aresult()


@dataclass
class Charge:
    cents: int
    key: int = field(default_factory=itertools.count().__next__)


class Price(pydantic.BaseModel):
    cents: int
    _state: object = pydantic.PrivateAttr(default_factory=object)

    @pydantic.field_validator("cents", mode="before")
    @classmethod
    def from_euros(cls, euros):
        return euros * 100


@pytest.mark.sweep
@pytest.mark.parametrize(("kind", "cents"), [(Charge, 42), (Price, 4200)])
@with_memory_node
async def test_a_checkpoint_that_converts_a_dict_is_equal_in_each_attempt(client, kind, cents):
    got = []

    def prepare() -> kind:
        return {"cents": 42}

    async def work(delivery):
        got.append(vars(await acheckpoint("charge", prepare)))
        if not delivery.failures:
            raise ConnectionError

    assert await run(client, work) == (2, [])
    assert got[0] == got[1]
    assert got[0]["cents"] == cents


@pytest.mark.sweep
@pytest.mark.parametrize("is_task", [False, True], ids=["handler", "task"])
@pytest.mark.parametrize(
    ("annotation", "result", "is_refused"),
    [
        (str, b"abc", True),
        (bytes, "abcd", True),
        (list[str], [b"abc"], True),
        (dict[str, str], {"a": b"abc"}, True),
        (Version, Version(b"abc"), True),
        (dict[str, int], {b"abc": 1}, True),
        (dict[str, Any], {"a": 1, b"abc": 1}, True),
        (dict[str, str], {1: b"abc"}, True),
        (dict[str, list[str]], {"a": (b"abc",)}, True),
        (list[dict[str, int]], [{b"abc": 1}], True),
        (set[str], {"a", b"abc"}, True),
        (list[set[str]], [[b"abc"]], True),
        (list[list[str]], [frozenset({b"abc"})], True),
        (list[tuple[int, str]], [[1, b"abc"]], True),
        (set[tuple[str, int]], {(b"abc", 1), ("a", 2)}, True),
        (list[list[Version]], [(Version(b"abc"),)], True),
        (dict[bytes, str], {b"abc": "a"}, False),
        (dict, {b"abc": 1}, False),
        (dict[Any, str], {b"abc": "a"}, False),
        (dict[str, Any], {1: b"abc", "a": {b"abc": (b"abc",)}}, False),
        (dict[str, set[bytes]], {"a": [b"abc"]}, False),
        (list[tuple[str, bytes]], [["a", b"abc"]], False),
        (set[tuple[str, bytes]], {("a", b"abc"), ("YWJj", b"d")}, False),
        (list[list[str]], [("Č", "a"), {"Č"}], False),
        (bytes, b"abc", False),
        (list[str], ["Č", 0xC4], False),
        (dict[str, Any], {"a": b"abc"}, False),
        (tuple[str, bytes], ("a", b"abc"), False),
    ],
)
@with_memory_node
async def test_only_a_result_that_would_pass_through_base64_is_refused(client, is_task, annotation, result, is_refused):
    async def give():
        return result

    give.__annotations__["return"] = annotation
    worker = Worker(client)
    declare = worker.task if is_task else worker.handler
    job = await declare(queue="orders", result_seconds=60)(give).aenqueue()
    await drain(worker)
    assert ("misread" in ((await client.job("orders", job.id)).reason or "")) == is_refused


def _returning_generator(note_call):
    def export():
        note_call()
        return (row for row in range(3))

    return export


def _decorated_yield(note_call):
    def export():
        yield

    @functools.wraps(export)
    def decorated():
        note_call()
        return export()

    return decorated


@pytest.mark.sweep
@pytest.mark.parametrize("is_task", [False, True], ids=["handler", "task"])
@pytest.mark.parametrize(("make", "calls"), [(_returning_generator, 1), (_decorated_yield, 3)])
@with_memory_node
async def test_a_returned_generator_is_retried_only_if_the_function_has_not_run(client, is_task, make, calls):
    worker, noted = Worker(client), []
    function = make(lambda: noted.append(1))

    @functools.wraps(function)
    async def export():
        return function()

    declare = worker.task if is_task else worker.handler
    await declare(queue="orders", retries=2)(export).aenqueue()
    await drain(worker)

    [letter] = (await client.peek("orders.dead")).messages
    assert "export returned a generator" in letter.dead_letter.reason
    assert len(noted) == calls
