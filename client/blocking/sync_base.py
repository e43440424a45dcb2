"""Base classes of the blocking client in `client/sync.py`. They run the asyncio client in a background thread.

All behaviour is in the async classes. Each method of `client/sync.py`, which `make docs` generates, submits a coroutine
to the background thread and waits for its result.
"""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import Any, Generic, TypeVar

from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.client import AsyncClient
from raftq.client.connection.event_loop_binding import CLOSED
from raftq.client.connection.request_retries import Patience

T = TypeVar("T")
R = TypeVar("R")

#: Callers wait at least this long before they give up on a blocked background thread, since a busy machine may stall it
#: briefly.
BLOCKED_SECONDS_MIN = 2.0


class LoopThread:
    """An event loop in a background thread. It starts with the first call, and stops on `close`, when this object is
    garbage collected, or when the program exits.

    Any number of threads may call it concurrently. Threads do not survive a fork: if it was used before a fork, it
    raises RuntimeError in the child process.
    """

    def __init__(self, client: AsyncClient, patience: Patience) -> None:
        self._client = client
        self._background = BackgroundLoop(
            max(patience.timeout_seconds, BLOCKED_SECONDS_MIN), at_exit=partial(_flush_at_exit, client)
        )
        self._closed = False
        when_dropped = weakref.finalize(self, self._background.stop_soon, client.close)
        when_dropped.atexit = False  # type: ignore[misc] # typeshed takes it for a slot

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run the coroutine and return its result. Ctrl-C cancels it. Raises RuntimeError after `close`."""
        if self._closed:
            coroutine.close()
            raise RuntimeError(CLOSED)
        return self._background.call(coroutine)

    async def arun(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Like `run`, for a task of another event loop. It occupies no thread while it waits."""
        if self._closed:
            coroutine.close()
            raise RuntimeError(CLOSED)
        return await self._background.acall(coroutine)

    @contextmanager
    def entered(self, context: AbstractAsyncContextManager[T]) -> Iterator[T]:
        """Use an asynchronous context manager in a `with` statement."""
        value = self.run(_awaited(context.__aenter__()))
        try:
            yield value
        except BaseException as error:
            if not self.run(_awaited(context.__aexit__(type(error), error, error.__traceback__))):
                raise
        else:
            self.run(_awaited(context.__aexit__(None, None, None)))

    def iterate(self, iterator: AsyncIterator[T]) -> Iterator[T]:
        """Use an asynchronous iterator, which needs no closing, in a `for` statement."""
        return _BlockingIterator(iterator, self)

    def close(self) -> None:
        """Close the client, and wait until the background thread has exited."""
        self._closed = True
        self._background.stop(self._client.close)


class SyncObject(Generic[T]):
    """Base of the classes that wrap an asynchronous object."""

    def __init__(self, wrapped: T, loop: LoopThread) -> None:
        self._wrapped = wrapped
        self._loop = loop

    def __repr__(self) -> str:
        return repr(self._wrapped)


class SyncClient(SyncObject[T]):
    """Base of `Client`, which owns the background thread."""

    def close(self) -> None:
        """Wait until all pending calls have completed, then stop the background thread and close the connections."""
        self._loop.close()

    def __exit__(self, *_: object) -> None:
        self.close()

    def _call(self, operation: Callable[[T], Coroutine[Any, Any, R]]) -> R:
        """Run `operation` with the wrapped asyncio client, and wait for its result."""
        return self._loop.run(operation(self._wrapped))

    async def _acall(self, operation: Callable[[T], Coroutine[Any, Any, R]]) -> R:
        """Run `operation` with the wrapped asyncio client, and await its result in the caller's event loop."""
        return await self._loop.arun(operation(self._wrapped))


class _BlockingIterator(SyncObject[AsyncIterator[T]], Iterator[T]):
    def __next__(self) -> T:
        try:
            return self._loop.run(_awaited(anext(self._wrapped)))
        except StopAsyncIteration:
            raise StopIteration from None


async def _flush_at_exit(client: AsyncClient) -> None:
    """Flush pending enqueues and settlements at exit.

    The client stays open, since exit handlers may still use it in another event loop.
    """
    await asyncio.gather(client.producer.close(), client.leases.close())


async def _awaited(awaitable: Awaitable[T]) -> T:
    return await awaitable
