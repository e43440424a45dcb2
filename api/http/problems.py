"""Error responses, called problems, in the format `application/problem+json` (RFC 9457).

This module lists the problem types, and turns errors of the replica into problems. `detail` says what to do. `applied`
says whether the request took effect: `no` is certain. After `unknown`, the client retries with the same `request_id` or
`dedup_id`.
"""

import re
from collections.abc import Iterable
from typing import Any, Literal

import msgspec

from raftq.api.http import token_format
from raftq.api.http.responses import Response
from raftq.replication import replica

#: A problem's `type` is this URL followed by its slug. Types never change, and are the URLs of their documentation.
TYPES = "https://raftq.dev/problems/"
CONTENT_TYPE = "application/problem+json"

Applied = Literal["no", "unknown"]

#: Slug of each problem type -> (HTTP status, title).
KINDS = {
    "malformed": (400, "The request could not be read"),
    "unauthorized": (401, "Missing or invalid token"),
    "forbidden": (403, "The token may not do this"),
    "not-leader": (307, "Another node leads"),
    "not-found": (404, "There is nothing at this path"),
    "unknown-queue": (404, "There is no such queue"),
    "unknown-message": (404, "There is no such message"),
    "unknown-topic": (404, "There is no such topic"),
    "unknown-subscription": (404, "There is no such subscription"),
    "unknown-schedule": (404, "There is no such schedule"),
    "unknown-batch": (404, "There is no such batch"),
    "unknown-redrive": (404, "This queue had no redrive"),
    "unknown-quarantine": (404, "There is no such quarantine"),
    "unknown-token": (404, "There is no such token"),
    "unknown-node": (404, "There is no such node in the cluster"),
    "method-not-allowed": (405, "This path does not support this method"),
    "timeout": (408, "The request did not arrive in time"),
    "conflict": (409, "The request conflicts with the current state"),
    "transaction-refused": (409, "An operation of the transaction cannot be done"),
    "gone": (410, "The lease has expired, or the message was settled"),
    "stale-attempt": (412, "The attempt was revoked, or names an outdated epoch"),
    "too-large": (413, "The request is over a limit"),
    "target-too-long": (414, "The target of the request is too long"),
    "unsupported-media-type": (415, "This content type is not understood"),
    "expectation-failed": (417, "This expectation cannot be met"),
    "other-cluster": (421, "The node belongs to another cluster than the request expects"),
    "invalid": (422, "A field of the request is invalid"),
    "overloaded": (429, "Too many requests are waiting"),
    "queue-full": (429, "The queue is full"),
    "quarantined": (429, "A defect has stopped the queue, topic, batch or schedule"),
    "headers-too-large": (431, "The head of the request is over a limit"),
    "internal": (500, "The node failed on this request"),
    "no-leader": (503, "The node has no leader that it can use now"),
    "halted": (503, "The node has halted at a log entry that raised an exception"),
    "not-formed": (503, "The cluster has not formed yet"),
    "catching-up": (503, "The node has not copied all data yet"),
    "standby": (503, "The node is a standby, and serves no clients"),
    "replaced": (503, "A recovery has replaced the node's cluster"),
    "outcome-unknown": (503, "It is not known whether the request took effect"),
    "stopping": (503, "The node is stopping"),
    "too-many-connections": (503, "The node has too many connections"),
    "change-underway": (503, "Another change of the members is in progress"),
    "unreachable-node": (503, "The node could not be reached"),
    "disk-reserve": (507, "A node's disk is almost full"),
}


class Problem(Exception):
    """An exception that becomes the error response of the request. Any code that the dispatcher calls may raise it."""

    def __init__(
        self,
        kind: str,
        detail: str,
        *,
        applied: Applied | None = None,
        retry_after: int | None = None,
        close: bool = False,
        header: tuple[str, str] | None = None,
        **fields: Any,
    ) -> None:
        super().__init__(detail)
        self.kind = kind
        self.status, self.title = KINDS[kind]
        self.detail = detail
        #: Whether the request took effect. None is reported as "no", unless the same request has already committed a
        #: command that changed something. `RequestContext.run_handler` then reports "unknown" instead.
        self.applied = applied
        self.retry_after = retry_after
        #: Whether to close the connection after the response.
        self.close = close
        #: An additional response header, as (name, value).
        self.header = header
        self.fields = fields

    def body(self) -> bytes:
        return msgspec.json.encode(self.document())

    def document(self) -> dict[str, Any]:
        """Return the JSON fields of the response, with invalid Unicode replaced and token secrets redacted.

        Both can occur in text that came from the client.
        """
        return {
            "type": TYPES + self.kind,
            "title": self.title,
            "status": self.status,
            "detail": _clean(self.detail),
            "applied": self.applied or "no",
        } | {name: _clean(value) if isinstance(value, str) else value for name, value in self.fields.items()}

    def response(self) -> Response:
        return Response(self.body(), self.status, CONTENT_TYPE, self.headers(), self.close)

    def headers(self) -> list[tuple[str, str]]:
        headers = []
        if self.retry_after is not None:
            headers.append(("Retry-After", str(self.retry_after)))
        if self.header is not None:
            headers.append(self.header)
        if self.status == 401:
            headers.append(("WWW-Authenticate", "Bearer"))
        return headers


