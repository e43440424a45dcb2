"""`call_scope`: all that begins and ends with a call of a handler, in a worker, a handler process or the `Recorder`."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from raftq.client.consuming.current_delivery import current_delivery, first_of_bulk_call, in_bulk_call
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding import tracing
from raftq.worker.calls.per_job_context import NO_CONTEXT
from raftq.worker.calls.unawaited_coroutines import raise_if_unawaited
from raftq.worker.threads import django_connections, django_transactions


def call_scope(
    subject: Delivery | Sequence[Delivery],
    application: AbstractContextManager[Any] = NO_CONTEXT,
    *,
    trace: AbstractContextManager[None] | None = None,
    guards_database: bool = True,
    checks_awaits: bool = True,
) -> AbstractContextManager[None]:
    """Begin a call, and return the context manager for its block. The call must have its own context variables.

    subject: the delivery of a single job, or the list of a bulk call.
    application: the result of `app_context`, unless the function's thread has Flask's context.
    trace: replaces the consumer span, if the worker's process has already opened that.
    guards_database: False in a test, whose connections and transaction must outlive the call.
    checks_awaits: False if the block enters Flask's context, and therefore makes that check itself.
    """
    if isinstance(subject, Delivery):
        current_delivery.set(subject)
        trace = trace or tracing.consumer_span(subject.queue, subject.id, subject.attributes)
    else:
        current_delivery.set(None)
        in_bulk_call.set(True)
        first_of_bulk_call.set(subject[0])
        trace = trace or tracing.bulk_consumer_span(subject[0].queue, [each.attributes for each in subject])

    has_database = guards_database and django_connections.begin_job()
    await_check = raise_if_unawaited() if checks_awaits else NO_CONTEXT
    uses_libraries = has_database or application is not NO_CONTEXT or trace is not tracing.NO_SPAN
    return _with_libraries(trace, application, await_check, has_database) if uses_libraries else await_check


@contextmanager
def _with_libraries(
    trace: AbstractContextManager[None],
    application: AbstractContextManager[Any],
    await_check: AbstractContextManager[None],
    has_database: bool,
) -> Iterator[None]:
    """The order matters. A missing `await` must fail the call before Flask's teardown, which may commit. The span
    records the errors of both. Django's rollback comes last, since the teardown may still use the transaction.
    """
    try:
        with trace, application, await_check:
            yield
    finally:
        if has_database:
            django_transactions.end_job()
