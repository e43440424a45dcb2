"""The messages that a `BulkResult` with a pause does not name: how they are released, and how they finish later.

The handler may have stopped at the pause, or may have finished these messages without saying so. If the same list came
back each time, the second kind of handler would repeat its work for as long as one message pauses.
"""

from collections import OrderedDict
from collections.abc import Sequence
from typing import NamedTuple

from raftq.client.consuming.delivery import Delivery
from raftq.client.log import Log
from raftq.client.pauses import asks_for_group_pause, contains_pause
from raftq.worker.failures.decision import Unfinished
from raftq.worker.threads.thread_pool import Outcome

#: How many messages a `PauseHistory` remembers: ten of the longest lists.
_MESSAGES_MAX = 10_000
#: A new worker assumes that earlier workers were stuck on a message that was released this often.
_STUCK_RELEASES = 8

_log = Log("raftq.worker")


class _Record(NamedTuple):
    #: The most messages in a call with this message.
    call_size: int
    #: How often the message itself has asked for a pause.
    pauses: int = 0


class PauseHistory:
    """Limits the calls with messages that were in a paused call. The lists of one queue share it."""

    def __init__(self) -> None:
        self._records = OrderedDict[str, _Record]()
        self._has_seen_a_list = False

    def after_call(self, name: str, deliveries: Sequence[Delivery], outcomes: Sequence[Outcome]) -> None:
        """A message that has paused runs alone from now on. Without any success, the others run in halves."""
        errors = [(each, error) for each, (_, error) in zip(deliveries, outcomes, strict=True) if error is not None]
        if not (paused := [each.id for each, error in errors if contains_pause(error)]):
            return
        if unnamed := [each.id for each, error in errors if isinstance(error, Unfinished) and not each.settling]:
            _log.warning_once(
                f"{name} returned a BulkResult with a pause, so the messages that it does not name are released and "
                "run again: name each finished message with `succeed`"
            )
        has_success = len(errors) < len(outcomes)
        for key in () if has_success else unnamed:
            self._records[key] = _Record(len(outcomes) // 2)
        # A pause that names a body also returns the finished messages with an equal body.
        may_repeat = bool(unnamed) or (not has_success and len({repr(each.body) for each in deliveries}) < len(errors))
        for key in paused:
            if may_repeat or key in self._records:
                self._records[key] = _Record(1, self._records.pop(key, _Record(1)).pauses + 1)
        while len(self._records) > _MESSAGES_MAX:
            self._records.popitem(last=False)

    def rank(self, delivery: Delivery) -> int:
        """Return 0, or for a message that keeps pausing, a number by which it is sorted behind the others."""
        return 0 if (record := self._records.get(delivery.id)) is None else max(record.pauses - 1, 0)

    def call_size(self, deliveries: Sequence[Delivery]) -> int:
        """Return how many of the first messages may share a call."""
        size = len(deliveries)
        for index, delivery in enumerate(deliveries):
            if (record := self._records.get(delivery.id)) is not None:
                size = min(size, max(record.call_size, index))
        return size

    def begin_list(self, deliveries: Sequence[Delivery]) -> bool:
        """Return whether the list needs a history that was lost: a worker may not outlive a pause."""
        is_first = not self._has_seen_a_list
        self._has_seen_a_list = True
        return is_first and any(each.deliveries - each.failures > _STUCK_RELEASES for each in deliveries)


def pause_for(group: str | None, pauses: Sequence[tuple[str | None, BaseException]]) -> BaseException | None:
    """Return a pause that covers the group, given the group and the exception of each message that has paused.

    A release without that pause could arrive before it, and another worker would call the throttled service.
    """
    return next((error for own, error in pauses if not asks_for_group_pause(error) or (group and own == group)), None)
