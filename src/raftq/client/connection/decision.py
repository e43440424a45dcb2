"""Decides what follows an attempt that has not succeeded: another attempt, or the operation's error.

This module performs no I/O, and reads neither a clock nor random numbers. It keeps two promises:

1. A write that may have been applied is repeated only while that cannot apply it twice: it is idempotent, or the nodes
   still remember its request id. Any other request is repeated until the deadline.
2. After such a write, only a success is certain. Timeouts and refusals are then raised as OutcomeUnknown.
"""

from typing import Literal, NamedTuple

from raftq.client.connection.api_request import CLOSED, ApiRequest, AttemptFailure
from raftq.client.connection.http.traffic import SlowTransfer
from raftq.client.connection.response_outcomes import may_be_another_server
from raftq.client.errors import Busy, OutcomeUnknown, RaftqError, Refused, Unavailable, is_foreign

#: A node may first report an epoch of attempts that is itself outdated.
_EPOCH_CORRECTIONS_MAX = 2
#: So many attempts follow each other at once if another cluster refuses them behind a load balancer.
_BALANCED_ATTEMPTS = 6
_SETTLEMENTS = ("/ack", "/nack", "/release", "/reject", "/extend")
#: A proxy's 413 for a larger settlement is believed, so that its sender can split it.
_SMALL_BODY_BYTES = 4096


class History(NamedTuple):
    """The retry state of one operation, from its attempts so far."""

    #: Number of attempts that have ended, without those that a node has only corrected.
    attempts: int = 0
    #: Number of the latest attempts in a row whose epoch a node has corrected.
    corrections: int = 0
    #: Start of the first attempt that may have been applied. This is wall time, because the monotonic clock stops while
    #: the computer sleeps, but the nodes' memory of the request id still expires.
    in_doubt_since: float | None = None
    #: The failure that the final error reports. A redirect does not replace an earlier failure.
    last_failure: AttemptFailure | None = None
    #: Number of the latest failures in a row that were due to an untrusted certificate.
    untrusted: int = 0
    #: Number of attempts that were abandoned because their node seemed silent.
    abandoned: int = 0

    def after(self, outcome: Refused | AttemptFailure, request: ApiRequest, began_at: float) -> History:
        """Return the history with one more attempt, which began at the wall time `began_at`."""
        if isinstance(outcome, Refused):
            return self._replace(attempts=self.attempts + 1, corrections=0)
        if outcome.is_stale and self.corrections < _EPOCH_CORRECTIONS_MAX:
            return self._replace(corrections=self.corrections + 1)

        begins_doubt = outcome.maybe_applied and not request.is_read and self.in_doubt_since is None
        keeps_failure = outcome.leader is not None and self.last_failure is not None
        return History(
            attempts=self.attempts + 1,
            in_doubt_since=began_at if begins_doubt else self.in_doubt_since,
            last_failure=self.last_failure if keeps_failure else outcome,
            untrusted=self.untrusted + 1 if outcome.untrusted else 0,
            abandoned=self.abandoned + outcome.abandoned,
        )


class Facts(NamedTuple):
    request: ApiRequest
    #: Includes the attempt that has just ended.
    history: History
    wall_time: float
    #: Until the latest start of an attempt. A later one would leave too little time for its response.
    seconds_left: float
    backoff_seconds: float
    #: A random number from 1 to 2, so that clients that got the same Retry-After do not all retry at the same time.
    retry_after_factor: float = 1.0
    waits_for_queue: bool = True
    is_closed: bool = False
    #: Whether a request of the client has ever succeeded. Until then, a proxy's refusal suggests a wrong URL.
    has_reached_node: bool = True
    nodes: int = 3
    #: Whether the attempt's URL may belong to a load balancer.
    may_be_proxy: bool = False
    #: Ends the text of the error if no node has responded in time.
    advice: str = ""


#: Where the next attempt goes:
#: - same node: to the URL of the last one.
#: - usual node: to the node that a new operation would choose.
#: - redirect: to the leader that the node has named, if the client may contact it, and otherwise elsewhere.
#: - replacement: to the leader that the failure detector has found.
#: - elsewhere: the node is avoided, and the client asks all nodes for the leader.
Where = Literal["same node", "usual node", "redirect", "replacement", "elsewhere"]


class Repeat(NamedTuple):
    where: Where
    #: None: at once.
    pause_seconds: float | None = None
    #: Whether to send the request's `fallback_body` from now on.
    falls_back: bool = False


class Fail(NamedTuple):
    error: RaftqError
    #: Whether the next operation should be spared this node.
    avoids_node: bool = False


