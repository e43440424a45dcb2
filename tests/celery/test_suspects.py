"""A task that crashes have brought close to `max_failures` runs alone."""

import asyncio
from contextlib import suppress

import pytest
from celery.worker import state
from kombu import Queue

from raftq.celery.broadcasts import Broadcasts
from raftq.node.local.polling import wait_until
from raftq.requests import DIED_ALONE


@pytest.fixture
def app(site):
    """The tasks `poison` and `good` were held by a worker that has crashed. One more failure is their last."""
    app = site.app(options={"lease_seconds": 900})
    for name in "poison", "good":
        app.send_task(name)
    site.client.change_queue("celery", {"dead_letter_queue": "dead", "max_failures": 2})
    site.client.lease("celery", max=2, lease_seconds=0.001)
    wait_until(lambda: len(site.tasks(state="ready")) == 2, 120, "the leases expire")
    return app


def take(connection, held):
    """Return the next task, and check that no other one follows."""
    count = len(held)
    while len(held) == count:
        connection.drain_events(timeout=120)
    with suppress(TimeoutError):
        connection.drain_events(timeout=0.1)
    assert len(held) == count + 1
    return held[-1]


@pytest.mark.sweep
def test_only_the_task_that_crashes_its_worker_alone_becomes_a_dead_letter(site, app):
    app.send_task("fresh")
    held = []
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        poison = take(connection, held)
        assert site.tasks(state="leased") == ["poison"]
        site.client.extend("celery", [poison.delivery_tag], lease_seconds=0.001)  # as if the worker had crashed
        wait_until(lambda: site.tasks("dead"), 120, "the lease expires")
        poison.ack()
        good = take(connection, held)
        assert site.tasks(state="leased") == ["good"]
        good.ack()
        assert take(connection, held).headers["task"] == "fresh"
    [dead] = site.client.peek("dead").messages
    assert (dead.attributes["task"], DIED_ALONE in str(dead)) == ("poison", True)


@pytest.mark.sweep
def test_a_suspect_that_waits_for_a_subtask_does_not_block_it_forever(site, app, monkeypatch):
    held = []
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        first = take(connection, held)
        monkeypatch.setattr("raftq.celery.suspects.ALONE_SECONDS", 0.0)
        first.ack()
        take(connection, held)
        app.send_task("subtask")
        assert take(connection, held).headers["task"] == "subtask"
        assert sorted(site.tasks(state="leased")) == ["good", "subtask"]


@pytest.mark.sweep
def test_no_task_starts_while_a_suspect_waits_behind_it_in_the_same_lease(site, app):
    app.send_task("urgent", priority=9)
    held = []
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        assert take(connection, held).headers["task"] == "poison"
        assert site.tasks(state="leased") == ["poison"]


@pytest.mark.sweep
@pytest.mark.parametrize("acks", ["late", "early"])
def test_a_suspect_waits_in_the_cluster_until_the_tasks_of_other_queues_have_finished(site, app, monkeypatch, acks):
    def deliveries():
        return [message.deliveries for message in site.client.peek("celery", state="ready").messages]

    app.send_task("running", queue="other")
    held = []
    with app.connection() as connection, connection.Consumer([Queue("other")], on_message=held.append) as consumer:
        running = take(connection, held)
        if acks == "early":
            monkeypatch.setattr(state, "active_requests", {"running"})
            running.ack()
            wait_until(lambda: not site.tasks("other"), 120, "the task is acked")
        consumer.add_queue(Queue("celery"))
        consumer.consume()
        wait_until(lambda: deliveries() == [2, 2], 120, "both suspects are released")
        app.send_task("later", queue="other")
        with suppress(TimeoutError):
            connection.drain_events(timeout=0.1)
        assert held == [running]
        state.active_requests.clear() if acks == "early" else running.ack()
        assert take(connection, held).headers["task"] == "poison"


@pytest.mark.sweep
def test_a_task_that_was_leased_just_before_the_turn_of_a_suspect_does_not_start(site, app, monkeypatch):
    async def read_commands(_):
        """Only the first task waits here, until the suspect runs."""
        if not calls:
            calls.append("first")
            while not held:
                await asyncio.sleep(0.01)

    monkeypatch.setattr(Broadcasts, "read_commands", read_commands)
    app.send_task("early", queue="other")
    calls, held = [], []
    with app.connection() as connection, connection.Consumer([Queue("other")], on_message=held.append) as consumer:
        wait_until(lambda: calls, 120, "the task is about to start")
        consumer.add_queue(Queue("celery"))
        consumer.consume()
        while not held:
            connection.drain_events(timeout=120)
        wait_until(
            lambda: site.tasks("other", "ready") or connection.transport.inbox.deliver_next(), 120, "it is released"
        )
        assert [message.headers["task"] for message in held] == ["poison"]


def test_a_closed_channel_stops_polling_for_the_settlement_of_its_suspect(app, monkeypatch):
    """The poll would outlive the client, and raise an error in the background thread."""
    held = []
    with app.connection() as connection:
        connection.Consumer([Queue("celery")], on_message=held.append).consume()
        take(connection, held)
        suspects = connection.default_channel.receiver._suspects
        monkeypatch.setattr(type(suspects.client._leases), "is_pending", lambda *_: True)
    assert not suspects.has_turn


def test_tasks_that_were_only_requeued_run_together(site):
    app, held = site.app(), []
    for name in "first", "second":
        app.send_task(name)
    site.client.change_queue("celery", {"dead_letter_queue": "dead", "max_failures": 2})
    site.client.nack("celery", [each.receipt for each in site.client.lease("celery", max=2, lease_seconds=900)])
    with app.connection() as connection, connection.Consumer([Queue("celery")], on_message=held.append):
        while len(held) < 2:
            connection.drain_events(timeout=120)
    assert [message.headers["task"] for message in held] == ["first", "second"]
