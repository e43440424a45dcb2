"""A handler's methods in code that cannot await, although an event loop runs: they act at once, and never hang."""

import ast
import asyncio
import gc
import importlib
import inspect
import logging.handlers
import signal
import subprocess
import sys
import threading
import weakref
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import uvloop
from greenlet import greenlet

from raftq import Client, OutcomeUnknown, Worker
from raftq.client.connection.http import transport
from raftq.worker import worker_loop
from raftq.worker.enqueuing import await_guard
from raftq.worker.worker_loop import WorkerLoop
from tests.client.fake_nodes import running
from tests.worker.helpers import QUEUE, enqueued

pytestmark = pytest.mark.sweep


@pytest.fixture
def url():
    """A node in another thread, since the tests block their own event loop."""
    started, stop = Future(), Future()

    async def serve():
        async with running() as node:
            started.set_result(node.url)
            await asyncio.wrap_future(stop)

    thread = threading.Thread(target=asyncio.run, args=[serve()])
    thread.start()
    yield started.result(90)
    stop.set_result(None)
    thread.join()


@pytest.fixture
def jobs(url):
    worker = Worker(url)

    @worker.handler("plain")
    def plain(body: int) -> None: ...

    @worker.handler("async", result_seconds=60)
    async def async_(body: int) -> None: ...

    def send():
        plain.enqueue(1)
        async_.enqueue(1)
        async_.enqueue_many([2])

    with Client(url) as client:
        yield SimpleNamespace(plain=plain, async_=async_, send=send, ready=lambda: client.stats()["ready"])
    if worker._client._separate is not None:
        worker._client._separate[1].close()


@contextmanager
def log_handler(emit):
    handler = logging.Handler(logging.WARNING)
    handler.emit = emit
    logging.getLogger().addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger().removeHandler(handler)


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("from_task", [False, True])
def test_plain_code_enqueues_while_the_loop_of_another_greenlet_runs(jobs, new_loop, from_task):
    """Playwright leaves its loop from a callback. gevent leaves it from a task that calls a patched function."""
    plain_code, loop = greenlet.getcurrent(), new_loop()

    async def main():
        if from_task:
            plain_code.switch()
        else:
            loop.call_soon(plain_code.switch)
            await asyncio.sleep(0)

    dispatcher = greenlet(lambda: loop.run_until_complete(main()))
    dispatcher.switch()
    try:
        assert asyncio.get_running_loop() is loop
        jobs.send()
    finally:
        dispatcher.switch()
        loop.close()
    assert jobs.ready() == 3


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
@pytest.mark.parametrize("with_runner", [False, True])
def test_a_callback_of_the_loop_can_pass_an_enqueue_to_create_task(jobs, new_loop, with_runner):
    sent = []

    async def main():
        loop = asyncio.get_running_loop()
        loop.call_soon(lambda: sent.append(loop.create_task(jobs.async_.enqueue(1))))
        await asyncio.sleep(0)
        is_known_as_callback = with_runner or new_loop is asyncio.new_event_loop
        assert inspect.iscoroutine(sent[0].get_coro()) == is_known_as_callback
        return await sent[0]

    with asyncio.Runner(loop_factory=new_loop) as runner:
        assert (runner.run if with_runner else runner.get_loop().run_until_complete)(main()).id
    assert jobs.ready() == 1


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop])
def test_a_method_that_is_itself_the_callback_of_the_loop_acts(jobs, new_loop):
    cancelled = jobs.async_.enqueue(0).id

    async def main():
        loop = asyncio.get_running_loop()
        loop.call_soon(jobs.async_.enqueue, 1)
        loop.call_soon(jobs.async_.enqueue_many, [2, 3])
        loop.call_soon(jobs.plain.enqueue, 4)
        loop.call_soon(jobs.async_.cancel, cancelled)
        await asyncio.sleep(0)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
    assert jobs.ready() == 4


@pytest.mark.parametrize("how", ["run_forever", "run_until_complete", "thread", "executor"])
def test_a_method_that_is_the_callback_of_uvloop_acts_without_a_runner(jobs, monkeypatch, how):
    monkeypatch.delitem(sys.modules, "greenlet")
    loop = uvloop.new_event_loop()
    loop.call_soon(jobs.async_.enqueue, 1)
    if how == "run_until_complete":
        loop.run_until_complete(asyncio.sleep(0))
    else:
        loop.call_soon(loop.stop)
        if how == "thread":
            (thread := threading.Thread(target=loop.run_forever)).start()
            thread.join()
        elif how == "executor":
            with ThreadPoolExecutor() as pool:
                pool.submit(loop.run_forever)
        else:
            loop.run_forever()
    loop.close()
    assert jobs.ready() == 1