def decide(outcome: Refused | AttemptFailure, facts: Facts) -> Repeat | Fail:
    """Return what follows this attempt. Since time passes until a `Repeat` is sent, ask `unsafe_error` again then."""
    if isinstance(outcome, Refused):
        return _after_refusal(outcome, facts)
    if facts.history.corrections:
        return Repeat("same node")
    if outcome.foreign_refusal is not None and not facts.request.is_repeatable:
        return Fail(_refusal_error(outcome.foreign_refusal, is_in_doubt=False), avoids_node=True)
    if facts.is_closed:
        return Fail(final_error(CLOSED, facts.history, facts.advice))

    if (error := _reason_to_stop(facts)) is not None:
        is_only_slow = outcome.connected and not outcome.from_node
        return Fail(error, avoids_node=outcome.busy is None and not is_only_slow)
    return _after_failure(outcome, facts)


def _after_refusal(refusal: Refused, facts: Facts) -> Repeat | Fail:
    request = facts.request
    may_be_applied = may_be_another_server(refusal)  # a proxy may have passed the request on
    if request.is_repeatable or not may_be_applied:
        if _is_settlement_refused_by_proxy(refusal, facts) and facts.seconds_left > facts.backoff_seconds:
            return Repeat("usual node", facts.backoff_seconds)
        if request.fallback_body is not None and refusal.status in (400, 413, 422):
            return Repeat("usual node", falls_back=True)

    return Fail(_refusal_error(refusal, is_in_doubt=facts.history.in_doubt_since is not None))


def _is_settlement_refused_by_proxy(refusal: Refused, facts: Facts) -> bool:
    """Return whether to repeat it. Otherwise the lease would expire, which counts as a failure of the job."""
    is_from_proxy = is_foreign(refusal) and facts.has_reached_node
    is_too_large = refusal.status == 413 and facts.request.body_bytes > _SMALL_BODY_BYTES
    return is_from_proxy and facts.request.path.endswith(_SETTLEMENTS) and not is_too_large


def _after_failure(failure: AttemptFailure, facts: Facts) -> Repeat:
    attempts = facts.history.attempts
    pause_seconds = max(facts.backoff_seconds, failure.retry_after_seconds * facts.retry_after_factor)

    # Probes between the attempts could take each turn that a load balancer's round robin gives to the right cluster.
    if failure.is_from_stranger and facts.may_be_proxy and attempts <= _BALANCED_ATTEMPTS:
        return Repeat("usual node")
    if failure.leader is not None:  # later redirects may be a loop of two nodes that name each other as the leader
        return Repeat("redirect", None if attempts == 1 else pause_seconds)
    if failure.abandoned:
        return Repeat("replacement", pause_seconds)
    if failure.busy is not None:  # an overloaded leader is still the leader
        return Repeat("usual node", pause_seconds)
    return Repeat("elsewhere", pause_seconds)


def _reason_to_stop(facts: Facts) -> RaftqError | None:
    history = facts.history
    if (error := unsafe_error(facts.request, history, facts.wall_time)) is not None:
        return error

    assert history.last_failure is not None
    trusts_no_node = history.untrusted > facts.nodes
    if facts.seconds_left <= 0 or trusts_no_node or _is_raised_at_once(history.last_failure.busy, facts):
        return final_error(history.last_failure, history, facts.advice)
    return None


def _is_raised_at_once(busy: Busy | None, facts: Facts) -> bool:
    """Return whether the caller wants this refusal, instead of waiting until the queue accepts messages again."""
    if busy is None or facts.history.in_doubt_since is not None:
        return False
    if facts.waits_for_queue:
        return busy.is_queue_full and not facts.request.waits_if_full
    return busy.is_queue_full or busy.type.endswith("/quarantined")


def unsafe_error(request: ApiRequest, history: History, wall_time: float) -> OutcomeUnknown | None:
    """Return the operation's error if an attempt at `wall_time` could apply it twice."""
    if history.in_doubt_since is None or wall_time < request.safe_retry_deadline(history.in_doubt_since):
        return None

    assert history.last_failure is not None
    return OutcomeUnknown(f"the answer was lost, it may have happened or not ({history.last_failure.reason})")


def final_error(failure: AttemptFailure, history: History, advice: str) -> RaftqError:
    """Return the error of an operation that gives up after this failure."""
    is_in_doubt = history.in_doubt_since is not None
    if failure.busy is not None:
        return _refusal_error(failure.busy, is_in_doubt=is_in_doubt)
    if not is_in_doubt:
        return Unavailable(f"no node accepted the request in time ({failure.reason}){advice}")

    cause = SlowTransfer(failure.transfer_seconds) if failure.transfer_seconds else None
    return _unknown(f"no answer in time ({failure.reason}){advice}", cause)


def _refusal_error(refusal: Refused, *, is_in_doubt: bool) -> RaftqError:
    if is_in_doubt:
        return _unknown(f"an answer was lost, then: {refusal}", refusal)
    if refusal.fields.get("applied") == "unknown":
        return _unknown(str(refusal), refusal)
    return refusal


def _unknown(reason: str, cause: Exception | None) -> OutcomeUnknown:
    error = OutcomeUnknown(f"it may have happened or not: {reason}")
    error.__cause__ = cause
    return error
