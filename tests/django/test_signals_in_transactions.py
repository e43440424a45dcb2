"""In Django's `atomic()`, the signal of a task or a handler is sent if, and only if, the block commits."""

import asyncio
import socket
from contextlib import nullcontext, suppress
from datetime import date
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID

import pytest
from django.db import transaction
from django.http import QueryDict
from django.test import override_settings
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftq import AsyncClient, Client, NotFound, Patience, Unavailable, Worker
from raftq.testing import Recorder
from raftq.worker.enqueuing.worker_client import WorkerClient
from tests.django.helpers import awaiting, in_a_test_case, rolled_back

QUEUE = "payments"


@pytest.fixture
def shop_codec():
    """So that the tests can read the values of signals."""


@pytest.fixture
def app(shop, client):
    @shop.worker.task(queue=QUEUE)
    def settle(): ...

    @Worker().handler(QUEUE)
    def ship(): ...

    def sent():
        return {signal.name: signal.value for signal in client.signals(QUEUE)}

    client.define_queue(QUEUE, {})
    return SimpleNamespace(worker=shop.worker, settle=settle, ship=ship, sent=sent)


WAYS = {
    "task": lambda app, name: app.settle.signal(name),
    "awaited task": lambda app, name: awaiting(app.settle.asignal)(name),
    "handler": lambda app, name: app.ship.signal(name),
    "awaited handler": lambda app, name: awaiting(app.ship.asignal)(name),
    "asyncio.run": lambda app, name: asyncio.run(app.ship.asignal(name)),
}
#: A step is a way to signal, or a block: whether it commits, and its steps.
STEPS = st.recursive(st.sampled_from(list(WAYS)), lambda steps: st.tuples(st.booleans(), st.lists(steps, max_size=3)))