async def run_statement(source, variables):
    """Run one statement of a notebook's cell, as IPython does."""
    code = compile(source, "<cell>", "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
    if (coroutine := eval(code, variables)) is not None:  # noqa: S307 - the test's own cell
        await coroutine


async def test_a_notebook_enqueues_with_and_without_await(jobs):
    variables = {"jobs": jobs, "asyncio": asyncio}
    await run_statement("sent = jobs.async_.enqueue(1)", variables)
    await run_statement("jobs.send()", variables)
    assert jobs.ready() == 4
    await run_statement("task = asyncio.create_task(jobs.async_.enqueue(1))", variables)
    await run_statement("await asyncio.gather(sent, task, jobs.async_.enqueue(1))", variables)
    assert jobs.ready() == 6


async def test_a_notebook_is_warned_of_a_coroutine_that_it_keeps_without_awaiting_it(jobs, monkeypatch, caplog):
    monkeypatch.setattr(await_guard, "UNAWAITED_SECONDS", 0)
    variables = {"jobs": jobs, "asyncio": asyncio}
    await run_statement("await jobs.async_.enqueue(1)", variables)
    assert "not awaited" not in caplog.text
    await run_statement("kept = jobs.async_.enqueue(await asyncio.sleep(0, 1))", variables)
    await asyncio.sleep(0.001)
    assert "not awaited" in caplog.text
    await variables["kept"]
    assert jobs.ready() == 2


@pytest.mark.parametrize("source", ["job.result('1')", "job.results(['1'])", "next(iter(job.watch('1')))"])
async def test_a_notebook_cannot_block_the_worker_whose_job_it_waits_for(url, source):
    worker = Worker(url)

    @worker.handler("plain", result_seconds=60)
    def job(body: int) -> None: ...

    async with worker._client.opened():
        with pytest.raises(RuntimeError, match="would block this event loop"):
            await run_statement(source, {"job": job})


def test_a_destructor_in_the_thread_of_the_client_is_told_the_cure(url):
    refusal = Future()

    class Report:
        def __del__(self):
            try:
                client.queue("plain").enqueue(1)
            except RuntimeError as error:
                refusal.set_result(str(error))

    async def collect(_client):
        report = Report()
        report.cycle = report
        del report
        gc.collect()

    with Client(url) as client:
        client._call(collect)
    assert "make the call in a `close` method" in refusal.result(0)


async def test_a_logging_handler_enqueues_from_async_code(jobs):
    with log_handler(lambda _: jobs.send()):
        logging.getLogger("shop").warning("late")
    assert jobs.ready() == 3


async def test_a_signal_handler_enqueues_from_async_code(jobs):
    previous = signal.signal(signal.SIGUSR1, lambda *_: jobs.send())
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert jobs.ready() == 3


@pytest.mark.parametrize("is_object", [False, True])
async def test_a_signal_handler_that_is_an_object_or_replaces_itself_enqueues_from_async_code(jobs, is_object):
    class Shutdown:
        def __call__(self, *_):
            jobs.send()

    def once(number, _frame):
        signal.signal(number, signal.SIG_IGN)
        jobs.send()

    previous = signal.signal(signal.SIGUSR1, Shutdown() if is_object else once)
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert jobs.ready() == 3


async def test_a_buffering_log_handler_enqueues_when_async_code_closes_it(jobs):
    class Buffer(logging.handlers.BufferingHandler):
        def flush(self):
            if self.buffer:
                self.buffer.clear()
                jobs.send()

    handler = Buffer(10)
    handler.handle(logging.makeLogRecord({}))
    handler.close()
    assert jobs.ready() == 3


async def test_a_finalizer_enqueues_from_async_code(jobs):
    weakref.finalize(set(), jobs.send)
    assert jobs.ready() == 3


def test_a_signal_handler_enqueues_and_closes_its_client_while_all_greenlets_wait(jobs, url):
    program = f"""
from gevent import monkey; monkey.patch_all()
import gevent, gevent.event, signal
from raftq import Client

def on_signal(*_):
    assert gevent.getcurrent() is gevent.get_hub()
    with Client({url!r}) as client:
        client.queue("plain").enqueue(1)

def interrupt():
    try:
        signal.raise_signal(signal.SIGUSR1)
    finally:
        done.set()

done = gevent.event.Event()
signal.signal(signal.SIGUSR1, on_signal)
gevent.get_hub().loop.run_callback(interrupt)
done.wait()
"""
    finished = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=90, check=True)
    assert (finished.stderr, jobs.ready()) == ("", 1)


async def test_a_destructor_enqueues_from_async_code(jobs):
    class Report:
        def __del__(self):
            jobs.send()

    Report()
    assert jobs.ready() == 3


async def test_a_module_that_a_task_imports_enqueues(jobs, tmp_path, monkeypatch):
    (tmp_path / "imported_app.py").write_text("import shop_jobs\nshop_jobs.send()")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "shop_jobs", jobs)
    del sys.modules[importlib.import_module("imported_app").__name__]
    assert jobs.ready() == 3


async def test_a_plain_function_that_a_task_calls_still_must_not_block(jobs):
    with pytest.raises(RuntimeError, match="would block this event loop"):
        jobs.send()


