"""In a Django transaction, the signal of a task or a handler is sent after the commit.

Otherwise its job would run before the commit, and also after a rollback.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

from raftq.client.encoding.codec import PayloadCodec
from raftq.client.operations.signals import encode_signal_value
from raftq.client.validation import check_seconds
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

    send = partial(client.with_client_blocking, _checked_copy(signal, client).send)

    # A `TestCase` never commits, and a `Recorder` may have ended by the commit.
    if django_threads.is_recorded() or any(map(django_commits.is_within_test_case, blocks)):
        send()
    else:
        django_commits.after_all_commits(blocks, send)
    return True


def _checked_copy(signal: Signal, client: Any) -> Signal:
    """Raises TypeError or ValueError for what would be refused after the commit. The program may change the value."""
    options = dict(signal.options)
    keep_seconds = options.pop("keep_seconds", None)
    request_id = options.pop("request_id", None)
    for unknown in options:
        raise TypeError(f"signal() has no {unknown}: it takes keep_seconds and request_id")

    _check_id("name", signal.name)
    if request_id is not None:
        _check_id("request_id", request_id)

    check_seconds(keep_seconds=keep_seconds)
    if keep_seconds is not None and not 1 <= keep_seconds <= PERIOD_SECONDS_MAX:
        raise ValueError(f"keep_seconds must be from 1 to {PERIOD_SECONDS_MAX:,}, not {keep_seconds}")

    with DumpingOnce():
        encode_signal_value(PayloadCodec(client.codec), signal.value)
        return signal._replace(value=copy_of_body(signal.value))


def _check_id(field: str, text: object) -> None:
    if not isinstance(text, str):
        raise TypeError(f"the {field} of a signal must be text, not {type(text).__name__}")
    if not 1 <= len(text.encode()) <= ID_BYTES_MAX:
        raise ValueError(f"the {field} of a signal must have 1 to {ID_BYTES_MAX} bytes, not {len(text.encode())}")
