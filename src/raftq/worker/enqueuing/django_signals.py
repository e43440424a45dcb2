"""In a Django transaction, the signal of a task or a handler is sent after the commit.

Otherwise its job would run before the commit, and also after a rollback.
"""

from collections.abc import Sequence
from functools import partial
from typing import Annotated, Any, NoReturn

import msgspec

from raftq.client.encoding import body_encoding
from raftq.client.encoding.codec import PayloadCodec
from raftq.client.errors import NotFound, is_missing
from raftq.client.operations.signals import signal_fields
from raftq.client.values.hand_over import copy_of_body
from raftq.client.values.writing import DumpingOnce
from raftq.requests import ID_BYTES_MAX, PERIOD_SECONDS_MAX
from raftq.worker.enqueuing import django_commits, django_threads
from raftq.worker.enqueuing.django_outbox import Project, without_blocks_around_callback
from raftq.worker.enqueuing.submission import Signal


class UnsentSignal:
    """Replaces the outcome of a signal that waits for the commit. A comparison would give a wrong answer."""

    def _refuse(self, _other: object = None) -> NoReturn:
        raise RuntimeError(
            "the signal has no outcome, since it waits for the commit. To send it at once, even if a rollback follows, "
            "pass outbox=False to task.using(), to @worker.handler() or to Worker()"
        )

    __eq__ = __hash__ = _refuse

    def __repr__(self) -> str:
        return "<signal that waits for the commit>"


def defer(project: Project | None, client: Any, signal: Signal) -> bool:
    """Return False if the caller has no transaction, and must send the signal.

    client: the `WorkerClient` of the worker that declares the task or the handler.
    """
    follow = partial(_follow, project, client, signal)
    return django_threads.call_in_transaction(follow, has_outbox=project is not None)


async def adefer(project: Project | None, client: Any, signal: Signal) -> bool:
    """Like `defer`, for async code."""
    if client.needs_loop:  # a callback of `on_commit` could not send
        return False

    has_app = project is not None
    follow = partial(_follow, project, client, signal)
    return await django_threads.acall_in_transaction(follow, has_app=has_app, has_outbox=has_app)


def _follow(project: Project | None, client: Any, signal: Signal, transactions: Sequence[Any]) -> bool:
    blocks = without_blocks_around_callback(project, django_threads.own_blocks(transactions))
    if not blocks:
        return False

    signal = _checked_copy(signal, client)
    send = partial(client.with_client_blocking, signal.send)

    # A `TestCase` never commits, and a `Recorder` may have ended by the commit.
    if django_threads.is_recorded() or any(map(django_commits.is_within_test_case, blocks)):
        send()
    else:
        _check_cluster(signal, client)
        django_commits.after_all_commits(blocks, send)
    return True


def _check_cluster(signal: Signal, client: Any) -> None:
    """Raise what sending would raise now, while the error can still roll the transaction back.

    The copy of an expired signal changes nothing, but needs a leader with its majority, disk space, and a token that
    may signal to the queue.
    """
    expired = {"name": signal.name, "value_json": "true", "expires_at_ms": 0}
    try:
        client.with_client_blocking(lambda sender: sender.copy_signals(signal.queue, [expired]))
    except NotFound as error:
        if not is_missing(error):  # the signal will create a missing queue
            raise


class _SentFields(msgspec.Struct):
    """What a node reads of a signal, besides its value. A UUID has become text."""

    name: str
    request_id: str
    keep_seconds: Annotated[float, msgspec.Meta(ge=1, le=PERIOD_SECONDS_MAX)] | None = None


def _checked_copy(signal: Signal, client: Any) -> Signal:
    """Raises TypeError or ValueError for what would be refused after the commit. The program may change the value."""
    with DumpingOnce():
        fields = signal_fields(PayloadCodec(client.codec), signal.name, signal.value, **signal.options)
        value = copy_of_body(signal.value)

    try:
        sent = msgspec.msgpack.decode(body_encoding.encode(fields), type=_SentFields)
    except msgspec.ValidationError as error:
        raise ValueError(f"the signal is invalid: {error}") from error

    _check_id("name", sent.name)
    _check_id("request_id", sent.request_id)
    return Signal(signal.queue, sent.name, value, {"keep_seconds": sent.keep_seconds, "request_id": sent.request_id})


def _check_id(field: str, text: str) -> None:
    if not 1 <= len(text.encode()) <= ID_BYTES_MAX:
        raise ValueError(f"the {field} of a signal must have 1 to {ID_BYTES_MAX} bytes, not {len(text.encode())}")
