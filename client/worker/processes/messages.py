"""The messages between a worker and the processes of its handlers: pickles that go through a pipe.

Values and errors of the program have a pickle of their own. So a value that cannot be pickled, or not read on the other
side, does not end the conversation.
"""

from __future__ import annotations

import pickle
import traceback
from collections.abc import Mapping
from typing import Any, NamedTuple

from raftq.client.leases import WorkSpec
from raftq.client.worker.delivery import Rejected

#: A handler: its queue and the group keys of its messages.
HandlerKey = tuple[str, tuple[str, ...]]


class Job(NamedTuple):
    """A message for a handler."""

    key: HandlerKey
    #: Attributes of the delivery.
    delivery: Mapping[str, Any]
    #: The trace to which the job belongs, as attributes of a message.
    trace: Mapping[str, str]
    work: WorkSpec


class DeliveryCall(NamedTuple):
    """A handler calls a method of its delivery. The worker does that, and returns a `DeliveryResult`."""

    method: str
    arguments: tuple[Any, ...]
    options: dict[str, Any]


class DeliveryResult(NamedTuple):
    value: Any
    failure: RemoteError | None
    #: The message is settled, or about to be.
    settling: bool


class ForwardedLogRecord(NamedTuple):
    """Attributes of a log record."""

    record: dict[str, Any]
    #: The last logger on its way whose handlers, of the program, got it in its process.
    handled_by: str | None


class JobResult(NamedTuple):
    """The handler has returned a value, or failed."""

    value: bytes = b""
    failure: RemoteError | None = None


class UnpicklableValue:
    """Stands for a value that could not get through the pipe."""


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
    """An error of the program."""

    pickled: bytes
    #: For an error that cannot be pickled: the name of its type, whether it is a Rejected, and its text.
    kind: str
    is_rejected: bool
    text: str
    #: Its traceback, and the line that raised it.
    trace: str
    location: str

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
            isinstance(error, Rejected),
            text,
            "".join(traceback.format_exception(error)),
            f"{frames[-1].filename}:{frames[-1].lineno}" if frames else "",
        )

    def error(self) -> BaseException:
        """Return the error, or one with the same name and text. Its cause has the traceback."""
        found = safe_unpickle(self.pickled)
        base = Rejected if self.is_rejected else Exception
        error = found if isinstance(found, BaseException) else type(self.kind, (base,), {})(self.text)
        error.__cause__ = RemoteTraceback(self.trace, self.location)
        return error


class JobCrashed(Exception):
    """The process of a handler ended before the handler returned."""


class NotStarted(RuntimeError):
    """A process ended before it could run handlers."""


class RemoteTraceback(Exception):
    """Shows where another process raised an error."""

    def __init__(self, trace: str, location: str) -> None:
        super().__init__(trace, location)
        self.location = location

    def __str__(self) -> str:
        return f'\n"""\n{self.args[0]}"""'
