"""The rules that find the bad messages of a list, so that only a message that fails alone uses up a retry.

This module performs no I/O. The worker and the `Recorder` make the calls, and settle the messages.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from random import Random
from typing import Any, Protocol

from raftq.client.consuming.delivery import Delivery
from raftq.client.pauses import asks_for_group_pause
from raftq.worker.bulk.unfinished import PauseHistory
from raftq.worker.failures.decision import Retries
from raftq.worker.failures.poison import failure_limit, may_have_crashed

#: After this many failed calls in a row, random single messages test whether any call can succeed. Further halving
#: would need two calls for each message to find an outage.
FAILURES_TO_PROBE = 3
#: After this many failed calls in a row, the remaining messages are released for OUTAGE_RELEASE_SECONDS.
FAILURES_FOR_OUTAGE = 8
OUTAGE_RELEASE_SECONDS = 1.0


class Attempted(Protocol):
    @property
    def delivery(self) -> Delivery: ...

    @property
    def failures(self) -> int: ...

    @property
    def group(self) -> str | None: ...


def is_last_attempt(message: Attempted, retries: Retries, settings: Mapping[str, Any]) -> bool:
    """Return whether this is the last retry of a message, which runs alone so that no neighbour can make it fail.

    A message whose lease has expired gets an extra attempt. `settings` are empty if they are unknown.
    """
    limit = failure_limit(settings)
    if not message.failures:
        return False
    return message.failures + 1 >= limit or retries.are_used_up(message.failures - may_have_crashed(message.delivery))


@dataclass
class RetrySize:
    """How many messages with earlier failures may share a call. The lists of one queue share this value.

    The size doubles with each success, and returns to 1 with each failed call. So bad messages are not searched for a
    second time, and good messages are soon back in full lists.
    """

    value: int = 1


class Splitter[M: Attempted]:
    """Plans the calls for one list. Report each result of `next_call` with `on_return` or `on_raise`.

    is_open: returns False for a message that needs no further call, because it is settled or its lease is lost.
    runs_alone: returns True for a message with earlier failures that must not share its call.
    """

    def __init__(
        self,
        messages: Sequence[M],
        is_open: Callable[[M], bool],
        random: Random,
        retry_size: RetrySize,
        runs_alone: Callable[[M], bool],
        pauses: PauseHistory,
    ) -> None:
        self._is_open = is_open
        self._random = random
        self._retry_size = retry_size
        self._runs_alone = runs_alone
        self._pauses = pauses
        pausing = [message for message in messages if pauses.rank(message.delivery)]
        messages = [message for message in messages if not pauses.rank(message.delivery)]
        size = len(messages)
        if pauses.begin_list([message.delivery for message in messages]):
            # Sooner or later, a random part lacks the message that pauses.
            messages = random.sample(messages, size)
            size = random.randint(1, size)
        new = [message for message in messages if not message.failures]
        self._calls = deque([new[:size], new[size:]])
        # Messages with earlier failures run last, so that an outage is found before it can use up another retry.
        self._retries = deque(sorted((message for message in messages if message.failures), key=runs_alone))
        self._retries += sorted(pausing, key=lambda message: pauses.rank(message.delivery))
        self._failures_in_a_row = 0

    def next_call(self) -> list[M]:
        """Return the messages of the next call. If there are none, release `remaining`."""
        if self._failures_in_a_row >= FAILURES_FOR_OUTAGE:
            return []
        if self._failures_in_a_row >= FAILURES_TO_PROBE:
            return self._probe()
        while self._calls or self._retries:
            if call := self._open(self._calls.popleft() if self._calls else self._next_retries()):
                size = self._pauses.call_size([message.delivery for message in call])
                self._calls.appendleft(call[size:])
                return call[:size]
        return []

    def on_return(self, call: Sequence[M], *, has_success: bool) -> None:
        """The caller settles all messages of the call. has_success: at least one of them has succeeded."""
        self._failures_in_a_row = 0 if has_success else self._failures_in_a_row + 1
        if not has_success:
            self._retry_size.value = 1
        elif call[0].failures:
            self._retry_size.value = max(self._retry_size.value, 2 * len(call))

    def on_raise(self, call: Sequence[M]) -> bool:
        """Return True if the call had one message, whose failure the caller must count. Otherwise split the call."""
        self._failures_in_a_row += 1
        self._retry_size.value = 1
        if len(call) == 1:
            return True
        left = self._open(call)
        middle = len(left) // 2
        self._calls.extendleft([left[middle:], left[:middle]])
        return False

    def split_by_group(self, call: Sequence[M], error: BaseException) -> bool:
        """Plan one call for each group, if the exception asks to pause a group and the call had several groups.

        Return whether the call was split. Pausing all its groups would make customers wait who are not throttled.
        """
        by_group: dict[str | None, list[M]] = {}
        for message in self._open(call) if asks_for_group_pause(error) else ():
            by_group.setdefault(message.group, []).append(message)
        if len(by_group) < 2:
            return False
        self._calls.extendleft(reversed(by_group.values()))
        return True

    def remaining(self) -> list[M]:
        """Return the messages that still wait for a call."""
        return self._open(chain(*self._calls, self._retries))

    def _next_retries(self) -> list[M]:
        call = [self._retries.popleft()]
        while self._retries and len(call) < self._retry_size.value and not self._runs_alone(self._retries[0]):
            call.append(self._retries.popleft())
        return call

    def _probe(self) -> list[M]:
        if not (remaining := self.remaining()):
            return []
        chosen = self._random.choice([message for message in remaining if not message.failures] or remaining)
        self._calls = deque([message for message in call if message is not chosen] for call in self._calls)
        self._retries = deque(message for message in self._retries if message is not chosen)
        return [chosen]

    def _open(self, messages: Iterable[M]) -> list[M]:
        return list(filter(self._is_open, messages))
