"""Errors of the client.

RaftqError
├── NotApplied              it did not happen
│   ├── Refused             a node refused the request: see status, type, title, detail, fields
│   │   ├── NotFound        the queue, message, topic, schedule or token does not exist
│   │   ├── Unauthorized    the token is missing, unknown, revoked or expired
│   │   ├── Forbidden       the token does not allow it
│   │   ├── BatchCancelled  the batch takes no further parts; it is a Rejected, too
│   │   └── Busy            the queue was full or quarantined, or the leader was overloaded, until the deadline
│   └── Unavailable         no node accepted the request before the deadline; Busy is a subclass, too
├── LeaseLost               the lease of a delivery has expired, or may have: another program may have the message
├── JobFailed               the work on a message has failed for good, or the message was removed
├── OutcomeUnknown          it may have happened or not: it is safe to repeat it with the same request id
└── FileRefused             a file cannot be moved until a person decides; no line is lost
    └── FileInUse           another process moves the same file
Rejected                    a handler raises it for a message that no retry can help

If something may have happened, the client never raises NotApplied. An error with `acked` describes only the lease.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeGuard

from raftq.common.url_secrets import start_without_secrets, without_secrets

#: The `type` of every problem document of every release begins with this.
NODE_TYPES = "https://raftq.dev/problems/"
#: The key of `Refused.fields` that marks a response of another server.
_FOREIGN = "foreign"
#: The message of every exception group from asyncio or anyio.
_TASK_GROUP_MESSAGE = "unhandled errors in a TaskGroup"
#: How many different members the text of an exception group names.
_MEMBERS_MAX = 5

#: Pairs of pattern and replacement that turn the HTTP requests in a node's error text into the equivalent Python calls.
IN_PYTHON = (
    (r"PUT /v1/queues/([\w.-]*\w)", r'client.queue("\1").define()'),
    (r"PUT /v1/topics/([\w.-]*\w)", r'client.define_topic("\1")'),
    (r"PUT /v1/schedules/([\w.-]*\w)", r'client.define_schedule("\1", ...)'),
    (r"PUT /v1/batches/([\w.-]*\w)", r'client.batch("\1").create()'),
    (r"GET /v1/batches/([\w.-]*\w)\?wait=10", r'client.batch("\1").wait()'),
    (r"has many results: read them from it", "has many results: read them with delivery.results()"),
    (r"POST /v1/tokens", "client.create_token()"),
    (r"GET /v1/(cluster|tokens)", r"client.\1()"),
    (
        r"^Send a token, as Authorization: Bearer rq_\.\.\.",
        "Give a token. A client with a URL argument needs token=..., and ignores RAFTQ_TOKEN. Otherwise, set that.",
    ),
    (r"^query\.", ""),
)


def reword(text: str, words: Iterable[tuple[str, str]]) -> str:
    """Apply the (pattern, replacement) pairs in `words`, so that a node's error text names calls that the user can make
    instead of HTTP requests.
    """
    for pattern, replacement in words:
        text = re.sub(pattern, replacement, text)
    return text


def one_line(error: BaseException) -> str:
    """Return the type and message of an exception in one line, without the secrets of URLs.

    The message of a group begins with its members. A long message is shortened.
    """
    return _line_of(error, start_without_secrets)


def raw_line(error: BaseException) -> str:
    """Like `one_line`, but with the whole message and its secrets. It serves only to compare two exceptions."""
    return _line_of(error, str)


def _line_of(error: BaseException, prepare: Callable[[str], str]) -> str:
    text = _group_text(error, prepare) if is_plain_group(error) else text_of(error)
    text = prepare(text).replace("\n", " ")
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def text_of(error: BaseException) -> str:
    """Like `str`, but never raises."""
    try:
        return str(error)
    except BaseException:
        return "(its __str__ raises)"


def is_plain_group(error: BaseException) -> TypeGuard[BaseExceptionGroup[BaseException]]:
    """Return whether the exception is a group whose class has no `__str__` of its own."""
    return type(error).__str__ is BaseExceptionGroup.__str__


def _join_members(texts: Iterable[str]) -> str:
    """The result depends neither on how many tasks have failed with each error, nor on their order."""
    different = sorted(set(texts))
    if len(different) > _MEMBERS_MAX:
        different[_MEMBERS_MAX:] = ["..."]
    return "; ".join(different)


def _group_text(group: BaseExceptionGroup[BaseException], prepare: Callable[[str], str]) -> str:
    members = _join_members(_line_of(leaf, prepare) for leaf in _leaves(group))
    return members if group.message in ("", _TASK_GROUP_MESSAGE) else f"{members} ({group.message})"


def _leaves(error: BaseException) -> list[BaseException]:
    if is_plain_group(error):
        return [leaf for member in error.exceptions for leaf in _leaves(member)]
    return [error]


class RaftqError(Exception):
    """Base class of the client's errors."""

    #: If `lease` has failed after its `ack` was confirmed: one `Settled` for each receipt. Otherwise empty.
    acked: Sequence[Any] = ()
    #: If `delete_messages`, `make_ready` or `redrive_messages` has failed: one `Managed` for each id that earlier
    #: requests of the call have handled. Otherwise empty.
    results: Sequence[Any] = ()

    def __init__(self, *arguments: object) -> None:
        # Many texts name a node, whose URL may have the password of a proxy.
        super().__init__(*[without_secrets(each) if type(each) is str else each for each in arguments])


class NotApplied(RaftqError):
    """The operation did not happen."""


