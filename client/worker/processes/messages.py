"""The protocol between a worker and its handler processes: pickled messages that are sent through a pipe.

The program's own values and exceptions are pickled separately, inside these messages. So a value that cannot be
pickled, or cannot be unpickled on the other side, does not break the protocol.
"""

from __future__ import annotations

import pickle
import traceback
from collections.abc import Mapping
from typing import Any, NamedTuple

from raftq.client.consuming.leases import WorkSpec
from raftq.client.encoding.tracebacks import Frame, RemoteCause, from_first_own_frame, stacks_of
from raftq.client.errors import is_rejection
from raftq.client.worker.delivery import Rejected

#: Identifies a handler: its queue, and the group keys that it consumes.
HandlerKey = tuple[str, tuple[str, ...]]


class Job(NamedTuple):
    """Sent to a child process: run a handler with this delivery."""

    key: HandlerKey
    #: The public Python attributes of the `Delivery` object. A bulk handler gets a list of such mappings.
    delivery: Mapping[str, Any] | list[Mapping[str, Any]]
    #: The job's trace context, in the form of message attributes.
    trace: Mapping[str, str]
    work: WorkSpec

    def flatten(self) -> tuple[Any, ...]:
        """Return the form in which a job is sent. Pickling a class takes longer than all the rest of a small job."""
        return self.key, self.delivery, self.trace, *self.work

    @classmethod
    def unflatten(cls, fields: tuple[Any, ...]) -> Job:
        key, delivery, trace, *work = fields
        return cls(key, delivery, trace, WorkSpec(*work))


class DeliveryCall(NamedTuple):
    """Sent to the worker when a handler calls a method of its delivery.

    The worker runs it and responds with a `DeliveryResult`.
    """

    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    #: For a bulk handler, the position of the delivery in its list.
    position: int = 0


class DeliveryResult(NamedTuple):
    value: Any
    failure: RemoteError | None
    #: True if the message is settled, or its settlement has started.
    settling: bool


class ForwardedLogRecord(NamedTuple):
    """A log record of a child process, forwarded to the worker as a dict of its attributes."""

    record: dict[str, Any]
    #: Name of the logger nearest to the root whose handlers have already processed the record in the child process. The
    #: worker passes the record on to that logger's parent, so that it is not logged twice. None if no logger has
    #: handled the record.
    handled_by: str | None


class JobResult(NamedTuple):
    """Sent to the worker when the handler has finished: its pickled return value, or its exception.

    If the handler has returned None, or nothing needs its result, the message is None instead.
    """

    value: bytes = b""
    failure: RemoteError | None = None


class UnpicklableValue:
    """Placeholder for a value that could not be pickled or unpickled."""


def safe_pickle(value: Any) -> bytes:
    try:
        return pickle.dumps(value)
    except BaseException:
        return pickle.dumps(UnpicklableValue())


def safe_unpickle(data: bytes) -> Any:
    try:
        return pickle.loads(data)  # noqa: S301 - from our own process
    except BaseException:
        return UnpicklableValue()


class RemoteError(NamedTuple):
    """An exception, in a form that can be sent to another process."""

    pickled: bytes
    #: Fallback for an exception that cannot be pickled: its type name, whether it is a Rejected, and its message.
    kind: str
    is_rejected: bool
    text: str
    #: The formatted traceback, and the file and line at which the exception was raised.
    trace: str
    location: str
    stacks: list[list[Frame]]

    @classmethod
    def of(cls, error: BaseException) -> RemoteError:
        frames = traceback.extract_tb(error.__traceback__)
        try:
            text = str(error)
        except BaseException:
            text = "(its __str__ raises)"
        return cls(
            safe_pickle(error),
            type(error).__name__,
            is_rejection(error),
            text,
            "".join(traceback.format_exception(type(error), error, from_first_own_frame(error))),
            f"{frames[-1].filename}:{frames[-1].lineno}" if frames else "",
            stacks_of(error),
        )

    def error(self) -> BaseException:
        """Return the original exception, or a substitute with the same type name and message.

        Its `__cause__` carries the remote traceback.
        """
        found = safe_unpickle(self.pickled)
        base = Rejected if self.is_rejected else Exception
        error = found if isinstance(found, BaseException) else type(self.kind, (base,), {})(self.text)
        error.__cause__ = RemoteTraceback(self.trace, self.location, self.stacks)
        return error


class JobCrashed(Exception):
    """The process of a handler exited before the handler returned."""


class JobNotStarted(BaseException):
    """No process was there to take the job, so its message is released without a failure.

    Like CancelledError, it passes through the `except Exception` of a middleware.
    """


class NotStarted(RuntimeError):
    """A child process exited before it was ready to run handlers."""


class RemoteTraceback(RemoteCause):
    """Carries the traceback of an exception from another process, as the `__cause__` of the local exception."""

    def __init__(self, trace: str, location: str, stacks: list[list[Frame]]) -> None:
        super().__init__(trace, location, stacks)
        self.location = location
        self.stacks = stacks

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'
