"""The reloader of `raftq dev`, which also supervises the node, and ends the process group of each worker."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib.util import find_spec
from types import FrameType

from raftq.cli.workers.reloader import Reloader
from raftq.node.exit_codes import Exit

#: How long the processes that a worker has left behind get between SIGTERM and SIGKILL.
_LEFTOVER_SECONDS = 1.0
_POLL_SECONDS = 0.02


class DevReloader(Reloader):
    """The worker has a session of its own, so it gets the terminal's signals only from here.

    A closed terminal would kill it otherwise. In a mere process group, `breakpoint()` could not read the terminal.
    """

    def __init__(self, grace_seconds: float, supervise: Callable[[], None]) -> None:
        super().__init__(grace_seconds)
        self.can_reload = find_spec("watchfiles") is not None
        #: The exit code of the worker that has ended the run, or 0 after a signal.
        self.exit_code = 0
        self._supervise = supervise
        self._group: int | None = None

    def run(self) -> None:
        for number in (signal.SIGHUP, signal.SIGQUIT):
            if signal.getsignal(number) is not signal.SIG_IGN:  # respect nohup
                signal.signal(number, self._on_other_signal)
        super().run()

    def _on_other_signal(self, _number: int, frame: FrameType | None) -> None:
        if not self._is_stopping:  # the shell repeats the terminal's SIGHUP
            self._on_signal(signal.SIGTERM, frame)

    def _changed_files(self, stop: threading.Event) -> Iterator[set[str]]:
        return super()._changed_files(stop) if self.can_reload else iter(())

    def _spawn(self, command: list[str], environ: dict[str, str]) -> subprocess.Popen[bytes]:
        worker = subprocess.Popen(command, env=environ, start_new_session=True)  # noqa: S603 - our own
        self._group = worker.pid
        return worker

    def _on_poll(self) -> None:
        self._supervise()

    def _on_worker_exit(self, code: int) -> None:
        is_refused = code == Exit.CONFIG
        if self.can_reload and not is_refused:
            super()._on_worker_exit(code)
        else:
            self.exit_code = code if code >= 0 else 128 - code
            self._is_stopping = True

    def _stop_worker(self) -> None:
        super()._stop_worker()
        if self._group is not None:
            _end_group(self._group)
            self._group = None


def _end_group(group: int) -> None:
    """End the processes that jobs have started, which would otherwise run beside the next attempt.

    A program in a process group of its own is out of reach.
    """
    deadline = time.monotonic() + _LEFTOVER_SECONDS
    with suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies
        os.killpg(group, signal.SIGTERM)
        while time.monotonic() < deadline:
            time.sleep(_POLL_SECONDS)
            os.killpg(group, 0)
        os.killpg(group, signal.SIGKILL)