def _clean(text: str) -> str:
    return token_format.redacted(text.encode("utf-8", "replace").decode())


def invalid(field: str, detail: str) -> Problem:
    return Problem("invalid", f"{field}: {detail}", field=field)


def unknown_field(field: str, detail: str) -> Problem:
    return Problem("invalid", f"{field}: {detail}", field=field, reason="unknown_field")


def too_many_items(field: str, detail: str) -> Problem:
    return Problem("too-large", detail, field=field, reason="too_many_items")


def too_large(field: str, detail: str, *, close: bool = False) -> Problem:
    return Problem("too-large", detail, close=close, field=field)


#: The end of the state machine's refusal of a large publish. It is released, and does not help with a single message.
_PUBLISH_ADVICE = "Publish fewer at once"


def from_refusal(reason: str, detail: str, queue: str) -> Problem:
    """Return the problem for a `Refused` reply of the state machine."""
    match reason:
        case "unknown_queue" | "unknown_topic" | "unknown_schedule" | "unknown_batch":
            return unknown(reason.removeprefix("unknown_"), queue)
        case "unknown_subscription":
            return unknown_subscription(detail.partition(" ")[0])
        case "unknown_message":
            return message_not_in_queue()
        case "unknown_token":
            return unknown_token()
        case "unknown_redrive":
            return unknown_redrive()
        case "quarantined":
            return quarantined(detail)
        case "unknown_quarantine":
            kind, name = _kind_and_name(detail)
            return Problem("unknown-quarantine", f"The {kind} {name} is not quarantined: `raftq quarantine` lists all.")
        case "invalid":
            field, colon, what = detail.partition(": ")
            return invalid(field, what) if colon and field.isidentifier() else invalid("request", detail)
        case "signal_awaited":
            return signal_awaited(detail, queue)
        case "too_large" if detail.endswith(_PUBLISH_ADVICE):
            advice = (
                "The bytes count for every subscription, even if its filter does not match. Send less in one "
                "request. For a single message, send a reference to its data, or split the subscriptions over "
                "several topics."
            )
            return Problem("too-large", detail.removesuffix(_PUBLISH_ADVICE) + advice)
        case "too_large":
            return Problem("too-large", f"{detail}.")
        case "full":
            name = queue.partition("/")[2]
            fields = refusal_fields(reason, detail)
            advice = full_dead_letters_advice(fields) or "Retry, lease and ack more, or raise the limit."
            what = f"The queue {name} is full: {detail}. {advice}"
            return Problem("queue-full", what, retry_after=1, queue=name, **fields)
    return Problem(
        "conflict", f"{detail or reason}. Nothing was changed.", reason=reason, **refusal_fields(reason, detail)
    )


def signal_awaited(name: str, queue: str) -> Problem:
    """Return the problem for the copy of a signal that could wake a job for which it was not sent."""
    target = queue.partition("/")[2]
    detail = (
        f"A job of {target} waits for the signal {name!r}, which the source stores, perhaps for another job. "
        f"If the signal is meant for this job too, send it to {target} yourself, and repeat this."
    )
    return Problem("conflict", detail, reason="signal_awaited", signal=name)


def refusal_fields(reason: str, detail: str) -> dict[str, Any]:
    """Return the facts in the text of a `Refused` reply as fields. The released reply cannot get fields itself."""
    if reason == "batch_ended" and " was cancelled" in detail:
        return {"batch_cancelled": True}
    if reason == "full" and (found := re.match(r"max_bytes is (\d+), the queue has \d+, and (\d+) ", detail)):
        return {"max_bytes": int(found[1]), "new_bytes": int(found[2])}
    if reason == "full" and (found := re.match(r"its dead letters in (\S+) have ", detail)):
        return {"dead_letter_queue": found[1]}
    return {}


