"""Lists each name of Celery that the transport patches and each frame that it matches, with the promise that needs it.

`installer.py` installs a protection whole or not at all. Patch Celery only against a loss that raftq causes: what also
fails with Redis as the broker is Celery's behaviour. `make test SUITE=patches` removes each entry in turn, and expects
a test to fail.
"""

from typing import Final, NamedTuple

#: The module and the function of a stack frame.
Frame = tuple[str, str]


class Protection(NamedTuple):
    promise: str
    #: The module of this package that has a hook for each patched name. A hook has that name without leading
    #: underscores, and gets Celery's own function as its first argument.
    hooks: str
    patched: tuple[str, ...]
    frames: tuple[Frame, ...] = ()
    #: Other internals that the hooks use, and the modules that they recognize by name.
    used: tuple[str, ...] = ()
    #: The protection without which this one would do harm.
    requires: Protection | None = None


TRACER: Final = "celery.app.trace", "trace_task"
REPLACER: Final = "celery.app.task", "on_replace"
CANCELLER: Final = "celery.worker.request", "cancel"
#: The module and the function that turn a message into a request.
STRATEGY: Final = "celery.worker.strategy"
REQUEST_BUILDER: Final = "celery.worker.request", "__init__"
#: The function with which Celery's tracer sends a task's callbacks and the next step of its chain.
SENDER: Final = "celery.app.trace", "_dispatch_callbacks_and_chain"
#: The pools that report no exception of the tracer.
SILENT_POOLS: Final = ("celery.concurrency.thread", "celery.concurrency.gevent")

_REQUEST: Final = "celery.worker.request:Request"
_CONSUMER: Final = "celery.worker.consumer:Consumer"
_TRACE_INFO: Final = "celery.app.trace:TraceInfo"
_REVOKES: Final = "celery.worker.state:revoked", "celery.worker.state:revoked_stamps"

_SENT_ONCE: Final = Protection(
    "a task that runs again does not send its retry or its next tasks twice",
    hooks="sent_successors",
    patched=("celery:Celery.send_task", "celery:chord.run", f"{_TRACE_INFO}.handle_error_state"),
    frames=(TRACER, SENDER),
    used=(f"{_TRACE_INFO}.handle_retry",),
)

#: If two protections patch the same name, the hook of the later protection is called first.
PROTECTIONS: Final = (
    # It is first, because it hides the callback by which the other hooks find the request.
    Protection(
        "a task without acks_late never runs twice, and becomes a dead letter if its worker dies",
        hooks="early_acks",
        patched=("celery.concurrency.base:BasePool.apply_async",),
        used=(*SILENT_POOLS, *_REVOKES, "celery.worker.state:active_requests", "celery.worker.state:task_ready"),
    ),
    Protection(
        "a task without acks_late that starts during a shutdown of prefork does not run again",
        hooks="early_acks",
        patched=("celery.concurrency.asynpool:AsynPool.flush",),
    ),
    Protection(
        "a task that Celery cannot finish returns to its queue",
        hooks="dropped_tasks",
        patched=("celery.concurrency.base:BasePool.apply_async",),
        used=(*SILENT_POOLS, "celery.worker.state:task_ready"),
    ),
    Protection(
        "a task whose retry was sent is acked",
        hooks="sent_retries",
        patched=(
            "celery:Celery.send_task",
            "celery.concurrency.base:BasePool.apply_async",
            f"{_REQUEST}._retry_worker_lost",
        ),
    ),
    _SENT_ONCE,
    Protection(
        "a task whose retry, callback or next step cannot be sent runs again, or fails visibly",
        hooks="unsent_tasks",
        patched=(
            f"{_TRACE_INFO}.handle_error_state",
            f"{_TRACE_INFO}.handle_reject",
            "celery.backends.base:Backend._call_task_errbacks",
            f"{_REQUEST}.on_failure",
        ),
        frames=(TRACER, REPLACER, SENDER),
        used=(f"{_TRACE_INFO}.state", f"{_TRACE_INFO}.retval"),
        requires=_SENT_ONCE,
    ),
    Protection(
        "a task whose process dies is kept, reject_failures keeps failed and expired tasks, and each has a reason",
        hooks="failed_tasks",
        patched=(
            f"{_REQUEST}.on_failure",
            f"{_REQUEST}.on_timeout",
            f"{_REQUEST}.maybe_expire",
            f"{_REQUEST}._success_was_stored",
            f"{_REQUEST}._retry_worker_lost",
        ),
        frames=(CANCELLER,),
        used=_REVOKES,
    ),
    Protection(
        "undecodable messages are kept, and the dead letters of unknown or invalid tasks have a reason",
        hooks="failed_tasks",
        patched=(
            f"{_CONSUMER}.on_unknown_task",
            f"{_CONSUMER}.on_unknown_message",
            f"{_CONSUMER}.on_invalid_task",
            f"{_CONSUMER}.on_decode_error",
        ),
    ),
    Protection(
        "a message of the wrong shape becomes a dead letter, and does not stop the worker",
        hooks="failed_tasks",
        patched=(f"{_CONSUMER}.create_task_handler",),
        frames=(REQUEST_BUILDER,),
        used=(STRATEGY,),
    ),
    Protection(
        "a new worker learns which tasks are revoked",
        hooks="remote_control",
        patched=("celery.worker.consumer:Mingle.compatible_transports",),
    ),
    Protection(
        "`celery inspect conf` and `celery inspect report` show no token",
        hooks="remote_control",
        patched=("celery.app.utils:filter_hidden_settings",),
    ),
)
