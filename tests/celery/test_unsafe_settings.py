"""A worker says at its start if a crash would lose its tasks."""

from __future__ import annotations

import re
from unittest.mock import Mock

import pytest
from celery import Celery, signals
from celery.concurrency import get_implementation

from raftq.celery import worker_hooks

BOTH = {"acks_late": True, "reject_on_worker_lost": True}


@pytest.mark.parametrize(
    ("broker", "pool", "settings", "task_options", "advised"),
    [
        ("raftq://", "prefork", {}, {}, ["acks_late", "reject_on_worker_lost"]),
        ("raftq://", "prefork", {"acks_late": True}, {}, ["reject_on_worker_lost"]),
        ("raftq://", "threads", {}, {}, ["acks_late"]),
        ("raftq://", "prefork", BOTH, {}, []),
        ("raftq://", "prefork", {}, BOTH, []),
        ("raftq://", "prefork", BOTH, {"acks_late": False}, []),
        ("memory://", "prefork", {}, {}, []),
    ],
)
def test_a_worker_names_the_settings_without_which_it_loses_tasks(
    broker, pool, settings, task_options, advised, caplog
):
    worker_hooks.install()
    with Celery(broker=broker, set_as_current=False, fixups=[]) as app:
        app.conf.update({f"task_{name}": value for name, value in settings.items()})
        for name in [name for name in app.tasks if not name.startswith("celery.")]:
            del app.tasks[name]  # the shared tasks of other tests

        @app.task(shared=False, **task_options)
        def send(): ...

        consumer = Mock(app=app, connection=app.connection(), pool=get_implementation(pool)(1, app=app))
        assert [error for _, error in signals.worker_ready.send(consumer) if error] == []
    assert re.findall(r"task_(\w+) = True", caplog.text) == advised


@pytest.mark.parametrize(
    ("acks_late", "task_options", "advice"),
    [
        (True, {}, []),
        (False, {}, ["set task_acks_late"]),
        (True, {"acks_late": False}, ["remove their acks_late=False"]),
    ],
)
def test_a_worker_warns_that_reject_failures_needs_late_acks(acks_late, task_options, advice, caplog):
    worker_hooks.install()
    with Celery(broker="raftq://", set_as_current=False, fixups=[]) as app:
        app.conf.update(task_acks_late=acks_late, broker_transport_options={"reject_failures": True})
        for name in [name for name in app.tasks if not name.startswith("celery.")]:
            del app.tasks[name]  # the shared tasks of other tests

        @app.task(name="send", shared=False, **task_options)
        def send(): ...

        signals.worker_ready.send(Mock(app=app, connection=app.connection()))
    assert re.findall(r"reject_failures misses.*\((.*)\): (.*)", caplog.text) == [("send", each) for each in advice]