def test_cancel_of_an_async_handler_acts_at_once_in_plain_code(jobs, url):
    waiting, other, leased = (jobs.async_.enqueue(1, priority=priority).id for priority in (0, 0, 9))
    with Client(url) as client:
        client.lease("async")
    cancelled, too_late = jobs.async_.cancel(waiting), jobs.async_.cancel(leased)
    assert (bool(cancelled), bool(too_late), f"{cancelled} {too_late}", jobs.ready()) == (True, False, "True False", 1)
    assert asyncio.run(jobs.async_.cancel(other)) is True
    assert inspect.iscoroutinefunction(jobs.async_.cancel)


def test_the_async_methods_and_results_stay_lazy_in_plain_code(jobs):
    job = jobs.async_
    message = job.enqueue(1).id
    for lazy in job.aenqueue(2), job.acancel(message), job.result(message), job.results([message]):
        assert inspect.iscoroutine(lazy)
        lazy.close()
    assert jobs.ready() == 1


async def test_a_job_enqueues_while_the_loop_waits_for_its_lock(jobs, url):
    """Such as the lock of a logging handler, while the worker logs another job's failure."""
    worker, lock, is_waiting = Worker(url), threading.Lock(), threading.Event()
    loop = asyncio.get_running_loop()
    await jobs.plain.aenqueue(1)

    def log_in_the_loop():
        is_waiting.set()
        with lock:
            pass

    @worker.handler("plain")
    def work(body: int) -> None:
        if body == 1:
            with lock:
                loop.call_soon_threadsafe(log_in_the_loop)
                is_waiting.wait()
                work.enqueue(2)

    await worker.run(signals=False, until_empty=True)
    assert worker.counts.ended == {("plain", "acked"): 2}


async def test_a_job_in_a_thread_knows_the_nodes_that_its_worker_has_discovered(client):
    worker, known = Worker(client), []
    await enqueued(client, 1)
    client._custom_transport = None

    @worker.handler(QUEUE)
    def work(_: int) -> None:
        client._caller.discovery._table.members.append("http://127.0.0.1:1")
        known.extend(worker._client._separate_client()._wrapped._caller.discovery.nodes())

    await worker.run(signals=False, until_empty=True)
    assert "http://127.0.0.1:1" in known


async def test_a_thread_does_not_wait_forever_for_the_blocked_loop_of_its_worker(monkeypatch):
    monkeypatch.setattr(worker_loop, "WAKE_SECONDS", 0.001)
    loop, outcome = WorkerLoop(0), Future()
    loop._blocked_seconds = 0.01

    def call():
        try:
            loop.run(asyncio.sleep(0))
        except OutcomeUnknown as error:
            outcome.set_result(str(error))

    threading.Thread(target=call, daemon=True).start()
    assert "event loop has been blocked" in outcome.result(90)
    with pytest.raises(RuntimeError, match="cannot wait for the worker's event loop in that loop"):
        loop.run(asyncio.sleep(0))
    for _ in range(3):
        await asyncio.sleep(0)


def test_a_signal_handler_enqueues_while_the_first_enqueue_creates_its_client(jobs, monkeypatch):
    def interrupted(ca_file):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return transport.TrustStore(ca_file)

    monkeypatch.setattr(transport, "TrustStore", interrupted)
    previous = signal.signal(signal.SIGUSR1, lambda *_: jobs.plain.enqueue(2))
    try:
        jobs.plain.enqueue(1)
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert jobs.ready() == 2


def test_a_signal_handler_enqueues_while_the_program_creates_another_client(jobs, url, monkeypatch):
    trust_store = transport.TrustStore

    def interrupted(ca_file):
        monkeypatch.setattr(transport, "TrustStore", trust_store)
        signal.raise_signal(signal.SIGUSR1)
        return trust_store(ca_file)

    monkeypatch.setenv("RAFTQ_URL", url)
    unused = Client()
    monkeypatch.setattr(transport, "TrustStore", interrupted)
    previous = signal.signal(signal.SIGUSR1, lambda *_: unused.queue("plain").enqueue(1))
    try:
        Client(url).close()
    finally:
        signal.signal(signal.SIGUSR1, previous)
        unused.close()
    assert jobs.ready() == 1


def test_a_call_that_interrupts_the_import_of_aiohttp_fails_at_once_and_the_next_one_works(jobs, monkeypatch):
    with monkeypatch.context() as during_the_import:
        during_the_import.setattr(sys.modules["aiohttp"].__spec__, "_initializing", True, raising=False)
        with pytest.raises(RuntimeError, match="write `import aiohttp` at the top"):
            jobs.plain.enqueue(1)

    jobs.plain.enqueue(2)
    assert jobs.ready() == 1


def test_a_producer_loads_aiohttp_only_to_send_and_never_the_server_or_the_command_line(url):
    program = f"""
import sys
from raftq import Worker
task = Worker({url!r}).task(name="task")(lambda number: None)
assert "aiohttp" not in sys.modules
for number in range(5):
    task.enqueue(number)
assert "aiohttp" in sys.modules
assert not {{"lmdb", "click", "tomlkit", "dotenv"}} & set(sys.modules)
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_a_blocking_client_imports_aiohttp_in_the_calling_thread_before_any_timeout_runs(url):
    program = f"import sys, raftq; raftq.Client({url!r}); assert 'aiohttp' in sys.modules"
    subprocess.run([sys.executable, "-c", program], check=True)
