"""A worker says at its start if `reject_failures` would miss its tasks."""

import re
from unittest.mock import Mock

import pytest
from celery import Celery, signals

from raftq.celery import worker_hooks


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