class Refused(NotApplied):
    """A node refused the request. The attributes are the fields of its problem document (RFC 9457): `status` is the
    HTTP status, and `title` is a short description.
    """

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        self.status = status
        #: Stable identifier of this kind of problem.
        self.type = str(problem.get("type", "about:blank"))
        self.title = str(problem.get("title", f"HTTP {status}"))
        #: The node's own text, which suggests HTTP requests. `str()` of this exception suggests Python calls instead.
        self.detail = str(problem.get("detail", ""))
        #: The whole problem document, including extension fields.
        self.fields = problem
        super().__init__(reword(self.detail or self.title, IN_PYTHON))

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self.status, self.fields)


class NotFound(Refused):
    """The queue, message, topic, schedule or token does not exist."""


class Unauthorized(Refused):
    """The token is missing, unknown, revoked or expired."""


class Forbidden(Refused):
    """The grants or the namespace of the token do not allow the operation."""


class Rejected(Exception):
    """Raise this in a handler if the message can never succeed. The message goes to the dead-letter queue at once,
    with the text of this exception as the reason.

    Example::

        if not address:
            raise Rejected("the customer has no address")
    """


def is_rejection(error: BaseException) -> bool:
    """Return whether a job's exception is `Rejected`, or a group of nothing else, as from `asyncio.TaskGroup`."""
    if isinstance(error, BaseExceptionGroup):
        return all(map(is_rejection, error.exceptions))
    return isinstance(error, Rejected)


def failure_text(error: BaseException) -> str:
    """Return a job's exception as the reason of its failure. For Rejected, that is only the message."""
    if isinstance(error, BaseExceptionGroup) and is_rejection(error):
        return "; ".join(map(failure_text, error.exceptions))
    text = one_line(error)
    return text.partition(": ")[2] or text if isinstance(error, Rejected) else text


class BatchCancelled(Refused, Rejected):
    """A message was not added to a batch, because the batch was cancelled. A retry cannot succeed, so a handler that
    lets this error escape rejects its message.
    """


class Unavailable(NotApplied):
    """No node accepted the request before the deadline. It did not happen. Try again later."""


class Busy(Refused, Unavailable):
    """The queue was full or quarantined, or the leader was overloaded, at every attempt until the deadline. The
    operation did not happen. Try again later."""

    @property
    def is_queue_full(self) -> bool:
        """Whether the cause was a full queue."""
        return self.type.endswith("/queue-full")


def error_for_refusal(status: int, problem: dict[str, Any]) -> Refused:
    """Return the exception for a refused request. For a refused WebSocket handshake, only the status is known."""
    for refusal in (problem, *problem.get("operations", ())) if status == 409 else ():
        if refusal.get("batch_cancelled"):
            return BatchCancelled(status, problem | {"detail": str(refusal.get("detail")), "batch_cancelled": True})
    kind = {401: Unauthorized, 403: Forbidden, 404: NotFound}.get(status, Refused)
    is_empty = problem.keys() <= {_FOREIGN}
    return kind(status, problem | {"title": kind.__doc__} if is_empty and kind is not Refused else problem)


def is_foreign(error: BaseException | None) -> bool:
    """Return whether a server that is not a node has refused the request, such as a proxy.

    Only a node can say that something is missing, empty, done or refused for good.
    """
    return isinstance(error, Refused) and error.fields.get(_FOREIGN) is True


def marked_if_foreign(problem: dict[str, Any]) -> dict[str, Any]:
    """Return the problem document of an HTTP response, with the mark for `is_foreign` unless a node has written it."""
    return problem if str(problem.get("type")).startswith(NODE_TYPES) else problem | {_FOREIGN: True}


def is_missing(error: BaseException | None) -> bool:
    """Return whether a node has said that the thing does not exist."""
    return isinstance(error, NotFound) and not is_foreign(error)


def is_content_error(error: BaseException) -> bool:
    """Return whether a node or a proxy refused the request as malformed, too large or invalid. A part may succeed."""
    return isinstance(error, Refused) and error.status in (400, 413, 422)


def is_invalid_for_node(error: BaseException) -> bool:
    """Return whether a node refused the request as malformed, too large or invalid, so that no retry can help."""
    return is_content_error(error) and not is_foreign(error)


class LeaseLost(RaftqError):
    """The lease of a delivery has expired, or may have: another program may have the message.

    It is also raised to tell a job that its message was cancelled.
    """


class JobFailed(RaftqError):
    """The job has no result: it failed on its last attempt, its message was removed, or its result could not be
    stored.
    """

    def __init__(self, queue: str, message_id: str, reason: str, nack_reason: str | None) -> None:
        #: Why there is no result: max_failures, retention, "rejected: why", cancelled, deleted, replaced, or why the
        #: result could not be stored.
        self.reason = reason
        #: The reason of the message's last nack: the exception that its handler raised.
        self.nack_reason = nack_reason
        self._arguments = queue, message_id, reason, nack_reason
        why = reason if nack_reason is None else f"{reason}, last with {nack_reason}"
        super().__init__(f"message {message_id} of {queue} has no result: {why}")

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), self._arguments


class OutcomeUnknown(RaftqError):
    """The response was lost, so the operation may or may not have happened. It is safe to repeat the operation with
    the same request id.
    """


class FileRefused(RaftqError):
    """The file cannot be moved until a person decides. No line is lost."""


class FileInUse(FileRefused):
    """Another process moves the same file."""
