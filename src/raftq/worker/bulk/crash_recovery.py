"""`CrashRecovery`: limits how many messages a bulk handler holds while some of them may crash the worker."""

from collections.abc import Sequence

from raftq.worker.bulk.splitting import Attempted
from raftq.worker.failures.poison import may_have_crashed


class CrashRecovery:
    """A crash counts a failure for every message that the worker holds. So after a crash, the worker holds one list at
    a time, which starts with one message and doubles. Each further crash then hits fewer good messages.
    """

    def __init__(self) -> None:
        #: The size of the next list. None: no recovery is in progress.
        self.size: int | None = None
        #: A message with more failures than this shows a further crash.
        self._failures = 0

    def shows_new_crash(self, message: Attempted) -> bool:
        return message.failures > self._failures and may_have_crashed(message.delivery)

    def start(self, message: Attempted) -> None:
        self.size = 1
        self._failures = message.failures

    def after_list(self, messages: Sequence[Attempted], size_max: int) -> None:
        """Called when the worker has survived a list."""
        assert self.size is not None
        # A small list of new messages proves nothing: a fair queue mixes them with the messages of the crash.
        has_suspects = any(may_have_crashed(message.delivery) for message in messages)
        if has_suspects or len(messages) == self.size < size_max:
            self.size = min(2 * self.size, size_max)
        elif messages:
            self.size = None
            self._failures = 0
