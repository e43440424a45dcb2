"""`@worker.lifespan`. Child processes are tested in `processes/test_pool.py`."""

import asyncio
import sqlite3
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager
from contextvars import ContextVar
from typing import Any

import pytest

from raftq import AsyncClient, Lifespan, NewMessage, Worker
from raftq.testing import Recorder

VARIABLE = ContextVar[str]("variable")
FORMS = ["plain", "async", "contextmanager", "asynccontextmanager"]


def add(worker: Worker, form: str, events: list[str], fails: str = "") -> Lifespan[str]:
    """Register a lifespan that works only if it is opened and closed in one thread and one context."""

    def plain() -> Iterator[str]:
        if fails == "open":
            raise ConnectionError(form)
        token = VARIABLE.set(form)
        with closing(sqlite3.connect(":memory:")):
            events.append(f"open {form}")
            yield form
        VARIABLE.reset(token)
        events.append(f"close {form}")
        if fails == "close":
            raise ConnectionError(form)

    async def in_the_loop() -> AsyncIterator[str]:
        async with asyncio.TaskGroup():
            for value in plain():
                yield value

    functions: list[Any] = [plain, in_the_loop, contextmanager(plain), asynccontextmanager(in_the_loop)]
    return worker.lifespan(functions[FORMS.index(form)])


def program(worker: Worker, events: list[str]) -> list[Lifespan[str]]:
    lifespans = [add(worker, form, events) for form in FORMS]

    @worker.handler("threads")
    def in_a_thread(body: str) -> None:
        events.append(f"job {[lifespan.value for lifespan in lifespans]}")

    @worker.handler("loop")
    async def in_the_loop(body: str) -> None:
        in_a_thread(body)

    return lifespans


OPENED, CLOSED = [f"open {form}" for form in FORMS], [f"close {form}" for form in reversed(FORMS)]
JOBS = [f"job {FORMS}"] * 2


async def test_lifespans_enclose_the_jobs_and_hooks_of_each_run_and_close_in_reverse(client: AsyncClient) -> None:
    worker, events = Worker(client), list[str]()
    worker.on_stop(lambda: events.append("first on_stop"))
    lifespans = program(worker, events)
    worker.on_start(lambda: events.append("on_start"))
    worker.on_stop(lambda: events.append("second on_stop"))
    for _ in range(2):
        events.clear()
        for queue in ("threads", "loop"):
            await client.queue(queue).enqueue("a")
        await worker.run(signals=False, until_empty=True)
        assert events == [*OPENED, "on_start", *JOBS, "first on_stop", "second on_stop", *CLOSED]
        with pytest.raises(RuntimeError, match="the lifespan plain is open only while its worker runs"):
            _ = lifespans[0].value


@pytest.mark.parametrize("form", ["plain", "async"])
@pytest.mark.parametrize("fails", ["open", "close"])
async def test_a_failing_lifespan_fails_the_run_and_the_others_are_closed(
    client: AsyncClient, form: str, fails: str
) -> None:
    worker, events = Worker(client), list[str]()
    program(worker, events)
    add(worker, form, [], fails)
    add(worker, "plain", later := list[str]())
    with pytest.raises((ConnectionError, ExceptionGroup)):
        await worker.run(signals=False, until_empty=True)
    assert events == [*OPENED, *CLOSED]
    assert later == ([] if fails == "open" else ["open plain", "close plain"])


async def test_a_stop_cancels_a_lifespan_that_is_still_opening(client: AsyncClient) -> None:
    worker, events = Worker(client), list[str]()
    program(worker, events)

    @worker.lifespan
    async def hangs() -> AsyncIterator[None]:
        worker.stop()
        try:
            await asyncio.Event().wait()
        finally:
            events.append("cancelled")
        yield

    await worker.run(signals=False)
    assert events == [*OPENED, "cancelled", *CLOSED]


async def test_a_lifespan_that_fails_while_it_is_open_stops_the_worker(client: AsyncClient) -> None:
    worker, started = Worker(client), asyncio.Event()
    program(worker, [])

    async def refresh() -> None:
        await started.wait()
        raise ConnectionError("no token")

    @worker.lifespan
    async def tokens() -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            group.create_task(refresh())
            yield

    @worker.on_start
    async def start() -> None:
        started.set()

    with pytest.raises(ExceptionGroup):
        await worker.run(signals=False)


def recorded(worker: Worker, recorder: Recorder) -> Any:
    for queue in ("threads", "loop"):
        recorder.record(queue, NewMessage(body="a"))
    return recorder.work(worker)


def test_a_recorder_opens_the_lifespans_that_are_not_overridden(raftq_recorder: Recorder) -> None:
    worker, events = Worker(), list[str]()
    plain, in_the_loop, *_ = program(worker, events)
    with plain.override("plain"), in_the_loop.override("async"):
        recorded(worker, raftq_recorder)
    assert events == [*OPENED[2:], *JOBS, *CLOSED[:2]]


async def test_a_recorder_closes_the_lifespans_after_a_handlers_error(raftq_recorder: Recorder) -> None:
    worker, events = Worker(), list[str]()
    program(worker, events)

    @worker.handler("broken")
    def broken() -> None:
        raise KeyError("broken")

    await broken.aenqueue()
    with pytest.raises(KeyError):
        await raftq_recorder.work(worker)
    assert events == [*OPENED, *CLOSED]


async def test_a_function_that_does_not_yield_is_refused_with_advice(client: AsyncClient) -> None:
    worker: Any = Worker(client)
    program(worker, [])

    async def forgets() -> None: ...

    with pytest.raises(TypeError, match="forgets needs a `yield`"):
        worker.lifespan(forgets)
    with pytest.raises(TypeError, match="without parameters"):
        worker.lifespan(lambda app: None)
    worker.lifespan(lambda: 1)
    with pytest.raises(TypeError, match="write `yield` instead of `return`"):
        await worker.run(signals=False)


@pytest.mark.parametrize("stops", [1, 2])
async def test_only_a_second_signal_ends_a_lifespan_that_hangs_while_it_closes(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch, stops: int
) -> None:
    monkeypatch.setattr("raftq.worker.running.run_loop.CLEAN_UP_SECONDS", 0)
    worker, events, is_closing, may_close = Worker(client), list[str](), asyncio.Event(), asyncio.Event()
    program(worker, events)

    @worker.lifespan
    async def pool() -> AsyncIterator[None]:
        yield
        is_closing.set()
        await may_close.wait()

    run = asyncio.create_task(worker.run(signals=False, until_empty=True))
    await is_closing.wait()
    for _ in range(stops):
        worker.stop()
    if stops == 1:
        await client.cluster()  # let the event loop run
        may_close.set()
        await run
    else:
        with pytest.raises(TimeoutError, match="pool did not finish"):
            await run
    assert events == [*OPENED, *CLOSED]


@pytest.mark.parametrize(
    "source",
    [
        "@worker.lifespan\ndef pool() -> Missing[int]: yield 1",
        "@worker.on_start\ndef start() -> Missing: ...",
        "@worker.on_stop\nasync def stop() -> Missing: ...",
        "@worker.middleware\nasync def log(delivery: Missing, proceed: Missing) -> None: ...",
    ],
)
def test_annotations_may_name_types_that_only_type_checkers_import(source: str) -> None:
    names: dict[str, Any] = {"worker": (worker := Worker())}
    exec(compile(source, "tasks.py", "exec", dont_inherit=True), names)  # noqa: S102 - test code
    assert worker._on_start or worker._on_stop or worker._middlewares
