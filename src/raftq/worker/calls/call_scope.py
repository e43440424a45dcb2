"""`call_scope`: all that begins and ends with a call of a handler, in a worker, a handler process or the `Recorder`."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any

from raftq.client.consuming.current_delivery import bulk_call
from raftq.client.consuming.delivery import Delivery
from raftq.client.encoding import tracing
from raftq.worker.calls.per_job_context import NO_CONTEXT
from raftq.worker.calls.unawaited_coroutines import raise_if_unawaited
from raftq.worker.log_fields import delivery_context
from raftq.worker.threads import django_connections, django_transactions


@contextmanager
def call_scope(
    subject: Delivery | Sequence[Delivery],
    application: AbstractContextManager[Any] = NO_CONTEXT,
    *,
    trace: AbstractContextManager[None] | None = None,
    guards_database: bool = True,
    checks_awaits: bool = True,
) -> Iterator[None]:
    """Run the block as one call. Enter it with context variables that belong to this call alone.

    The order matters: a missing `await` must fail the call before Flask's teardown, which may commit. The span records
    the errors of both. Django's rollback comes last, since the teardown may still use the transaction.

    subject: the delivery of a single job, or the list of a bulk call.
    application: the result of `app_context`, unless the function's thread has Flask's context.
    trace: replaces the consumer span, if the worker's process has already opened that.
    guards_database: False in a test, whose connections and transaction must outlive the call.
    checks_awaits: False if the block enters Flask's context, and therefore makes that check itself.
    """
    current: AbstractContextManager[None]
    if isinstance(subject, Delivery):
        current = delivery_context(subject)
        trace = trace or tracing.consumer_span(subject.queue, subject.id, subject.attributes)
    else:
        current = bulk_call()
        trace = trace or tracing.bulk_consumer_span(subject[0].queue, [each.attributes for each in subject])

    if guards_database:
        django_connections.begin_job()
    try:
        with current, trace, application, raise_if_unawaited() if checks_awaits else NO_CONTEXT:
            yield
    finally:
        if guards_database:
            django_transactions.end_job()
