"""Chooses the archived messages to check, so that a frequent kind of message does not hide a rare one."""

import asyncio
from collections import Counter

from raftq.cli.check.inspection import Inspector
from raftq.cli.check.report import QueueReport
from raftq.client.encoding.kinds import KIND
from raftq.client.models import Message

#: Number of acked messages that are checked for each handler and kind.
RECENT_MESSAGES = 500
#: Number of acked messages that are searched for kinds and tasks that the new code no longer has.
SEARCHED_MESSAGES = 10_000


class Sample:
    """The sample of one queue's archive. inspector: None if no worker handles the queue."""

    def __init__(self, report: QueueReport, inspector: Inspector | None) -> None:
        self._report = report
        self._inspector = inspector
        self._counts = Counter[tuple[str | None, object]]()

    def admit(self, message: Message) -> bool:
        """Count the next older message, and return whether it belongs to the sample."""
        key = self._inspector.handler_name(message) if self._inspector else None, message.attributes.get(KIND)
        self._report.searched += 1
        self._counts[key] += 1
        return self._counts[key] <= RECENT_MESSAGES

    async def is_complete(self) -> bool:
        if self._inspector is None:
            return self._report.searched >= RECENT_MESSAGES
        is_mixed = self._inspector.is_shared or any(kind is not None for _, kind in self._counts)
        if self._report.searched < (SEARCHED_MESSAGES if is_mixed else RECENT_MESSAGES):
            return False
        return self._report.handlers.keys() >= set(await asyncio.to_thread(self._inspector.handler_names))
