"""`raftq worker --reload`: runs the worker in a child process, and replaces that process when a Python file changes.

The child runs this process's own command line, so `manage.py raftq_worker` reloads its settings too.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib.util import cache_from_source, find_spec
from pathlib import Path
from queue import Empty, SimpleQueue
from types import FrameType

from raftq.client.log import Log
from raftq.node.exit_codes import Exit, Fatal

#: Marks the child. Its value is the reloader's process id.
_VARIABLE = "_RAFTQ_RELOADER"
#: How long a worker may take to exit after its grace period, before it is killed.
_EXIT_SECONDS = 15.0
_POLL_SECONDS = 0.2
#: Waits for the worker's exit. If a job's subprocess ended earlier, the job could return, and be acked.
_END_GROUP_AT_EOF = ["/bin/sh", "-c", "read _; kill 0"]

_log = Log("raftq.worker")


def attach_to_reloader() -> bool:
    """Return whether a reloader has started this process. If so, stop this process when the reloader is gone."""
    reloader = os.environ.pop(_VARIABLE, None)
    if reloader is None:
        return False

    def stop_when_orphaned() -> None:
        while os.getppid() == int(reloader):
            time.sleep(_POLL_SECONDS)

        has_own_group = os.getpgrp() == os.getpid()  # then it contains the processes that jobs have started
        sweeper = subprocess.Popen(_END_GROUP_AT_EOF, stdin=subprocess.PIPE) if has_own_group else None  # noqa: S603 - a constant
        os.kill(os.getpid(), signal.SIGTERM)
        if sweeper is not None:
            sweeper.wait()  # keeps the pipe open until this process exits

    threading.Thread(target=stop_when_orphaned, name="raftq-reload", daemon=True).start()
    return True


def require_reloading() -> None:
    """Raises Fatal."""
    if os.name == "nt":
        raise Fatal(Exit.UNSUPPORTED_SYSTEM, "--reload cannot stop a worker gracefully on Windows: use WSL")
    if find_spec("watchfiles") is None:
        raise Fatal(Exit.CONFIG, "--reload needs watchfiles: pip install watchfiles")


class Reloader:
    def __init__(self, grace_seconds: float) -> None:
        self._stop_seconds = grace_seconds + _EXIT_SECONDS
        self._folder = Path.cwd()
        #: The paths of changed files, or the error that has ended the watch.
        self._changes: SimpleQueue[set[str] | Exception] = SimpleQueue()
        self._worker: subprocess.Popen[bytes] | None = None
        #: A second signal would interrupt the worker's hooks.
        self._is_worker_signalled = False
        self._is_stopping = False

    def run(self) -> None:
        """Run workers until SIGTERM or SIGINT. Raises Fatal."""
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self._on_signal)

        stop_watching = threading.Event()
        changes = self._changed_files(stop_watching)
        watcher = threading.Thread(target=self._watch, args=(changes,), name="raftq-watch")
        watcher.start()
        try:
            while not self._is_stopping:
                with _restored_terminal():
                    self._start_worker()
                    changed = self._wait_for_changes()
                    self._stop_worker()
                _remove_bytecode(changed | self._take_changes(0))
        finally:
            stop_watching.set()
            self._stop_worker()
            watcher.join()

    def _on_signal(self, number: int, _frame: FrameType | None) -> None:
        """Forward the signal at once. If the worker got it from the terminal too, it then ignores the copy."""
        self._is_stopping = True
        if self._worker is not None:
            self._is_worker_signalled = True
            self._worker.send_signal(number)

    def _changed_files(self, stop: threading.Event) -> Iterator[set[str]]:
        from raftq.cli.workers.source_watch import SourceWatch  # needs the extra `reload`

        changes = SourceWatch(self._folder).changes(stop)
        _log.info("watching the Python files in %s", self._folder)
        return changes

    def _watch(self, changes: Iterator[set[str]]) -> None:
        try:
            for changed in changes:
                self._changes.put(changed)
        except Exception as error:
            self._changes.put(error)

    def _start_worker(self) -> None:
        command = [sys.executable, *sys.orig_argv[1:]]
        self._is_worker_signalled = False
        self._worker = self._spawn(command, os.environ | {_VARIABLE: str(os.getpid())})

    def _spawn(self, command: list[str], environ: dict[str, str]) -> subprocess.Popen[bytes]:
        return subprocess.Popen(command, env=environ)  # noqa: S603 - our own

    def _wait_for_changes(self) -> set[str]:
        """Return the changed files, or none after a signal."""
        while not self._is_stopping:
            self._on_poll()
            if self._worker is not None and (code := self._worker.poll()) is not None:
                self._on_worker_exit(code)
                self._worker = None

            if changed := self._take_changes(_POLL_SECONDS):
                _log.info("%s has changed: restarting the worker", os.path.relpath(min(changed), self._folder))
                return changed
        return set()

    def _on_poll(self) -> None:
        """Called several times a second."""

    def _on_worker_exit(self, code: int) -> None:
        _log.warning("the worker has exited with code %d: it starts again when a Python file changes", code)

    def _take_changes(self, wait_seconds: float) -> set[str]:
        changed: set[str] = set()
        with suppress(Empty):
            while True:
                found = self._changes.get(timeout=0 if changed else wait_seconds)
                if isinstance(found, Exception):
                    raise Fatal(Exit.UNEXPECTED, f"cannot watch the files in {self._folder}: {found}") from found
                changed |= found
        return changed

    def _stop_worker(self) -> None:
        if self._worker is None:
            return

        if not self._is_worker_signalled:
            self._worker.terminate()
        try:
            self._worker.wait(self._stop_seconds)
        except subprocess.TimeoutExpired:
            _log.warning(
                "the worker has not stopped in %g s, and is killed: jobs that it has not released count as failed",
                self._stop_seconds,
            )
            self._worker.kill()
            self._worker.wait()
        self._worker = None


@contextmanager
def _restored_terminal() -> Iterator[None]:
    """A worker that ends at a debugger's prompt leaves the terminal without echo."""
    import termios  # missing on Windows

    settings = None
    with suppress(termios.error):  # the input is no terminal
        settings = termios.tcgetattr(0)
    try:
        yield
    finally:
        with suppress(termios.error, OSError):  # the terminal has been closed
            is_in_foreground = os.tcgetpgrp(0) == os.getpgrp()
            if settings is not None and is_in_foreground:
                termios.tcsetattr(0, termios.TCSANOW, settings)


def _remove_bytecode(paths: set[str]) -> None:
    """Python would reuse the bytecode of a file that was saved twice in one second, with the same size."""
    for path in paths:
        with suppress(OSError):
            Path(cache_from_source(path)).unlink()