def full_dead_letters_advice(fields: dict[str, Any]) -> str | None:
    """Return the advice for a refusal with these `refusal_fields`, if full dead letters are its cause.

    It names no purge and no whole redrive. These would lose the job at which a strict group has stopped, or run jobs
    that were skipped.
    """
    name = fields.get("dead_letter_queue")
    return name and f"Give {name} a larger max_bytes of its own, or delete the dead letters that nobody needs."


def unknown(kind: str, key: str) -> Problem:
    """Return the 404 Problem for a missing queue, topic, schedule or batch (`kind`) with a key such as
    `default/jobs`.
    """
    name = key.partition("/")[2]
    fields: dict[str, Any] = {kind: name}
    plural = "batches" if kind == "batch" else f"{kind}s"
    return Problem(f"unknown-{kind}", f"There is no {kind} {name}: create it with PUT /v1/{plural}/{name}.", **fields)


def quarantined(owner: str) -> Problem:
    """Return the 429 Problem for a request to a quarantined owner, such as `queue default/jobs`."""
    kind, name = _kind_and_name(owner)
    detail = (
        f"The {kind} {name} is quarantined, because a defect of raftq occurred in it. Its data is kept. Retry later: "
        "`raftq why` tells an operator what to do."
    )
    fields: dict[str, Any] = {kind: name}
    return Problem("quarantined", detail, retry_after=2, **fields)


def _kind_and_name(owner: str) -> tuple[str, str]:
    kind, _, key = owner.partition(" ")
    return kind, key.rpartition("/")[2]


def message_not_in_queue() -> Problem:
    """Return the 404 Problem for the change of a message. A stored outcome makes no difference to it."""
    detail = (
        "No message in the queue has this id: it has finished or was deleted, never existed, or has a new id as a dead "
        "letter or after an edit, a move or a redrive. A purge, or a new queue of that name, makes older ids invalid."
    )
    return Problem("unknown-message", detail)


def unknown_message(advice: str = "") -> Problem:
    """Return the 404 Problem for a message id.

    `advice` tells the client how to request the outcome of a completed message.
    """
    detail = (
        "No message has this id: it was settled or deleted, never existed, or has a new id after an edit, a move or a "
        "redrive. A purge, or a new queue of that name, makes older ids invalid. Only a queue with result_seconds "
        f"keeps how its messages ended{advice}."
    )
    return Problem("unknown-message", detail)


def unknown_token() -> Problem:
    """Return the 404 Problem for a token id. The detail omits the id, since the client may have sent a whole token."""
    detail = "No token has this id: it was revoked, or never existed. An id is the 12 characters after rq_."
    return Problem("unknown-token", detail)


def unknown_credentials() -> Problem:
    """Return the 401 Problem. An unknown id, a wrong secret and a revoked token look the same, so an attacker learns
    nothing.
    """
    return Problem("unauthorized", "This token is unknown, or was revoked: use another.")


def unknown_redrive() -> Problem:
    return Problem("unknown-redrive", "This queue had no redrive, or was purged since.")


def unknown_subscription(queue: str) -> Problem:
    name = queue.partition("/")[2]
    return Problem("unknown-subscription", f"The queue {name} is not subscribed to this topic.", queue=name)


def unknown_node(name: str, known: Iterable[str]) -> Problem:
    return Problem("unknown-node", f"There is no node {name}: there are {', '.join(known)}.")


def no_leader() -> Problem:
    return Problem(
        "no-leader",
        "No leader is known now: an election is running, or a majority of the nodes is down. Retry.",
        retry_after=1,
    )


def halted(index: int) -> Problem:
    detail = (
        f"This node has halted, because log entry {index} raised an exception. Retry, also at another node. If it "
        "lasts, `raftq why` says what to do."
    )
    return Problem("halted", detail, retry_after=1)


def if_halted(status: replica.Status) -> Problem | None:
    return next((halted(halt.index) for halt in status.halts if halt.node == status.node_id), None)


def standby() -> Problem:
    detail = (
        "This node is a standby, which serves no writes, leases or acks. Send the request to a voter: GET /v1/cluster "
        "lists their URLs."
    )
    return Problem("standby", detail, retry_after=1)


def replaced() -> Problem:
    detail = (
        "This node serves no clients, because `raftq recover --stop-old-site` has replaced its cluster: use the URLs "
        "of the new cluster. `raftq why` names that cluster, and says how to let this node serve again."
    )
    return Problem("replaced", detail, retry_after=1)


