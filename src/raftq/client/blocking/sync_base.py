"""Base classes of the blocking client in `client/sync.py`. They run the asyncio client in a background thread.

All behaviour is in the async classes. Each method of `client/sync.py`, which `make docs` generates, submits a coroutine
to the background thread and waits for its result. Only a lone enqueue has a shortcut: see `callers`.
"""

import asyncio
import os
import weakref
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.client import AsyncClient, Queue
from raftq.client.connection.event_loop_binding import CLOSED, delaying_forks
from raftq.client.connection.request_retries import Patience
from raftq.client.models import EnqueuedMessage, NewMessage

if TYPE_CHECKING:
    from raftq.client.blocking.callers import BackgroundEnqueues


#: Callers wait at least this long before they give up on a blocked background thread, since a busy machine may stall it
#: briefly.
BLOCKED_SECONDS_MIN = 2.0


class LoopThread:
    """An event loop in a background thread. It starts with the first call, and stops on `close`, when this object is
    garbage collected, or when the program exits.

    Any number of threads may call it concurrently. Threads do not survive a fork: the first call in a child process
    starts another loop, and reconnects the client.
    """

    def __init__(self, client: AsyncClient, patience: Patience) -> None:
        self._client = client
        self._blocked_seconds = max(patience.timeout_seconds, BLOCKED_SECONDS_MIN)
        self._background = self._create_background(on_start=lambda: None)
        #: The loop of a parent process -> the loop that has replaced it after the fork.
        self._successors: dict[BackgroundLoop, BackgroundLoop] = {}
        self._enqueues: BackgroundEnqueues | None = None
        self._closed = False

    def _create_background(self, on_start: Callable[[], None]) -> BackgroundLoop:
        background = BackgroundLoop(
            self._blocked_seconds, partial(_flush_at_exit, self._client), on_start, avoids_uvloop=True
        )
        when_dropped = weakref.finalize(self, background.stop_soon, self._client.close)
        when_dropped.atexit = False
        return background

    def _current_background(self) -> BackgroundLoop:
        """Return the loop of this process. A custom transport cannot be reopened, so its loop refuses a fork."""
        background = self._background
        if background.is_inherited and self._client._custom_transport is None:
            successor = self._create_background(on_start=self._client._reset_after_fork)
            # Concurrent first calls agree on one successor without a lock, which a fork could copy while it is held.
            self._background = self._successors.setdefault(background, successor)
        return self._background

    def run[T](self, coroutine: Coroutine[Any, Any, T], on_unclaimed: Callable[[T], object] | None = None) -> T:
        """Run the coroutine and return its result. Ctrl-C cancels it. Raises RuntimeError after `close`.

        on_unclaimed: see `BackgroundLoop.call`.
        """
        if self._closed:
            coroutine.close()
            raise RuntimeError(CLOSED)
        return self._current_background().call(coroutine, on_unclaimed)

    def enqueue(self, queue: Queue, message: NewMessage) -> EnqueuedMessage:
        """Enqueue the message, from the calling thread if possible. Raises RuntimeError after `close`."""
        if self._closed:
            raise RuntimeError(CLOSED)
        background = self._current_background()
        enqueues = self._enqueues
        if enqueues is not None and enqueues.background is background:
            return enqueues.enqueue(queue.name, message)
        return background.call(self._first_enqueue(background, queue.name, message))

    def aenqueue(self, queue: Queue, message: NewMessage) -> Awaitable[EnqueuedMessage]:
        """Like `enqueue`, for a task of another event loop."""
        if self._closed:
            raise RuntimeError(CLOSED)
        background = self._current_background()
        enqueues = self._enqueues
        if enqueues is not None and enqueues.background is background:
            return enqueues.aenqueue(queue.name, message)
        return background.acall(self._first_enqueue(background, queue.name, message))

    async def _first_enqueue(self, background: BackgroundLoop, queue: str, message: NewMessage) -> EnqueuedMessage:
        """Set up the lone enqueues of this process. No signal handler can interrupt an import in the loop's thread."""
        with delaying_forks():
            from raftq.client.blocking.callers import BackgroundEnqueues

        enqueued = await self._client._enqueue_in_loop(queue, message)
        if self._enqueues is None or self._enqueues.background is not background:
            self._enqueues = BackgroundEnqueues(self._client._direct_enqueues, background)
        return enqueued

    async def arun[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Like `run`, for a task of another event loop. It occupies no thread while it waits."""
        if self._closed:
            coroutine.close()
            raise RuntimeError(CLOSED)
        return await self._current_background().acall(coroutine)

    @contextmanager
    def entered[T](self, context: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Use an asynchronous context manager in a `with` statement."""
        value = self.run(context.__aenter__())
        try:
            yield value
        except BaseException as error:
            if not self.run(context.__aexit__(type(error), error, error.__traceback__)):
                raise
        else:
            self.run(context.__aexit__(None, None, None))

    def iterate[T](self, iterator: AsyncIterator[T]) -> Iterator[T]:
        """Use an asynchronous iterator, which needs no closing, in a `for` statement."""
        return _BlockingIterator(iterator, self)

    def iterate_pages[T](self, pages: AsyncIterator[list[T]]) -> Iterator[T]:
        """Like `iterate`, for the items of pages. It changes threads only once for each page."""
        return _BlockingPageIterator(pages, self)

    @property
    def is_closed(self) -> bool:
        return self._closed

    def close(self) -> None:
        """Close the client, and wait until the background thread has exited."""
        self._closed = True
        if self._enqueues is not None:
            self._enqueues.direct.hand_over_interrupted_call()
        self._background.stop(self._client.close)


class SingleProcessLoop(LoopThread):
    """A client's loop, as a consumer or a stream uses it. Their leases and sockets belong to the process of their
    first call, so they and their deliveries refuse calls in a forked child.
    """

    def __init__(self, loop: LoopThread) -> None:
        self._loop = loop
        self._pid: int | None = None

    def run[T](self, coroutine: Coroutine[Any, Any, T], on_unclaimed: Callable[[T], object] | None = None) -> T:
        if self._pid is None:
            self._pid = os.getpid()
        if self._pid != os.getpid():
            coroutine.close()
            raise RuntimeError(
                "this consumer, delivery or stream was used before this process was forked, and belongs to the parent: "
                "call consume() or stream() in each process"
            )
        return self._loop.run(coroutine, on_unclaimed)


class SyncObject[T]:
    """Base of the classes that wrap an asynchronous object."""

    def __init__(self, wrapped: T, loop: LoopThread) -> None:
        self._wrapped = wrapped
        self._loop = loop

    def __repr__(self) -> str:
        return repr(self._wrapped)


class SyncClient[T](SyncObject[T]):
    """Base of `Client`, which owns the background thread."""

    def close(self) -> None:
        """Wait until all pending calls have completed, then stop the background thread and close the connections."""
        self._loop.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call[R](self, operation: Callable[[T], Coroutine[Any, Any, R]]) -> R:
        """Run `operation` with the wrapped asyncio client, and wait for its result."""
        return self._loop.run(operation(self._wrapped))

    async def _acall[R](self, operation: Callable[[T], Coroutine[Any, Any, R]]) -> R:
        """Run `operation` with the wrapped asyncio client, and await its result in the caller's event loop."""
        return await self._loop.arun(operation(self._wrapped))


class _BlockingIterator[T](SyncObject[AsyncIterator[T]], Iterator[T]):
    def __next__(self) -> T:
        try:
            return self._loop.run(_awaited(anext(self._wrapped)))
        except StopAsyncIteration:
            raise StopIteration from None


class _BlockingPageIterator[T](SyncObject[AsyncIterator[list[T]]], Iterator[T]):
    """Requests a page only when the program asks for its first item, as the asynchronous iterator does."""

    def __init__(self, pages: AsyncIterator[list[T]], loop: LoopThread) -> None:
        super().__init__(pages, loop)
        self._items: deque[T] = deque()

    def __next__(self) -> T:
        if self._loop.is_closed:
            raise RuntimeError(CLOSED)

        while True:
            try:
                return self._items.popleft()
            except IndexError:
                pass
            if not self._loop.run(self._fill()):
                raise StopIteration

    async def _fill(self) -> bool:
        """Read pages until there is an item. Return False at their end.

        The event loop stores the page itself, so that a caller that is interrupted just afterwards skips no item.
        """
        while not self._items:
            page = await anext(self._wrapped, None)
            if page is None:
                return False
            self._items.extend(page)
        return True


def evaluated[T](items: T) -> T:
    """Read an iterable in the caller's thread, since it may use the client or a database connection of that thread.

    Any other value, and a single item that happens to be iterable, is left for the called method to check.
    """
    if isinstance(items, Iterable) and not isinstance(items, str | bytes | Mapping):
        return cast("T", list(items))
    return items


async def _flush_at_exit(client: AsyncClient) -> None:
    """Flush pending enqueues and settlements at exit.

    The client stays open, since exit handlers may still use it in another event loop.
    """
    await asyncio.gather(client.producer.close(), client.leases.close())


async def _awaited[T](awaitable: Awaitable[T]) -> T:
    return await awaitable
