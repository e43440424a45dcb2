"""The thread in which `Client` works, and its callers."""

import asyncio
import inspect
import logging
import math
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from types import FrameType, SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from raftq.client.blocking import background_loop
from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection.event_loop_binding import delaying_forks
from raftq.client.errors import OutcomeUnknown


async def nothing() -> None: ...


async def answer() -> int:
    return 42


@pytest.fixture
def loop() -> Iterator[BackgroundLoop]:
    loop = BackgroundLoop(90, at_exit=nothing)
    yield loop
    loop.stop(nothing)


@pytest.mark.sweep
def test_a_call_can_interrupt_another_one_at_every_line() -> None:
    """Signal handlers and destructors interrupt a call like this, also while the first one starts the thread. Python
    lets no other thread begin while it starts one itself."""
    lines = 0
    while _call_interrupted_at(lines):
        lines += 1
    assert lines > 20


def _call_interrupted_at(line: int) -> bool:
    """Return whether the first call of a loop has so many lines."""
    loop, left = BackgroundLoop(90, at_exit=nothing), line

    def trace(frame: FrameType, event: str, _argument: Any) -> Callable[..., Any]:
        nonlocal left
        if event == "line" and frame.f_globals["__name__"].startswith("raftq."):
            left -= 1
            if left == -1:
                assert loop.call(answer()) == 42
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        assert loop.call(answer()) == 42
    finally:
        sys.settrace(before)
    loop.stop(nothing)
    return left < 0


def test_a_ctrl_c_cancels_a_call_that_has_begun(loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    """The loop runs the coroutine. If the main thread closed it, its connection could not be closed."""
    began, ended = threading.Event(), Future[type[BaseException]]()

    async def work() -> None:
        try:
            began.set()
            await asyncio.Event().wait()
        except BaseException as error:
            ended.set_result(type(error))
            raise

    def interrupted(_call: object, _seconds: float) -> bool:
        assert began.wait(90)
        raise KeyboardInterrupt

    monkeypatch.setattr(background_loop._Call, "is_done", interrupted)
    with pytest.raises(KeyboardInterrupt):
        loop.call(work())
    assert ended.result(90) is asyncio.CancelledError
    monkeypatch.undo()


def test_a_ctrl_c_before_a_call_begins_closes_it(loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loop, "_add", Mock(side_effect=KeyboardInterrupt))
    not_begun = answer()
    with pytest.raises(KeyboardInterrupt):
        loop.call(not_begun)
    monkeypatch.undo()
    loop.call(nothing())
    assert inspect.getcoroutinestate(not_begun) == inspect.CORO_CLOSED


def test_a_call_ends_when_the_loop_is_blocked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_loop, "WAKE_SECONDS", 0.01)
    loop, blocked, free = BackgroundLoop(0.05, at_exit=nothing), threading.Event(), threading.Event()

    async def block() -> None:
        blocked.set()
        free.wait()

    def call() -> None:
        with pytest.raises(OutcomeUnknown, match="thread has been blocked"):
            loop.call(block())

    caller = threading.Thread(target=call)
    caller.start()
    assert blocked.wait(90)
    with pytest.raises(OutcomeUnknown, match="thread has been blocked"):
        loop.call(answer())
    caller.join()
    free.set()
    monkeypatch.undo()
    loop.stop(nothing)


class Handler(logging.Handler):
    """Sends each line through the client."""

    def __init__(self, loop: BackgroundLoop) -> None:
        super().__init__()
        self._loop = loop
        self.lines: list[tuple[str, object]] = []

    def emit(self, record: logging.LogRecord) -> None:
        try:
            result: object = self._loop.call(log_and_answer())
        except RuntimeError as error:
            result = str(error)
        self.lines.append((record.getMessage(), result))


async def log_and_answer() -> int:
    logging.getLogger("raftq.client").warning("from the client")
    logging.getLogger("asyncio").warning("from asyncio")
    return 42


def test_a_log_handler_can_call_the_client_although_that_logs(loop: BackgroundLoop) -> None:
    """The caller holds the lock of the handler. The lines of the client's thread must not lead to further ones."""
    handler, log = Handler(loop), logging.getLogger()
    log.addHandler(handler)
    try:
        logging.getLogger("program").warning("from the program")
        loop.stop(nothing)
    finally:
        log.removeHandler(handler)
    refused = (
        "the client cannot wait for its own thread: a log handler or destructor has called it from there. The garbage "
        "collector runs destructors in any thread: make the call in a `close` method or a `with` block instead"
    )
    assert handler.lines == [
        ("from the program", 42),
        ("from the client", refused),
        ("from asyncio", refused),
    ]


