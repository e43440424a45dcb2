"""Looks up the host names of nodes without the event loop's default executor.

The program's jobs may occupy all threads of that executor, as with `asyncio.to_thread`. A new connection would then
wait for them, and their leases would expire.
"""

import asyncio
import socket
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from ipaddress import ip_address
from typing import TYPE_CHECKING, Any, cast

if TYPE_CHECKING:
    from aiohttp.resolver import ThreadedResolver


#: A machine without IPv6 must not wait for AAAA records. Other systems may refuse this flag, or lose `localhost` by it.
_LOOKUP_FLAGS = socket.AI_ADDRCONFIG if sys.platform == "linux" else 0


def create_resolver() -> ThreadedResolver | None:
    """Return the resolver for aiohttp. None selects its default, which needs no threads if aiodns is installed."""
    from aiohttp.resolver import DefaultResolver, ThreadedResolver

    if DefaultResolver is not ThreadedResolver:
        return None
    return ThreadedResolver(cast("asyncio.AbstractEventLoop", _Lookups()))


async def addresses_of(host: str, port: int) -> Any:
    """Return the result of `getaddrinfo` for a TCP connection. Raises OSError."""
    try:
        ip_address(host)
    except ValueError:
        return await _look_up(host, port)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port))]


def _look_up(host: str, port: int) -> asyncio.Future[list[Any]]:
    return _in_own_thread(partial(socket.getaddrinfo, host, port, type=socket.SOCK_STREAM, flags=_LOOKUP_FLAGS))


class _Lookups:
    """The two methods of an event loop that `ThreadedResolver` calls."""

    async def getaddrinfo(self, *arguments: Any, **options: Any) -> Any:
        return await _in_own_thread(partial(socket.getaddrinfo, *arguments, **options))

    async def getnameinfo(self, address: Any, flags: int = 0) -> tuple[str, str]:
        return await _in_own_thread(partial(socket.getnameinfo, address, flags))


def _in_own_thread[T](lookup: Callable[[], T]) -> asyncio.Future[T]:
    """Threads do not pile up, since aiohttp runs one lookup per host at a time, and `DirectPool` pauses."""
    future: Future[T] = Future()

    def work() -> None:
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(lookup())
            except BaseException as error:
                future.set_exception(error)

    try:
        threading.Thread(target=work, name="raftq-dns", daemon=True).start()
    except RuntimeError:  # the process is at its limit of threads, or the interpreter is shutting down
        work()

    waiter = asyncio.wrap_future(future)
    future.add_done_callback(lambda _: _wake(waiter.get_loop()))
    return waiter


def _wake(loop: asyncio.AbstractEventLoop) -> None:
    """Under gevent, the lookup runs in a greenlet of the loop's own thread. asyncio then takes the loop for awake."""
    with suppress(RuntimeError):  # the loop is closed
        loop.call_soon_threadsafe(lambda: None)
