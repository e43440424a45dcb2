"""What `reject_failures` does with Celery's own requests. `test_workers.py` has the failures of real pools."""

from contextlib import contextmanager
from functools import partial
from unittest.mock import MagicMock, Mock

import pytest
from billiard.einfo import ExceptionInfo
from celery import Celery
from celery.concurrency.base import BasePool
from celery.exceptions import ImproperlyConfigured, Reject, WorkerLostError
from celery.worker import state
from celery.worker.consumer import Consumer
from celery.worker.request import Request

from raftq.celery import worker_hooks
from tests.celery.helpers import receive


@pytest.fixture(autouse=True)
def _forget_revokes():
    yield
    state.revoked.clear()
    state.revoked_stamps.clear()


def charge(): ...


def define_task(site, reject_failures=True, **options):
    site.client.define_queue("dead", {})
    site.client.define_queue("celery", {"dead_letter_queue": "dead", "max_failures": 1})
    app = site.app(options={"reject_failures": reject_failures}, task_acks_late=True, result_backend="cache+memory://")
    return app.task(name="charge", shared=False, **options)(charge)


@contextmanager
def next_request(task):
    with task.app.connection() as connection:
        [message] = receive(connection, [task.app.amqp.default_queue], 1, prefetch_count=1)
        yield Request(message, message.ack_log_error, app=task.app, task=task, on_reject=message.reject_log_error)
        assert not getattr(message.channel, "failures", None)


def fail(request, error):
    request.on_accepted(1, 0)
    try:
        raise error
    except Exception:
        request.on_failure(ExceptionInfo(), return_ok=True)


def reasons(site):
    return [letter.nack_reason or letter.dead_letter.reason for letter in site.client.peek("dead").messages]


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("options", "error", "reason"),
    [
        ({}, KeyError("vat"), "KeyError: 'vat'"),
        ({}, OSError("https://ada:pw@example.org/?key=abc"), "OSError: https://ada:***@example.org/?key=***"),
        ({}, Reject("https://example.org/?key=abc"), "Reject: https://example.org/?key=***"),
        ({}, WorkerLostError("signal 9"), "WorkerLostError: signal 9"),
        ({"acks_late": False}, KeyError("vat"), None),
        ({"reject_failures": False}, KeyError("vat"), None),
        ({"reject_failures": False}, WorkerLostError("signal 9"), "WorkerLostError: signal 9"),
        ({"reject_failures": False}, Reject(KeyError("vat")), "KeyError: 'vat'"),
        ({"reject_failures": False, "reject_on_worker_lost": True}, WorkerLostError("9"), "WorkerLostError: 9"),
    ],
)
def test_a_reject_always_has_its_reason_and_only_the_option_or_a_crash_replaces_a_late_ack(
    site, options, error, reason
):
    (task := define_task(site, **options)).delay()
    with next_request(task) as request:
        fail(request, error)
    assert [each.removeprefix("rejected: ") for each in reasons(site)] == [reason] * bool(reason)
    assert site.tasks() == []


@pytest.mark.sweep
@pytest.mark.parametrize("by", ["id", "stamp"])
@pytest.mark.parametrize("then", ["expires", "fails"])
def test_a_task_that_was_revoked_on_request_is_no_dead_letter(site, by, then):
    signature = (task := define_task(site)).s()
    signature.stamp(order="17")
    result = signature.apply_async(expires=-1 if then == "expires" else None)
    state.revoked.add(result.id) if by == "id" else state.revoked_stamps.update(order=["17"])
    with next_request(task) as request:
        request.revoked() if then == "expires" else fail(request, KeyError())
    assert (reasons(site), site.tasks()) == ([], [])


def test_an_expired_task_that_returns_is_a_dead_letter_again(site):
    task = define_task(site)
    for _ in range(2):
        task.apply_async(expires=-1, task_id="late")
        with next_request(task) as request:
            assert request.revoked()
    assert ["expired: " in reason for reason in reasons(site)] == [True, True]


@pytest.mark.sweep
def test_a_task_that_is_retried_after_its_process_died_is_a_dead_letter_only_at_the_end(site):
    (task := define_task(site, retry_on_worker_lost=True, max_retries=1, default_retry_delay=0)).delay()
    for count in (0, 1):
        with next_request(task) as request:
            fail(request, WorkerLostError())
        assert len(reasons(site)) == count


def test_a_task_that_succeeded_before_its_process_died_is_acked(site):
    task = define_task(site)
    task.backend.mark_as_done(task.delay().id, 1)
    with next_request(task) as request:
        fail(request, WorkerLostError())
    assert (reasons(site), site.tasks()) == ([], [])