def test_eventlet_is_refused(loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "eventlet.patcher", SimpleNamespace(is_monkey_patched=lambda _: True))  # type: ignore[arg-type]
    with pytest.raises(RuntimeError, match="does not work with eventlet"):
        loop.call(answer())


async def test_an_awaited_call_returns_raises_and_is_cancelled_with_its_caller(loop: BackgroundLoop) -> None:
    started, ended = Future[None](), Future[None]()

    async def fail() -> None:
        raise KeyError("no")

    async def hang() -> None:
        started.set_result(None)
        try:
            await asyncio.Event().wait()
        finally:
            ended.set_result(None)

    assert await loop.acall(answer()) == 42
    with pytest.raises(KeyError):
        await loop.acall(fail())
    caller = asyncio.create_task(loop.acall(hang()))
    await asyncio.wrap_future(started)
    caller.cancel()
    await asyncio.wrap_future(ended)
    assert caller.cancelled()


async def test_an_awaited_call_outlasts_its_wake_ups(loop: BackgroundLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_loop, "WAKE_SECONDS", 0.001)
    assert await loop.acall(asyncio.sleep(0.02, 42)) == 42


async def test_an_awaited_call_ends_when_the_loop_is_blocked(loop: BackgroundLoop) -> None:
    free = threading.Event()

    async def block() -> None:
        free.wait()

    await loop.acall(nothing())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(background_loop, "WAKE_SECONDS", 0.01)
        patch.setattr(loop, "_blocked_timeout_seconds", 0.05)
        with pytest.raises(OutcomeUnknown, match="thread has been blocked"):
            await loop.acall(block())
    free.set()


def test_a_loop_without_a_timeout_stops() -> None:
    loop = BackgroundLoop(math.inf, at_exit=nothing)
    assert loop.call(answer()) == 42
    loop.stop(nothing)
    assert not loop._is_running


def test_a_call_after_the_loop_has_stopped_leaves_no_unawaited_coroutine(loop: BackgroundLoop) -> None:
    loop.call(nothing())
    loop.stop(nothing)
    late = answer()
    with pytest.raises(RuntimeError, match="closed"):
        loop.call(late)
    assert inspect.getcoroutinestate(late) == inspect.CORO_CLOSED


def test_a_stop_that_the_ending_loop_cancels_still_waits_for_the_thread(loop: BackgroundLoop) -> None:
    """The stop is cancelled at exit, if the garbage collector has just begun to stop the loop."""

    async def cancelled() -> None:
        raise asyncio.CancelledError

    loop.call(answer())
    loop.stop(cancelled)
    assert loop not in background_loop._running


def test_a_loop_that_is_ending_begins_no_further_call(monkeypatch: pytest.MonkeyPatch) -> None:
    """A program may exit just after it has dropped its client. A task that began so late would never finish."""
    loop, late = BackgroundLoop(90, at_exit=nothing), background_loop._Call(answer())

    async def last_step_of_the_loop(*_arguments: object) -> None:
        loop._add(late)

    monkeypatch.setattr(asyncio.BaseEventLoop, "shutdown_default_executor", last_step_of_the_loop)
    loop.call(nothing())
    loop.stop(nothing)
    assert late.is_done(0)
    assert inspect.getcoroutinestate(late.coroutine) == inspect.CORO_CLOSED
    with pytest.raises(RuntimeError, match="closed"):
        late.result()


def test_a_client_can_be_dropped_while_its_loop_closes(monkeypatch: pytest.MonkeyPatch) -> None:
    loop = BackgroundLoop(90, at_exit=nothing)
    loop.call(nothing())
    loop.stop(nothing)
    monkeypatch.setattr(BackgroundLoop, "_is_running", True)  # the loop closed just after this check
    loop.stop_soon(nothing)
    assert not loop._calls


def test_a_slow_import_in_the_clients_thread_fails_no_call_unless_it_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(background_loop, "_SET_UP_SECONDS_MAX", 3 * background_loop.WAKE_SECONDS)
    loop = BackgroundLoop(background_loop.WAKE_SECONDS, at_exit=nothing)
    monkeypatch.setattr(loop, "_start_if_needed", lambda: None)
    call = background_loop._Call(Mock())

    with delaying_forks():
        for _ in range(3):
            loop._check_responsive(call)
        with pytest.raises(OutcomeUnknown, match="thread has been blocked"):
            loop._check_responsive(call)
