"""Why a job has failed: the traceback of its dead letter, and `delivery.failed` in its error callback."""

import asyncio
import json
import re
from typing import Any

import pydantic
import pytest

from raftq import AsyncClient, Delivery, Refused, Reject, Rejected, Worker
from raftq.client.encoding.codec import MARK, PayloadCodec
from raftq.client.encoding.tracebacks import traceback_of, truncate
from raftq.client.models import FailedJob
from raftq.requests import TRACEBACK_BYTES_MAX
from raftq.testing import Recorder
from raftq.worker.processes.remote_errors import RemoteError
from tests.client.fake_nodes import Node
from tests.pairs.program import Cipher
from tests.worker.helpers import QUEUE, enqueued
from tests.worker.processes.pool_helpers import Load, load  # noqa: F401 - a fixture

FRAMES = ["check", "parse", "decode"]


def check() -> None:
    parse()


def parse() -> None:
    decode("a local value")


def decode(text: str) -> None:
    json.loads(text)


def functions(traceback: str | None) -> list[str]:
    return re.findall(r'^File "[\w/]+\.py", line \d+, in (\w+)$', traceback or "", re.MULTILINE)


def error_of(function: Any) -> BaseException:
    try:
        function()
    except Exception as error:
        return error
    raise AssertionError("it has not raised")


async def origins(client: AsyncClient) -> list[Any]:
    return [letter.dead_letter for letter in (await client.peek("dead")).messages]


def test_frames_of_one_file_differ_by_their_module_line_and_function() -> None:
    def traceback(module: str, name: str, blank_lines: int = 0) -> str:
        names: dict[str, Any] = {"__name__": module}
        code = compile("\n" * blank_lines + f"def {name}(): raise KeyError", "/srv/shop/jobs.py", "exec")
        exec(code, names)  # noqa: S102 - test code
        return (traceback_of(error_of(names[name])) or "").splitlines()[-1]

    assert traceback("jobs", "charge") == 'File "jobs.py", line 1, in charge'
    assert traceback("shop.jobs", "charge") == 'File "shop/jobs.py", line 1, in charge'
    assert traceback("jobs", "charge", 1) == 'File "jobs.py", line 2, in charge'
    assert traceback("jobs", "refund") == 'File "jobs.py", line 1, in refund'


def test_a_traceback_has_the_three_innermost_frames_of_the_application_and_no_values() -> None:
    lines = [f.__code__.co_firstlineno + 1 for f in (check, parse, decode)]
    assert traceback_of(error_of(check)) == "\n".join(
        f'File "tests/client/encoding/test_tracebacks.py", line {line}, in {name}'
        for line, name in zip(lines, FRAMES, strict=True)
    )


def test_an_error_that_was_never_raised_or_that_causes_itself_is_harmless() -> None:
    error = ValueError()
    error.__cause__ = error
    assert traceback_of(error) is None


def test_a_wrapped_error_shows_where_its_cause_was_raised() -> None:
    def wrap() -> None:
        raise Rejected("no") from ExceptionGroup("all", [error_of(check)])  # type: ignore[type-var]

    assert functions(traceback_of(error_of(wrap))) == FRAMES


def wrapped(cause: BaseException | None) -> BaseException:
    def wrap() -> None:
        raise RuntimeError("cannot sync") from cause

    return error_of(wrap)


def test_a_traceback_ends_with_the_innermost_cause_also_from_a_group_or_a_process() -> None:
    error = wrapped(wrapped(KeyError("price")))
    copy = RemoteError.of(error).error()
    copy_of_cause = RemoteError.of(KeyError("price")).error()
    for each in error, BaseExceptionGroup("", [error]), copy, wrapped(copy), wrapped(copy_of_cause):
        assert str(traceback_of(each)).endswith("in wrap\nCaused by KeyError: 'price'")
    assert "Caused" not in str(traceback_of(RemoteError.of(wrapped(None)).error()))


def test_a_long_cause_keeps_its_class_and_the_frames_under_a_codec() -> None:
    coding = PayloadCodec(Cipher())
    request = coding._with_encoded({"traceback": traceback_of(wrapped(ValueError("é\n\udc80" * 2000)))})
    assert "in wrap\nCaused by ValueError: é" in coding.decode(request)["traceback"]


