"""The row `Celery task`: Celery sends the messages, and the consumer of Celery's worker receives them."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import cycle
from typing import TYPE_CHECKING, Any

from raftq import Rejected
from raftq.client.errors import one_line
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
    from celery.exceptions import Reject, WorkerLostError
    from celery.worker.request import Request

    from tests.celery.helpers import PausedPool

    turns = cycle([False, True])

    def fail(message: Any) -> None:
        request_of(message, acks_late=True).on_failure(ExceptionInfo(), return_ok=True)

    def request_of(message: Any, *, acks_late: bool) -> Any:
        task = app.task(name=f"job {acks_late}", shared=False, lazy=False, acks_late=acks_late)(handle)
        return Request(message, app=app, task=task, on_ack=message.ack_log_error, on_reject=message.reject_log_error)

    def end_after_early_ack(message: Any, error: Exception | None = None) -> None:
        pool = PausedPool()
        request_of(message, acks_late=False).execute_using_pool(pool)
        pool.start_task(message)
        if error is None:
            pool.succeed()
        else:
            death = WorkerLostError(one_line(error)).with_traceback(error.__traceback__)
            death.__cause__ = error.__cause__ or error.__context__
            pool.fail(death)

    def handle(payload: Any, message: Any) -> None:
        acks_late = next(turns)
        try:
            scenario.attempt(payload[0][0], priority=message.properties["priority"])
        except Rejected as error:  # a final failure, which Celery acks, or else the death of the task's process
            fail(message) if acks_late else end_after_early_ack(message, error)
        except ValueError as error:
            try:
                raise Reject(error, requeue=True).with_traceback(error.__traceback__)
            except Reject:
                fail(message)
        else:
            message.ack() if acks_late else end_after_early_ack(message)

    def is_empty() -> bool:
        with suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0.05)
        return not scenario.depth(scenario.queue)

    with _connected(scenario) as (app, connection), app.amqp.TaskConsumer(connection, callbacks=[handle]):
        wait_until(is_empty, WAIT_SECONDS, "Celery's consumer has emptied the queue")
