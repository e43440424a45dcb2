"""The row `Celery task`: Celery sends the messages, and the consumer of Celery's worker receives them."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

from raftq import Rejected
from raftq.node.local.polling import wait_until
from tests.pairs.services import WAIT_SECONDS

if TYPE_CHECKING:
    from tests.pairs.scenario import Scenario


@contextmanager
def _connected(scenario: Scenario) -> Iterator[tuple[Any, Any]]:
    from celery import Celery

    from raftq.celery.broker import close_brokers

    url = f"raftq://:{scenario.token}@{scenario.url.removeprefix('http://')}/{scenario.access.handler or ''}"
    app = Celery(broker=url, fixups=[], set_as_current=False, task_default_queue=scenario.queue)
    options = {"timeout_seconds": WAIT_SECONDS, "reject_failures": True}
    app.conf.update(accept_content=["json", "pickle"], broker_transport_options=options)
    try:
        with app, app.connection() as connection:
            yield app, connection
    finally:
        close_brokers()


def send(scenario: Scenario, numbers: list[int]) -> None:
    serializer = "pickle" if scenario.rows["body"] == "dataclass" else "json"
    with _connected(scenario) as (app, connection):
        for n in numbers:
            options = {name.replace("delay_seconds", "countdown"): value for name, value in scenario.options(n).items()}
            app.send_task("job", [scenario.body(n)], connection=connection, serializer=serializer, **options)


def drain(scenario: Scenario) -> None:
    from billiard.einfo import ExceptionInfo
    from celery.exceptions import Reject
    from celery.worker.request import Request

    def fail(message: Any) -> None:
        task = app.task(name="job", shared=False, lazy=False, acks_late=True)(handle)
        settle = {"on_ack": message.ack_log_error, "on_reject": message.reject_log_error}
        Request(message, app=app, task=task, **settle).on_failure(ExceptionInfo(), return_ok=True)

    def handle(payload: Any, message: Any) -> None:
        try:
            scenario.attempt(payload[0][0], priority=message.properties["priority"])
        except Rejected:  # a final failure, which Celery acks
            fail(message)
        except ValueError as error:
            try:
                raise Reject(error, requeue=True).with_traceback(error.__traceback__)
            except Reject:
                fail(message)
        else:
            message.ack()

    def is_empty() -> bool:
        with suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0.05)
        return not scenario.depth(scenario.queue)

    with _connected(scenario) as (app, connection), app.amqp.TaskConsumer(connection, callbacks=[handle]):
        wait_until(is_empty, WAIT_SECONDS, "Celery's consumer has emptied the queue")
