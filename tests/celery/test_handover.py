"""Tasks that wait in a worker's memory are neither doubled nor lost."""

import asyncio
import os
import signal
from datetime import UTC, datetime, timedelta

import pytest
from celery.signals import worker_process_shutdown
from kombu import Queue

from raftq.celery import declare
from raftq.celery.broadcasts import Broadcasts
from raftq.node.local.polling import wait_until
from tests.celery.helpers import receive


def test_a_naive_eta_is_utc_and_waits_in_the_cluster(site):
    app, now = site.app(timezone="Asia/Tokyo"), datetime.now(UTC).replace(tzinfo=None)
    app.send_task("later", eta=now + timedelta(minutes=30))
    app.send_task("due", eta=now - timedelta(minutes=30))
    assert (site.tasks(state="delayed"), site.tasks(state="ready")) == (["later"], ["due"])


def test_a_task_that_returns_to_the_worker_that_still_has_it_is_not_started_again(site):
    app, held = site.app(options={"lease_seconds": 900}), []
    app.send_task("slow")
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        connection.drain_events(timeout=120)
        site.client.release("celery", [held[0].delivery_tag])  # ends the lease, as a long outage does
        app.send_task("next")
        connection.drain_events(timeout=120)
        assert [message.headers["task"] for message in held] == ["slow", "next"]
        for message in held:
            message.ack()
    assert site.tasks() == []


def test_a_pool_process_sends_its_events_before_it_exits(site, monkeypatch):
    monkeypatch.setattr(Broadcasts, "_send_events", lambda _: asyncio.sleep(0))  # the full second never comes
    declare(app := site.app())
    with app.events.default_dispatcher() as events:
        events.send("task-progress")
    worker_process_shutdown.send(sender=None)
    assert len(site.tasks("celeryev")) == 1


def test_a_closed_connection_returns_its_unacked_task_without_a_failure(site):
    (app := site.app()).send_task("job")
    with app.connection() as connection:
        receive(connection, [Queue("celery")], 1)
    assert [message.failures for message in site.client.peek("celery", state="ready").messages] == [0]


def test_a_task_that_arrives_for_a_cancelled_consumer_is_kept(site):
    app, messages = site.app(), []
    app.send_task("job")
    with app.connection() as connection:
        with connection.Consumer([Queue("celery")], on_message=messages.append):
            wait_until(lambda: connection.transport.inbox.wait(0), 120, "the task is in the inbox")
        with pytest.raises(TimeoutError):
            connection.drain_events(timeout=0)
    assert (messages, site.tasks()) == ([], ["job"])


@pytest.mark.sweep
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_leaves_the_tasks_of_its_parent_alone(site):
    app, held = site.app(), []
    app.send_task("job")
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        connection.drain_events(timeout=120)
        if (child := os.fork()) == 0:
            code = 1
            signal.alarm(30)  # otherwise a child that waits for the tasks of its parent would hang
            try:
                connection.default_channel.close()
                code = 0
            finally:
                os._exit(code)
        assert os.waitpid(child, 0)[1] == 0
        assert site.tasks(state="leased") == ["job"]