class Card(pydantic.BaseModel):
    number: int


@pytest.mark.sweep
async def test_the_dead_letter_of_an_invalid_body_does_not_quote_it_as_a_cause(client: AsyncClient) -> None:
    worker = Worker(client)

    @worker.handler(QUEUE, dead_letter_queue="dead")
    def charge(card: Card) -> None: ...

    await enqueued(client, {"number": "a secret"})
    await worker.run(until_empty=True, signals=False)
    [origin] = await origins(client)
    assert "secret" not in repr(origin)


def test_libraries_are_left_out_unless_the_handler_belongs_to_one() -> None:
    def installed(package: str, inner: Any) -> Any:
        names = {"__name__": f"{package}.jobs", "inner": inner}
        source = f"def {package}(): inner()"
        exec(compile(source, f"/venv/site-packages/{package}/jobs.py", "exec"), names)  # noqa: S102 - test code
        return names[package]

    error = error_of(installed("shop", installed("library", None)))
    assert functions(traceback_of(error)) == ["error_of"]
    assert functions(traceback_of(error, "shop.jobs")) == ["error_of", "shop"]


@pytest.mark.parametrize(("size", "kept"), [(7, "a\nbb\né"), (6, "bb\né"), (5, "bb\né"), (4, "é"), (1, "")])
def test_a_long_traceback_loses_its_outer_frames(size: int, kept: str) -> None:
    assert truncate("a\nbb\né", size) == kept


def test_an_encoded_traceback_fits_and_keeps_the_innermost_frame() -> None:
    coding = PayloadCodec(Cipher())
    request = coding._with_encoded({"traceback": "\n".join(letter * 340 for letter in "abc")})
    assert request["traceback"].startswith(MARK)
    assert len(request["traceback"]) <= TRACEBACK_BYTES_MAX
    assert coding.decode(request)["traceback"].endswith("\n" + "c" * 340)


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["thread", "async", "bulk", "bulk entry"])
@pytest.mark.parametrize("limit", ["retries", "max_failures"])
async def test_a_dead_letter_says_where_its_handler_failed(client: AsyncClient, kind: str, limit: str) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"} | ({} if limit == "retries" else {limit: 1}))
    worker, options = Worker(client), {"retries": 0} if limit == "retries" else {}

    async def in_the_loop() -> None:
        check()

    def bulk(bodies: list[int]) -> Any:
        return check() if kind == "bulk" else [error_of(check)]

    if kind.startswith("bulk"):
        worker.bulk_handler(QUEUE, size=2, wait_seconds=0, **options)(bulk)
    else:
        worker.handler(QUEUE, **options)(check if kind == "thread" else in_the_loop)
    await enqueued(client, 1)
    await worker.run(until_empty=True, signals=False)
    [origin] = await origins(client)
    text = "JSONDecodeError: Expecting value: line 1 column 1 (char 0)"
    assert origin.reason == (f"rejected: {text}" if limit == "retries" else "max_failures")
    assert functions(origin.traceback) == FRAMES


async def test_a_timeout_says_where_the_handler_was_waiting(client: AsyncClient) -> None:
    worker = Worker(client)
    started = asyncio.Event()

    @worker.handler(QUEUE, retries=0, dead_letter_queue="dead", timeout_seconds=0.01)
    async def hang() -> None:
        started.set()
        await asyncio.Event().wait()

    while not started.is_set():  # on a busy machine, a job can time out before its function starts
        await enqueued(client, 1)
        await worker.run(until_empty=True, signals=False)
    assert functions((await origins(client))[-1].traceback) == ["hang"]


