"""A job has one application context. Under a middleware too, its teardown runs once, last, in the function's thread."""

import asyncio
import math
import threading
from contextlib import closing, suppress
from contextvars import ContextVar
from types import SimpleNamespace

import flask
import pytest
from hypothesis import given
from hypothesis import strategies as st
from sqlalchemy import create_engine, text
from sqlalchemy.orm import scoped_session, sessionmaker

from raftq import Rejected, Worker
from raftq.worker import failed_frames
from raftq.worker.jobs import supervisor
from raftq.worker.threads.held_thread import HeldThread
from raftq.worker.threads.thread_pool import ThreadPool
from tests.support.waiting import until
from tests.worker.helpers import QUEUE, at_work, enqueued

user = ContextVar("user", default=None)


@pytest.fixture
def app():
    return flask.Flask("shop")


@pytest.fixture
def worker(client):
    return Worker(client, concurrency=1, retries=0)


async def do_nothing(_delivery, proceed):
    await proceed()


async def drain(app, worker):
    """Run the worker in a task, whose context of Flask is never torn down."""

    async def run():
        app.app_context().push()
        await worker.run(signals=False, until_empty=True)

    await asyncio.create_task(run())
    return {outcome: count for (_, outcome), count in worker.counts.ended.items()}


@pytest.mark.sweep
async def test_the_next_job_commits_no_row_of_a_failed_job(client, app, worker, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/shop.db")
    session = scoped_session(sessionmaker(engine))
    app.teardown_appcontext(lambda _: session.remove())
    worker.middleware(do_nothing)

    @worker.handler(QUEUE)
    def book(name: str) -> None:
        session.execute(text("INSERT INTO entries VALUES (:name)"), {"name": name})
        if name == "failed":
            raise ValueError("the card was declined")
        session.commit()

    with engine.begin() as connection:
        connection.execute(text("CREATE TABLE entries (name)"))
    await enqueued(client, "failed", "good")
    await drain(app, worker)
    with engine.begin() as connection:
        assert connection.scalars(text("SELECT name FROM entries")).all() == ["good"]
    engine.dispose()


@pytest.mark.sweep
@pytest.mark.parametrize("form", ["def", "async def", "async def under a decorator"])
@pytest.mark.parametrize("calls", [0, 1, 2])
async def test_one_teardown_follows_the_middleware_where_the_function_has_run(client, app, worker, form, calls):
    teardowns = []

    @app.teardown_appcontext
    def tear_down(error):
        teardowns.append((flask.g.steps, flask.g.threads - {threading.get_ident()}, user.get(), error))

    @worker.middleware
    async def around(delivery, proceed):
        flask.g.steps, flask.g.threads = ["before"], set()
        user.set("ada")
        for _ in range(calls):
            await proceed()
        await delivery.ack()
        flask.g.steps.append("after")

    def work(_):
        flask.g.steps.append("call")
        flask.g.threads.add(threading.get_ident())

    async def work_in_loop(body):
        work(body)

    def decorated(body):
        return work_in_loop(body)

    worker.handler(QUEUE)({"def": work, "async def": work_in_loop}.get(form, decorated))
    await enqueued(client, None)
    await drain(app, worker)
    assert teardowns == [(["before", *["call"] * calls, "after"], set(), "ada", None)]


async def test_an_error_of_the_teardown_fails_the_job(client, app, worker):
    app.teardown_appcontext(lambda _: 1 / 0)
    worker.middleware(do_nothing)
    worker.handler(QUEUE)(lambda _: None)
    await enqueued(client, None)
    assert await drain(app, worker) == {"rejected": 1}


@pytest.mark.parametrize("has_middleware", [False, True])
async def test_the_teardown_gets_a_returned_rejection(client, app, worker, has_middleware):
    errors, rejection = [], Rejected("declined")
    app.teardown_appcontext(errors.append)
    if has_middleware:
        worker.middleware(do_nothing)
    worker.handler(QUEUE)(lambda _: rejection)
    await enqueued(client, None)
    assert (await drain(app, worker), errors) == ({"rejected": 1}, [rejection])


@pytest.mark.sweep
async def test_a_timeout_fails_the_job_at_once_and_leaves_the_teardown_to_its_thread(client, app, worker):
    events, may_return = [], threading.Event()
    worker.middleware(do_nothing)

    @worker.handler(QUEUE, timeout_seconds=0.2)
    def transfer(_) -> None:
        may_return.wait(60)
        events.append(("return", threading.get_ident()))

    await enqueued(client, None)
    with app.app_context():
        app.teardown_appcontext(lambda _: events.append(("teardown", threading.get_ident())))
        async with at_work(worker):
            await until(lambda: worker.counts.ended)
            assert not events
            may_return.set()
            await until(lambda: len(events) == 2)
        assert events == [("return", events[0][1]), ("teardown", events[0][1])]


@pytest.mark.sweep
@given(st.lists(st.sampled_from(["returns", "raises", "is abandoned"]), max_size=4))
def test_the_last_step_runs_once_after_the_calls_of_its_thread_and_frees_that_thread(calls):
    events, may_return = [], threading.Event()

    def call(how):
        if how == "is abandoned":
            may_return.wait(60)
        events.append((how, threading.get_ident()))
        if how == "raises":
            raise ValueError

    async def job():
        with closing(ThreadPool()) as pool:
            thread = HeldThread(pool)
            for how in calls:
                waiting = thread.run(lambda how=how: call(how))
                if how == "is abandoned":
                    waiting.cancel()
                with suppress(asyncio.CancelledError):
                    await waiting
            await thread.end(lambda: call("last step"))
            may_return.set()
            assert (await thread.run(lambda: 7)).value == 7  # a middleware may proceed in a task that outlives it
            await until(lambda: not pool.busy)

    asyncio.run(job())
    [(end, held)] = [(index, thread) for index, (how, thread) in enumerate(events) if how == "last step"]
    held_calls = calls[: calls.index("is abandoned") + 1] if "is abandoned" in calls else calls
    assert [how for how, thread in events[:end] if thread == held] == held_calls


@pytest.fixture
def slow_teardown(app):
    """A teardown of a job that lasts until the test sets `may_end`, and then raises the job's `g.error`."""
    state = SimpleNamespace(has_begun=False, may_end=threading.Event())

    @app.teardown_appcontext
    def tear_down(_error):
        if "error" in flask.g:
            state.has_begun = True
            state.may_end.wait(60)
            if flask.g.error:
                raise flask.g.error

    yield state
    state.may_end.set()


@pytest.mark.sweep
@pytest.mark.parametrize(("error", "outcome"), [(None, "acked"), (OSError("no commit"), "rejected")])
@pytest.mark.parametrize("end", ["timeout", "grace period"])
async def test_a_teardown_that_has_begun_decides_about_its_job(
    client, app, slow_teardown, monkeypatch, end, error, outcome
):
    worker = Worker(client, retries=0, grace_seconds=0.01)
    worker.middleware(do_nothing)
    worker.handler(QUEUE, timeout_seconds=600)(lambda _: setattr(flask.g, "error", error))

    async def wait(task, seconds, real_wait=supervisor.wait):
        """The teardown ends only after the worker has noticed the timeout or the end of the grace period."""
        if seconds == supervisor.CLEAN_UP_SECONDS:
            slow_teardown.may_end.set()
        await real_wait(task, seconds if slow_teardown.may_end.is_set() else 0.01)

    monkeypatch.setattr(supervisor, "wait", wait)
    monkeypatch.setattr(supervisor, "CLEAN_UP_SECONDS", 61)
    await enqueued(client, None)
    with app.app_context():
        async with at_work(worker):
            await until(lambda: slow_teardown.has_begun)
            if end == "timeout":
                monkeypatch.setattr(failed_frames, "job_time", lambda: math.inf)
                await until(lambda: worker.counts.ended)
    assert [name for _, name in worker.counts.ended] == [outcome]


@pytest.mark.sweep
@pytest.mark.parametrize("has_middleware", [False, True])
async def test_a_teardown_that_hangs_times_out_and_its_late_error_is_logged(
    client, app, worker, slow_teardown, monkeypatch, caplog, has_middleware
):
    monkeypatch.setattr(supervisor, "CLEAN_UP_SECONDS", 0.01)
    if has_middleware:
        worker.middleware(do_nothing)
    worker.handler(QUEUE, timeout_seconds=0.2)(lambda _: setattr(flask.g, "error", OSError("no commit")))

    await enqueued(client, None)
    with app.app_context():
        async with at_work(worker):
            await until(lambda: worker.counts.ended)
            slow_teardown.may_end.set()
            await until(lambda: "OSError: no commit" in caplog.text)
    assert [name for _, name in worker.counts.ended] == ["rejected"]


@pytest.mark.sweep
@pytest.mark.parametrize("form", ["single", "middleware", "bulk"])
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("forgets", [False, True])
async def test_the_teardown_gets_the_error_of_a_missing_await(client, app, worker, form, is_async, forgets):
    """Otherwise it would commit the work of a job that is then retried."""
    errors = []
    app.teardown_appcontext(errors.append)

    def work(_numbers: list) -> None:
        if forgets:
            asyncio.sleep(0)

    async def async_work(numbers: list) -> None:
        work(numbers)

    if form == "middleware":
        worker.middleware(do_nothing)
    declare = worker.bulk_handler(QUEUE, size=1) if form == "bulk" else worker.handler(QUEUE)
    declare(async_work if is_async else work)

    await enqueued(client, [1])
    assert await drain(app, worker) == {"rejected" if forgets else "acked": 1}
    assert ["never awaited" in str(error) for error in errors] == [forgets]


async def test_a_missing_await_in_the_future_that_a_thread_returns_fails_the_job(client, app, worker):
    loop = asyncio.get_running_loop()
    has_torn_down = threading.Event()
    app.teardown_appcontext(lambda _: has_torn_down.set())

    async def forget() -> None:
        await until(has_torn_down.is_set)
        asyncio.sleep(0)

    @worker.handler(QUEUE)
    def work(_numbers: list):
        return asyncio.run_coroutine_threadsafe(forget(), loop)

    await enqueued(client, [1])
    assert await drain(app, worker) == {"rejected": 1}
