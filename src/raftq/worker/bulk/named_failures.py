"""`NamedFailures`: collects what a call passes to `BulkResult.fail`, even in results that the call does not return."""

from collections.abc import Callable
from contextvars import ContextVar

_current: ContextVar[NamedFailures] = ContextVar("raftq_named_failures")
_running: set[NamedFailures] = set()


class NamedFailures:
    """Collects from its creation until `close`.

    closeness: returns 2 for a body or a delivery of the call, 1 for an equal body, and otherwise 0.
    wants_results: whether the result of any message of the call is stored or passed on.
    """

    def __init__(self, closeness: Callable[[object], int], *, wants_results: bool) -> None:
        self.closeness = closeness
        self.wants_results = wants_results
        #: The results that were created in the context of the call, by their `id`.
        self.results: dict[int, object] = {}
        self.certain: list[tuple[object, BaseException]] = []
        #: Failures that may belong to a concurrent call with an equal body instead.
        self.possible: list[tuple[object, BaseException]] = []
        _current.set(self)
        _running.add(self)

    def close(self) -> None:
        _running.discard(self)


def on_new_result(result: object) -> bool:
    """Return False if the current call is known to need no results."""
    if (call := _current.get(None)) is not None and call in _running:
        call.results[id(result)] = result
        return call.wants_results
    return True


def on_failure(result: object, message: object, error: BaseException) -> None:
    """Pass a failure to its call. The threads of a pool lack the call's context, so there the message decides."""
    calls = _running.copy()
    if owners := [call for call in calls if id(result) in call.results]:
        owners[0].certain.append((message, error))
        return
    closeness = {call: call.closeness(message) for call in calls}
    best = max([1, *closeness.values()])
    # A thread may outlive its call's timeout. Its failures say nothing about the retry, which has equal bodies.
    own = _current.get(None)
    if own is not None and own not in calls and (id(result) in own.results or own.closeness(message) > best):
        return
    owners = [call for call in calls if closeness[call] == best]
    for call in owners:
        (call.certain if len(owners) == 1 else call.possible).append((message, error))