def test_a_task_that_is_retried_after_its_process_died_is_acked_while_the_backend_is_down(site, monkeypatch):
    (task := define_task(site, retry_on_worker_lost=True)).delay()
    monkeypatch.setattr(task.backend, "store_result", Mock(side_effect=ConnectionError))
    with next_request(task) as request, pytest.raises(ConnectionError):
        fail(request, WorkerLostError())
    assert (reasons(site), site.tasks()) == ([], ["charge"])


def test_a_task_is_settled_in_any_pool_if_the_main_process_cannot_store_its_failure(site, monkeypatch):
    class Pool(BasePool):
        def on_apply(self, *_, timeout_callback, **__):
            timeout_callback(soft=False, timeout=1)

    (task := define_task(site)).delay()
    monkeypatch.setattr(task.backend, "store_result", Mock(side_effect=ConnectionError("down")))
    with next_request(task) as request, pytest.raises(ConnectionError):
        request.execute_using_pool(Pool())
    assert (reasons(site), site.tasks()) == (["rejected: ConnectionError: down"], [])


@pytest.mark.sweep
def test_a_task_that_exceeds_its_time_limit_is_a_dead_letter(site):
    (task := define_task(site)).delay()
    with next_request(task) as request:
        request.on_timeout(soft=False, timeout=3)
    assert reasons(site) == ["rejected: TimeLimitExceeded: 3 s"]


@pytest.mark.sweep
@pytest.mark.parametrize("method", ["on_unknown_task", "on_unknown_message", "on_invalid_task", "on_decode_error"])
def test_a_message_that_the_worker_cannot_run_is_a_dead_letter_with_a_reason(site, method):
    (task := define_task(site, reject_failures=False)).delay()
    body = [] if method == "on_decode_error" else [None]
    error = [] if method == "on_unknown_message" else [ValueError("garbled")]
    with next_request(task) as request:
        getattr(Consumer, method)(Mock(connection_errors=()), *body, request.message, *error)
    [reason] = reasons(site)
    assert ("garbled" if error else "not a Celery task") in reason


@contextmanager
def handling(task, body, handle, **headers):
    """Publish a body for the task, and yield a call of Celery's handler for messages."""
    app = task.app
    with app.connection() as connection:
        producer = connection.Producer()
        producer.publish(body, routing_key="celery", serializer="json", headers={"task": task.name} | headers)
        [message] = receive(connection, [app.amqp.default_queue], 1, prefetch_count=1)

        consumer = MagicMock(connection_errors=(), disable_rate_limits=True, on_task_request=handle)
        consumer.controller.state = state
        consumer.on_invalid_task = partial(Consumer.on_invalid_task, consumer)
        consumer.strategies = {task.name: task.start_strategy(app, consumer)}
        yield partial(Consumer.create_task_handler(consumer), message)
    state.reset_state()


@pytest.mark.sweep
@pytest.mark.parametrize(
    ("body", "headers"),
    [([[1], {}], {"id": "1"}), (7, {"id": "1"}), ('{"args": []}', {"id": "1"}), ([[], {}, None], {})],
)
def test_a_message_of_the_wrong_shape_is_a_dead_letter_and_does_not_stop_the_worker(site, body, headers):
    with handling(define_task(site, reject_failures=False), body, Mock(), **headers) as handle:
        handle()
    [reason] = reasons(site)
    assert ("Error: " in reason, site.tasks()) == (True, [])


def test_an_error_of_the_worker_does_not_make_a_valid_message_a_dead_letter(site):
    broken_pool = Mock(side_effect=ValueError("Pool not running"))
    with (
        handling(define_task(site), [[], {}, None], broken_pool, id="1") as handle,
        pytest.raises(ValueError, match="Pool"),
    ):
        handle()
    assert (reasons(site), site.tasks()) == ([], ["charge"])


def test_another_broker_still_acks_a_failed_task():
    worker_hooks.install()
    with Celery(broker="memory://", set_as_current=False, fixups=[], task_default_queue="failing") as app:
        app.conf.broker_transport_options = {"reject_failures": True}
        (task := app.task(name="charge", shared=False, acks_late=True)(charge)).delay()
        with next_request(task) as request:
            fail(request, KeyError())
    assert request.message._state == "ACK"


def test_a_text_is_refused_as_the_option(site):
    with pytest.raises(ImproperlyConfigured, match="True or False"):
        site.app(options={"reject_failures": "false"}).connection().connect()
