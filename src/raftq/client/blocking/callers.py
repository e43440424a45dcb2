"""The callers of `DirectEnqueues` for a client that runs in a background loop: threads, and tasks of other loops."""

import threading
from collections.abc import Awaitable, Coroutine, Hashable
from typing import Any

from raftq.client.blocking.background_loop import BackgroundLoop
from raftq.client.connection.event_loop_binding import running_loop
from raftq.client.connection.http.direct_waits import ThreadWait
from raftq.client.models import EnqueuedMessage, NewMessage
from raftq.client.producing.direct_enqueue import Caller, DirectEnqueues


class _OtherTask(Caller):
    """A task of one of the program's event loops."""

    def __init__(self, background: BackgroundLoop) -> None:
        self._background = background

    def may_send(self) -> bool:
        return self._background.runs_beside_caller

    def run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> Awaitable[T]:
        return self._background.acall(coroutine)


class _Thread(Caller):
    """Plain code. Its coroutines block, and never suspend."""

    socket_wait = ThreadWait

    def __init__(self, background: BackgroundLoop) -> None:
        self._background = background

    def identity(self) -> Hashable:
        return threading.get_ident()

    def may_send(self) -> bool:
        return self._background.runs_beside_caller

    async def run_in_loop[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        return self._background.call(coroutine)


class BackgroundEnqueues:
    """The lone enqueues of a client that is bound to the `background` loop."""

    def __init__(self, direct: DirectEnqueues, background: BackgroundLoop) -> None:
        self.background = background
        self.direct = direct
        self._task = _OtherTask(background)
        self._thread = _Thread(background)

    def enqueue(self, queue: str, message: NewMessage) -> EnqueuedMessage:
        self.direct.hand_over_interrupted_call()
        try:
            self.direct.enqueue(queue, message, self._thread).send(None)
        except StopIteration as returned:
            enqueued: EnqueuedMessage = returned.value
            return enqueued
        raise AssertionError("the coroutine of a thread has suspended")

    def aenqueue(self, queue: str, message: NewMessage) -> Awaitable[EnqueuedMessage]:
        running_loop()  # under trio, the error must come before the message is sent
        return self.direct.enqueue(queue, message, self._task)