@pytest.mark.slow  # starts a handler process
async def test_a_process_reports_its_frames_and_learns_of_a_failed_job(client: AsyncClient, load: Load) -> None:  # noqa: F811
    program = load("""
def inner() -> None:
    raise Odd("cannot be ", "unpickled")

@worker.handler("jobs", retries=0, dead_letter_queue="dead")
def job(number: int) -> None:
    inner()

@worker.handler("callbacks", dead_letter_queue="dead")
def callback(number: int, delivery: SyncDelivery) -> None:
    raise Rejected(delivery.failed.reason)
""")
    await program.job.aenqueue(1, then=program.callback.message(1, when="failed"))
    await program.worker.run(until_empty=True, signals=False)
    assert [(origin.reason, functions(origin.traceback)) for origin in await origins(client)] == [
        ("rejected: Odd: cannot be unpickled", ["job", "inner"]),
        ("rejected: rejected: Odd: cannot be unpickled", ["callback"]),
    ]


async def test_a_block_on_a_stream_reports_its_frames(client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead", "max_failures": 1})
    await enqueued(client, 1, 2, 3)
    async with client.stream() as stream:
        leased = await client.lease(QUEUE, max=2)
        await asyncio.gather(*(stream.nack(QUEUE, [each.receipt], traceback=str(each.body)) for each in leased))
    async with client.queue(QUEUE).consume() as deliveries:
        with pytest.raises(ValueError, match="Expecting"):
            async with await anext(aiter(deliveries)):
                check()
    first, second, third = [origin.traceback for origin in await origins(client)]
    assert (first, second, functions(third)) == ("1", "2", FRAMES)


async def test_a_redrive_removes_the_traceback(client: AsyncClient) -> None:
    await client.define_queue(QUEUE, {"dead_letter_queue": "dead"})
    await enqueued(client, 1)
    [leased] = await client.lease(QUEUE)
    with pytest.raises(Refused, match="traceback: give at most 1,024 bytes"):
        await client.reject(QUEUE, [leased.receipt], traceback="é" * 513)
    await client.transact([Reject(QUEUE, [leased.receipt], traceback="é" * 512)])
    [letter] = (await client.peek("dead")).messages
    assert letter.dead_letter
    assert letter.dead_letter.traceback == "é" * 512
    await client.redrive_messages("dead", [letter.id])
    await client.reject(QUEUE, [(await client.lease(QUEUE))[0].receipt])
    assert [origin.traceback for origin in await origins(client)] == [None]


@pytest.mark.sweep
@pytest.mark.parametrize("is_recorded", [False, True])
@pytest.mark.parametrize("limit", ["retries", "max_failures"])
async def test_the_failure_reaches_the_callback_and_the_dead_letter_and_a_codec_hides_it(
    node: Node, client: AsyncClient, is_recorded: bool, limit: str
) -> None:
    seen: dict[str, Any] = {}
    async with AsyncClient(node.url, codec=Cipher()) as encrypting:
        worker = Worker(encrypting)

        @worker.handler(QUEUE, dead_letter_queue="dead", retries=0 if limit == "retries" else None)
        async def charge(order: int, delivery: Delivery) -> None:
            seen["job"] = delivery.failed
            raise ValueError("the card is declined") from KeyError("stolen")

        @worker.handler("callbacks")
        async def apologize(order: int, delivery: Delivery) -> None:
            seen["callback"], seen["stored"] = delivery.failed, delivery.attributes

        @worker.handler("dead")
        async def inspect(delivery: Delivery) -> None:
            seen["letter"] = delivery.dead_letter
            if not is_recorded:
                seen["stored letter"] = await client.message("dead", delivery.id)

        async def send() -> str:
            await encrypting.define_queue(QUEUE, {} if limit == "retries" else {limit: 1})
            return (await charge.aenqueue(1, then=apologize.message(1, when="failed"))).id

        if is_recorded:
            with Recorder() as recorder:
                message_id = await send()
                await recorder.work(worker, follow_failures=True)
        else:
            message_id = await send()
            await worker.run(until_empty=True, signals=False)
            assert not re.search("declined|charge|stolen", repr([seen["stored"], seen["stored letter"]]))
    reason = f"{'rejected' if limit == 'retries' else limit}: ValueError: the card is declined"
    assert (seen["job"], seen["callback"]) == (None, FailedJob(QUEUE, message_id, reason))
    assert functions(seen["letter"].traceback) == ["charge"]
    assert seen["letter"].traceback.endswith("Caused by KeyError: 'stolen'")