@pytest.mark.sweep
@settings(max_examples=8, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(steps=st.lists(STEPS, max_size=4))
@example(steps=[(True, [*WAYS, (False, list(WAYS))])])
def test_exactly_the_signals_that_were_not_rolled_back_are_sent_and_none_before_its_commit(app, client, steps):
    numbers = count()

    def perform(step):
        if isinstance(step, str):
            WAYS[step](app, name := str(next(numbers)))
            return [name]

        commits, inner_steps = step
        before = app.sent()
        with transaction.atomic() if commits else rolled_back():
            inner = [name for each in inner_steps for name in perform(each)]
            assert app.sent() == before
        return inner if commits else []

    for name in app.sent():
        client.delete_signal(QUEUE, name)
    kept = {name for step in steps for name in perform(step)}
    assert app.sent().keys() == kept


@pytest.mark.sweep
@pytest.mark.parametrize("has_app", [True, False])
def test_a_signal_needs_no_outbox_to_wait(app, monkeypatch, has_app):
    if not has_app:
        monkeypatch.setattr(WorkerClient, "project", None)

    with override_settings(RAFTQ_WORKER=None):
        for name, signal in WAYS.items():
            with rolled_back():
                signal(app, f"rolled back: {name}")
            with transaction.atomic():
                signal(app, name)
    assert app.sent().keys() == WAYS.keys()


def test_the_explicit_ways_send_at_once_and_have_an_outcome(app, client):
    handler = Worker().handler(QUEUE, outbox=False)(lambda: None)
    of_worker = Worker(outbox=False).handler(QUEUE)(lambda: None)

    outcomes = [app.settle.signal("outside")]
    with transaction.atomic():
        transaction.on_commit(lambda: outcomes.append(app.settle.signal("on_commit")))
    with rolled_back():
        outcomes.append(app.settle.using(outbox=False).signal("task"))
        outcomes.append(awaiting(app.settle.using(outbox=False).asignal)("awaited task"))
        outcomes.append(handler.signal("handler"))
        outcomes.append(awaiting(handler.asignal)("awaited handler"))
        outcomes.append(of_worker.signal("worker"))
        outcomes.append(client.signal(QUEUE, "client"))
    assert outcomes == ["stored"] * 8


@pytest.mark.sweep
@pytest.mark.parametrize("way", WAYS)
def test_a_waiting_signal_gives_no_false_outcome(app, way):
    with transaction.atomic():
        outcome = WAYS[way](app, "answer")

    for compare in outcome.__eq__, outcome.__ne__, lambda text: outcome in {text, "stored"}:
        with pytest.raises(RuntimeError, match=r"no outcome.*outbox=False"):
            compare("delivered")


def test_the_value_is_copied_at_the_call(app):
    value = {"paid": [date(2027, 1, 4)]}
    with transaction.atomic():
        app.settle.signal("payment", value)
        value["paid"].clear()
    assert app.sent() == {"payment": {"paid": ["2027-01-04"]}}


@pytest.mark.sweep
@pytest.mark.parametrize(
    "arguments",
    [
        {"value": None},
        {"value": b"bytes"},
        {"value": object()},
        {"value": "x" * 5000},
        {"name": ""},
        {"name": 7},
        {"name": "x" * 999},
        {"keep_seconds": 0},
        {"keep_seconds": 10**9},
        {"request_id": ""},
        {"timeout": 5},
    ],
    ids=lambda arguments: str(arguments)[:18],
)
def test_an_invalid_signal_raises_at_the_call(app, arguments):
    with transaction.atomic(), pytest.raises((TypeError, ValueError)):
        app.ship.signal(**{"name": "payment"} | arguments)
    assert not app.sent()


def test_a_rollback_to_a_manual_savepoint_drops_the_signal(app):
    with transaction.atomic():
        app.settle.signal("kept")
        savepoint = transaction.get_connection().savepoint()
        app.settle.signal("dropped")
        transaction.savepoint_rollback(savepoint)
    assert list(app.sent()) == ["kept"]


@pytest.mark.sweep
def test_an_earlier_callback_that_raises_loses_no_signal(app):
    with suppress(ZeroDivisionError), transaction.atomic():
        transaction.on_commit(lambda: 1 / 0)
        app.settle.signal("payment")
    assert list(app.sent()) == ["payment"]


@pytest.mark.sweep
@pytest.mark.parametrize("way", ["handler", "awaited handler", "asyncio.run"])
def test_in_an_outage_the_call_raises_so_that_nothing_commits(app, way):
    commits = []

    @transaction.atomic
    def view():
        transaction.on_commit(lambda: commits.append(True))
        WAYS[way](app, "payment")

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        down = AsyncClient(f"http://127.0.0.1:{closed.getsockname()[1]}", patience=Patience(timeout_seconds=0.05))
        app.ship = Worker(down).handler(QUEUE)(lambda: None)
        with pytest.raises(Unavailable):
            view()
    assert not commits


def test_the_check_at_the_call_wakes_no_job_and_creates_no_queue(app, client):
    job = app.settle.using(wait_for="payment", delay_seconds=3600).enqueue()
    elsewhere = Worker().handler("missing")(lambda: None)
    with rolled_back():
        app.settle.signal("payment")
        elsewhere.signal("payment")
    assert (client.job(QUEUE, job.id).state, app.sent()) == ("delayed", {})
    with pytest.raises(NotFound):
        client.queue_settings("missing")

    with transaction.atomic():
        elsewhere.signal("payment")
    assert [signal.name for signal in client.signals("missing")] == ["payment"]


def test_a_signal_that_fails_after_the_commit_raises_in_its_turn_among_the_callbacks(app, monkeypatch):
    monkeypatch.setattr(Client, "signal", Mock(side_effect=Unavailable("no node")))
    callbacks = []

    @transaction.atomic
    def view():
        transaction.on_commit(lambda: callbacks.append("earlier"))
        app.settle.signal("payment")

    with pytest.raises(Unavailable):
        view()
    assert callbacks == ["earlier"]


@pytest.mark.sweep
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_a_uuid_is_a_name_and_a_request_id_like_its_text(app, block):
    with block():
        app.settle.signal(UUID(int=1), request_id=UUID(int=2))
    assert app.sent() == {str(UUID(int=1)): True}
    assert app.settle.signal(str(UUID(int=1)), request_id=str(UUID(int=2))) == "stored"


def test_a_signal_waits_for_all_open_databases(app):
    with rolled_back("orders"), transaction.atomic():
        app.settle.signal("outer rollback")
    with transaction.atomic("orders"), rolled_back():
        app.settle.signal("inner rollback")
    with transaction.atomic("orders"), transaction.atomic():
        app.settle.signal("committed")
    assert list(app.sent()) == ["committed"]


def test_the_signal_of_a_callback_does_not_wait_for_another_database(app):
    with rolled_back("orders"), transaction.atomic():
        transaction.on_commit(lambda: app.settle.signal("of committed rows"))
    assert list(app.sent()) == ["of committed rows"]


def test_a_test_case_sends_at_once_and_shows_the_missing_outcome_of_a_view(app):
    with in_a_test_case():
        assert app.settle.signal("of the test") == "stored"
        with transaction.atomic():
            outcome = app.settle.signal("of a view")
        assert len(app.sent()) == 2

    with pytest.raises(RuntimeError, match="no outcome"):
        print(outcome == "stored")


@pytest.mark.sweep
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_a_recorded_signal_never_reaches_the_cluster(app, block):
    with block(), Recorder():
        app.settle.signal("payment")
        assert app.settle.using(outbox=False).signal("payment") == "duplicate"
    assert not app.sent()


@pytest.mark.sweep
@pytest.mark.parametrize("block", [nullcontext, transaction.atomic])
def test_a_query_dict_keeps_all_its_values_as_a_signal_and_as_the_body_of_a_handler(app, client, block):
    @app.worker.handler("forms", outbox=False)
    def order(form: dict): ...

    form = QueryDict("size=s&size=m&paid=no")
    with block():
        app.settle.signal("form", form)
        order.enqueue(form)

    [message] = client.peek("forms").messages
    assert app.sent()["form"] == message.body == {"size": ["s", "m"], "paid": ["no"]}
