"""Follows a job or a batch until it ends, and yields its state whenever that has changed.

A node responds to a long poll as soon as the job or batch ends, but not when it makes progress. So a watch is a series
of short long polls: it sees the end at once, and other changes within `poll_seconds`. It keeps no state on any node, so
a change of the leader only delays one poll.
"""

from collections.abc import Awaitable, Callable
from typing import Self

from raftq.client.models import BatchState, Job
from raftq.client.validation import check_seconds

#: Each poll is a linearizable read, so shorter ones would load the leader for changes that no person can see.
_POLL_SECONDS_MIN = 0.05
#: As for the other long polls, since nodes limit their length.
_POLL_SECONDS_MAX = 20.0


class Watch[E: (Job, BatchState)]:
    """An async iterator over the states of a job or a batch. `read` sends one long poll of the given duration.

    It is not a generator, so that it can be continued after an error or a timeout, and needs no closing.
    """

    def __init__(self, read: Callable[[float], Awaitable[E]], poll_seconds: float) -> None:
        check_seconds(poll_seconds=poll_seconds)
        if poll_seconds is None or poll_seconds < _POLL_SECONDS_MIN:
            raise ValueError(f"poll_seconds must be at least {_POLL_SECONDS_MIN}, not {poll_seconds!r}")

        self._read: Callable[[float], Awaitable[E]] = read
        self._poll_seconds = min(poll_seconds, _POLL_SECONDS_MAX)
        #: The `_summary` of the state that was yielded last. None before the first.
        self._last: object = None
        self._has_ended = False

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> E:
        while not self._has_ended:
            if self._accept(state := await self._read(self._wait_seconds)):
                return state
        raise StopAsyncIteration

    @property
    def _wait_seconds(self) -> float:
        return 0.0 if self._last is None else self._poll_seconds

    def _accept(self, state: E) -> bool:
        """Remember the state, and return whether it has changed."""
        last = self._last
        self._last = _summary(state)
        self._has_ended = state.has_ended
        return self._last != last


class JobWatch(Watch[Job]):
    """The states of one job, as the `watch` method of a handler returns them. Iterate with `async for` in async code,
    and with `for` elsewhere.
    """

    def __init__(
        self, read: Callable[[float], Awaitable[Job]], read_blocking: Callable[[float], Job], poll_seconds: float
    ) -> None:
        super().__init__(read, poll_seconds)
        self._read_blocking = read_blocking

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Job:
        while not self._has_ended:
            if self._accept(job := self._read_blocking(self._wait_seconds)):
                return job
        raise StopIteration


def _summary(state: Job | BatchState) -> object:
    """Return the values whose change is worth reporting. A job's times are left out, since some are estimates.

    The id changes when a chain reaches another step.
    """
    if isinstance(state, BatchState):
        return state
    return state.id, state.state, state.progress, state.checkpoints, state.cancelled, state.deliveries, state.failures
