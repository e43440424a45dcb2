"""A background thread that writes log records or checkpoints to disk, while the event loop keeps running.

Invariant: `done(None)` is called only when the whole item is on disk. After a failure nothing more is written, because
later writes would build on missing data.
"""

import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from time import perf_counter

from raftq.storage.errors import StorageError, commit_failure

Done = Callable[[BaseException | None], None]


class Writer[Item]:
    def __init__(self, folder: Path, write: Callable[[Item], None], name: str) -> None:
        """`write` writes one item and returns when it is on disk. It runs in a new thread with the name `name`."""
        self._folder = folder
        self._write = write
        self._queue: SimpleQueue[tuple[Item, Done] | None] = SimpleQueue()
        self._busy = self._closed = False
        #: The first write error. After it, nothing more is written.
        self.failure: StorageError | None = None
        #: Number of completed writes, and the duration of the last one.
        self.written = 0
        self.last_seconds = 0.0
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def submit(self, data: Item, done: Done) -> None:
        """Write `data`, then call `done` in the writer thread, with None or the error.

        Do not call this again before `done` was called.
        """
        assert not self._busy, "the last batch is still being written"
        assert not self._closed, "the writer is closed"
        self._busy = True
        self._queue.put((data, done))

    def close(self) -> None:
        """Finish the submitted writes, and stop the thread."""
        self._closed = True
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            data, done = item
            if self.failure is None:
                self._write_item(data)
            self._busy = False
            self._notify(done)

    def _write_item(self, data: Item) -> None:
        started_at = perf_counter()
        try:
            self._write(data)
        except BaseException as exc:  # after any exception, the item does not count as being on disk
            self.failure = commit_failure(self._folder, exc)
            return
        self.last_seconds = perf_counter() - started_at
        self.written += 1

    def _notify(self, done: Done) -> None:
        """Call the completion callback `done`.

        If the callback raises, for example because its event loop is closed, the thread must keep running for the next
        caller.
        """
        try:
            done(self.failure)
        except Exception as exc:
            self.failure = self.failure or commit_failure(self._folder, exc)