def files_lost() -> Problem:
    detail = (
        "This node has left the cluster, because its data files were deleted: use another node. Before any restart, "
        "save its data with `raftq backup`."
    )
    return Problem("no-leader", detail, retry_after=1)


def not_formed() -> Problem:
    detail = (
        "This node does not know the cluster's first token yet. Make sure that all nodes run, and retry. If the "
        "cluster has worked before, this node may have an empty data folder: read its log, and ask another node."
    )
    return Problem("not-formed", detail, retry_after=1)


class StaleAttempt(replica.ReplicaError):
    """A command was refused because of its `Rq-Attempt`. Like a lost leader, this says nothing about the command."""

    def __init__(self, epoch: int) -> None:
        super().__init__(epoch)
        self.epoch = epoch


def from_error(error: Problem | replica.ReplicaError) -> Problem:
    return error if isinstance(error, Problem) else from_replica_error(error)


def from_replica_error(error: replica.ReplicaError) -> Problem:
    """Return the problem for an error of the replica."""
    match error:
        case replica.Halted():
            return halted(error.index)
        case StaleAttempt():
            detail = f"If you still wait for this request, send it again with the epoch {error.epoch} in Rq-Attempt."
            return Problem("stale-attempt", detail, epoch=error.epoch)
        case replica.CheckFailed():
            return Problem("internal", f"This is a defect of raftq ({error}); the node logged it.", applied="no")
        case replica.NotLeader(leader=str(leader)):
            detail = (
                f"{leader} leads, and this node cannot serve the request now: it is not connected, it has not caught "
                f"up, or {leader} runs an older version. Retry, or ask {leader}."
            )
            return Problem("no-leader", detail, retry_after=1)
        case replica.NotLeader():
            return no_leader()
        case replica.Overloaded():
            return Problem("overloaded", "Too many operations are waiting. Slow down and retry.", retry_after=1)
        case replica.Quarantined():
            return quarantined(str(error))
        case replica.TooLarge():
            return Problem("too-large", f"The request is too large: {error}. Send fewer messages at once.")
        case replica.TokenRefused():
            return unknown_credentials()
        case replica.DiskReserve():
            detail = (
                f"{error}. Ack or delete messages, purge a queue, free other files there, or use a larger disk. Until "
                "then, enqueues and transactions with large results are refused, but leases, acks and deletes work."
            )
            return Problem("disk-reserve", detail, retry_after=10)
        case replica.Stopping():
            return stopping()
        case replica.ChangeUnderway():
            return Problem("change-underway", _sentence(error), retry_after=1)
        case replica.ChangeRefused():
            return Problem("conflict", _sentence(error))
        case replica.OutcomeUnknown():
            # The status of this problem is 503 (Service Unavailable), not 504, since no gateway timed out.
            cause = f"{error}" or "leadership was lost before a majority confirmed"
            detail = f"This may have taken effect: {cause}. Retry with the same request_id or dedup_id."
            return Problem("outcome-unknown", detail, applied="unknown", retry_after=1)
        case _:
            return Problem("internal", str(error), applied="unknown")


def partially_applied(cause_problem: Problem) -> Problem:
    """Return the Problem for a request that had already changed something when `cause_problem` was raised."""
    detail = f"A part of this request was done, but maybe not all of it: {cause_problem.detail}"
    return Problem("outcome-unknown", detail, applied="unknown", retry_after=1, close=cause_problem.close)


def internal_error(error: BaseException) -> Problem:
    """Return the 500 Problem for an unexpected exception."""
    detail = f"This is a defect of raftq ({type(error).__name__}); the node logged it."
    if isinstance(error, MemoryError):
        detail = "The system gave this node no memory for the request: send less at once, or ask another node."
    return Problem("internal", detail, applied="unknown", close=True)


def log_fields(error: BaseException) -> dict[str, Any]:
    """Return the log fields for an unexpected exception: its traceback, or advice if the node ran out of memory."""
    if isinstance(error, MemoryError):
        return {"reason": "the system gave this node no memory: give it more, or lower held_bytes_max"}
    return {"exc_info": error}


def _sentence(error: Exception) -> str:
    """Return the message of a replica error with a full stop appended, because these messages have none."""
    return f"{error}."


def stopping() -> Problem:
    return Problem("stopping", "This node is stopping: send the request to another.", retry_after=1, close=True)
