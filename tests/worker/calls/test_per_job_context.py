"""Jobs share none of the state that libraries keep for each request."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import flask
import pytest
import sentry_sdk
import structlog
from django.utils import timezone
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import text
from sqlalchemy.orm import Session

from raftq import AsyncClient, Delivery, Worker
from tests.worker.helpers import QUEUE, enqueued


async def test_the_rollback_of_one_job_leaves_the_row_of_another(client: AsyncClient, tmp_path: Path) -> None:
    app, worker = flask.Flask("shop"), Worker(client)
    app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{tmp_path}/shop.db"
    db, added, rolled_back = SQLAlchemy(app), threading.Event(), threading.Event()

    @worker.handler(QUEUE)
    def bill(is_due: bool) -> None:
        if is_due:
            db.session.execute(text("INSERT INTO invoices VALUES (1)"))
            added.set()
            rolled_back.wait()
            db.session.commit()
        else:
            added.wait()
            db.session.rollback()
            rolled_back.set()

    await enqueued(client, True, False)
    with app.app_context():
        db.session.execute(text("CREATE TABLE invoices (id)"))
        db.session.commit()
        await worker.run(signals=False, until_empty=True)
        assert db.session.scalar(text("SELECT count(*) FROM invoices")) == 1
        db.session.remove()
        db.engine.dispose()


async def test_a_flask_context_is_torn_down_in_the_thread_of_its_job(client: AsyncClient) -> None:
    app, worker, torn_down = flask.Flask("shop"), Worker(client), []
    app.teardown_appcontext(lambda error: torn_down.append(flask.g.get("thread") == threading.get_ident()))

    @worker.handler(QUEUE)
    def work() -> None:
        flask.g.thread = threading.get_ident()

    await enqueued(client, None)
    with app.app_context():
        await worker.run(signals=False, until_empty=True)
        assert torn_down == [True]


async def test_a_middleware_shares_the_flask_context_of_its_job(client: AsyncClient) -> None:
    worker, seen = Worker(client), []

    @worker.middleware
    async def log_in(delivery: Delivery, proceed: Callable[[], Awaitable[None]]) -> None:
        flask.g.setdefault("users", []).append(delivery.body)
        await proceed()

    worker.handler(QUEUE)(lambda _: seen.append(flask.g.users))
    await enqueued(client, "ada", "bob")
    with flask.Flask("shop").app_context():
        await worker.run(signals=False, until_empty=True)
    assert sorted(seen) == [["ada"], ["bob"]]


@pytest.mark.sweep
@pytest.mark.parametrize("is_async", [False, True])
async def test_a_job_sees_the_state_of_the_start_and_not_that_of_other_jobs(
    client: AsyncClient, is_async: bool
) -> None:
    worker, seen = Worker(client, concurrency=1), list[Any]()

    def work() -> None:
        tags = sentry_sdk.get_isolation_scope()._tags
        seen.append((list(flask.g), structlog.contextvars.get_contextvars(), dict(tags), vars_of_django()))
        flask.g.user = timezone._active.user = "ada"  # type: ignore[attr-defined]
        structlog.contextvars.bind_contextvars(user="ada")
        sentry_sdk.set_tag("user", "ada")

    def vars_of_django() -> Any:
        return getattr(timezone._active, "user", None)  # type: ignore[attr-defined]

    async def work_in_the_loop() -> None:
        await asyncio.sleep(0)
        work()

    worker.handler(QUEUE)(work_in_the_loop if is_async else work)
    await enqueued(client, *[None] * 5)
    with (
        flask.Flask("shop").app_context(),
        structlog.contextvars.bound_contextvars(service="shop"),
        sentry_sdk.isolation_scope() as scope,
    ):
        scope.set_tag("service", "shop")
        await worker.run(signals=False, until_empty=True)
    assert seen == [([], {"service": "shop"}, {"service": "shop"}, None)] * 5


@pytest.mark.sweep
async def test_a_session_that_all_jobs_would_share_is_reported(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    worker, session = Worker(client), ContextVar[Session]("session")
    worker.handler(QUEUE)(lambda _: None)
    token = session.set(Session())
    await worker.run(signals=False, until_empty=True)
    session.reset(token)
    assert caplog.text.count("all jobs share the Session in the context variable 'session'") == 1
