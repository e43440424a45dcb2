"""Requeues a task that Celery's pool has dropped.

No pool settles a task if an exception escapes from Celery's callbacks, as when the result backend is down. The pools
`threads` and `gevent` also drop the exceptions of the tracer. Other brokers return such a task after a timeout. The
transport would extend its lease forever, and a few such tasks would fill the worker's prefetch limit.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from celery.exceptions import Reject, WorkerLostError
from celery.worker import state

from raftq.celery.channel import Failure
from raftq.celery.patches import SILENT_POOLS
from raftq.celery.receiver import LAST_ATTEMPT
from raftq.celery.task_requests import submitted_request
from raftq.client.errors import one_line

_logger = logging.getLogger(__name__)


def apply_async(celery_apply: Any, pool: Any, target: Callable[..., Any], *args: Any, **options: Any) -> Any:
    if (request := submitted_request(options)) is not None:
        if pool.on_apply.__module__ in SILENT_POOLS:
            # The pools pass any other BaseException of the target to a callback.
            target = partial(_call, request, Exception, target)
        for name in ("callback", "error_callback", "timeout_callback"):
            if options.get(name):
                options[name] = partial(_call, request, BaseException, options[name])
    return celery_apply(pool, target, *args, **options)


def _call(request: Any, caught: type[BaseException], function: Callable[..., Any], /, *args: Any, **named: Any) -> Any:
    try:
        return function(*args, **named)
    except caught as error:
        if not request.acknowledged:
            _return_task(request, error)
        raise


def _return_task(request: Any, error: BaseException) -> None:
    if isinstance(error.__context__, WorkerLostError):  # the pools report this error in a form that Celery cannot read
        error = error.__context__
    message = request.message
    reason = one_line(error)
    is_final = message.properties.get(LAST_ATTEMPT) or (isinstance(error, Reject) and not error.requeue)
    verb = "Rejecting" if is_final else "Requeueing"
    _logger.error("%s %s[%s], which Celery could not finish: %s", verb, request.name, request.id, reason)
    state.task_ready(request)
    message.channel.failures[message.delivery_tag] = Failure(reason)
    if not is_final:
        message.channel.back_off(message.delivery_tag, reason)
    request.reject(requeue=not is_final)
