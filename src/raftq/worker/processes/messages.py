"""The protocol between a worker and its handler processes: pickled messages that are sent through a pipe.

The program's own values and exceptions are pickled separately, inside these messages. So a value that cannot be
pickled, or cannot be unpickled on the other side, does not break the protocol.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from raftq.client.consuming.lease import WorkSpec
from raftq.client.models import FailedJob

if TYPE_CHECKING:
    from raftq.worker.processes.remote_errors import RemoteError

#: Identifies a handler: its queue, and the group keys that it consumes.
HandlerKey = tuple[str, tuple[str, ...]]
#: All that a child process knows of a delivery: its public attributes, with those of the program's own, its `receipt`
#: and `failed`, and `breaker_was_open` and `was_signal_read` of its job. A plain tuple pickles faster than a class.
DeliveryCopy = tuple[Mapping[str, Any], str, FailedJob | None, bool, bool]
_VERDICT = "_raftq_verdict"


class Job(NamedTuple):
    """Sent to a child process: run a handler with this delivery."""

    key: HandlerKey
    #: A bulk handler gets a list.
    delivery: DeliveryCopy | list[DeliveryCopy]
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
    #: Whether the record belongs to the log of the running job, unlike a record of an earlier job's thread.
    is_kept: bool = False


class KeptLine(NamedTuple):
    """A line for the running job's log, from a child process that has its own logging."""

    text: str


class Verdict(NamedTuple):
    """The retry policy's decision on an exception, in the process that has raised it.

    The worker gets only a copy of the exception, which may lack the class, the cause or some attributes.
    """

    is_rejected: bool
    #: The delay of the retry, if the program has chosen one.
    delay_seconds: float | None

    def attach_to(self, copy: BaseException) -> None:
        vars(copy)[_VERDICT] = id(copy), self

    @staticmethod
    def of(error: BaseException) -> Verdict | None:
        """Return the verdict on this very exception, and not on one whose attributes a middleware has copied."""
        owner, verdict = vars(error).get(_VERDICT, (None, None))
        return verdict if owner == id(error) else None


class JobResult(NamedTuple):
    """Sent to the worker when the handler has finished: its pickled return value, or its exception.

    If the handler has returned None, or nothing needs its result, the message is None instead.
    """

    value: bytes = b""
    failure: RemoteError | None = None
    verdict: Verdict | None = None

    def error(self) -> BaseException:
        """Return the copy of the job's exception, with its verdict."""
        assert self.failure is not None
        copy = self.failure.error()
        if self.verdict is not None:
            self.verdict.attach_to(copy)
        return copy


class JobCrashed(Exception):
    """The process of a handler exited before the handler returned."""


class JobNotStarted(BaseException):
    """No process was there to take the job, so its message is released without a failure.

    Like CancelledError, it passes through the `except Exception` of a middleware.
    """


class NotStarted(RuntimeError):
    """A child process exited before it was ready to run handlers."""
