"""The program that runs one load of `client_loads.py`, and prints its bytecodes per unit by function, as JSON.

It runs as a script and imports nothing from `bench`, because raftq may come from another checkout.

The client's real connections talk to a real node. The counts still repeat, since the machine's speed decides nothing:
the clock stands still while the process works, and an event loop continues only when all other threads sleep. When it
has nothing left to do, the responses to all its requests arrive together, one round trip later.
"""

import asyncio
import gc
import json
import os
import runpy
import select
import selectors
import socket
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

ROUND_TRIP_SECONDS: Final = 0.005
#: Each turn of an event loop takes this long, since asyncio fires only the timers that are in the past.
TURN_SECONDS: Final = 1e-6
#: An idle event loop skips ahead only to a timer that is this near. Others are timeouts or periodic work.
SKIP_SECONDS_MAX: Final = 0.05
#: These files wait, so their counts vary.
UNCOUNTED_FILES: Final = (__file__, selectors.__file__)
#: Without it, two event loops would wait for each other to sleep.
_WATCHING: Final = threading.Lock()

Events = list[tuple[selectors.SelectorKey, int]]


class Clock:
    #: Ahead of the real clock. Otherwise the lease guard, which is another process, sees a blocked event loop.
    seconds = 1e9


class BytecodeCounter:
    """Counts in all threads, over whole cycles of the load: from the first after the warm-up, until `units` are done.

    A worker's cycle begins with a lease request. One request leases hundreds of messages, so a count that began or
    ended within a cycle would pay for more or fewer leases than jobs. In other loads, each unit is a cycle.
    """

    def __init__(self, warm_up_units: int, units: int, *, is_worker: bool) -> None:
        self._warm_up_units = warm_up_units
        self._units = units
        self._is_worker = is_worker
        #: One item for each unit that has begun, since several threads may append at once.
        self._begun: list[None] = []
        #: The number of units before the count, and the number in it.
        self._first = 0
        self._counted_units: int | None = None
        self._is_counting = False
        self._counts: defaultdict[CodeType, int] = defaultdict(int)

    def next_unit(self) -> bool:
        if not self._is_worker:
            self._begin_cycle()
        self._begun.append(None)
        return self._counted_units is None

    def on_request(self, first_line: bytes) -> None:
        if b"/lease HTTP/" in first_line:
            self._begin_cycle()

    def _begin_cycle(self) -> None:
        number = len(self._begun)
        if number < self._warm_up_units or self._counted_units is not None:
            return

        if not self._is_counting:
            self._first = number
            self._is_counting = True
        elif number - self._first >= self._units:
            self._counted_units = number - self._first
            self._is_counting = False

    def on_call(self, frame: FrameType, _event: str, _argument: object) -> Any:
        if not self._is_counting or frame.f_code.co_filename in UNCOUNTED_FILES:
            return None
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        return self._on_event

    def _on_event(self, frame: FrameType, event: str, _argument: object) -> Any:
        if event == "opcode" and self._is_counting:
            self._counts[frame.f_code] += 1
        return self._on_event

    def per_unit(self) -> dict[str, float]:
        assert self._counted_units is not None, "the load has ended early"
        named: Counter[str] = Counter()
        for code, count in self._counts.items():
            named[f"{'/'.join(Path(code.co_filename).parts[-2:])} {code.co_qualname}"] += count
        return {name: count / self._counted_units for name, count in named.items()}


class SteadySelector(selectors.DefaultSelector):
    """Decides when an event loop sees responses, and advances the clock."""

    #: Each thread's descriptors whose request has no response yet.
    awaited: Final[defaultdict[int, set[int]]] = defaultdict(set)

    def select(self, timeout: float | None = None) -> Events:
        Clock.seconds += TURN_SECONDS
        awaited = self.awaited[threading.get_ident()]
        wait_until_other_threads_sleep()
        events = [(key, mask) for key, mask in super().select(0) if key.fd not in awaited]
        if events or timeout == 0:
            return events

        if awaited:
            while awaited:
                wait_for_response(awaited.pop())
            Clock.seconds += ROUND_TRIP_SECONDS
            return super().select(0)

        if timeout is not None and timeout <= SKIP_SECONDS_MAX:
            Clock.seconds += timeout
            return []
        return super().select(None)


def wait_for_response(descriptor: int) -> None:
    poller = select.poll()
    poller.register(descriptor, select.POLLIN)
    poller.poll()


def watch_requests(on_request: Callable[[bytes], None]) -> None:
    """Replace the methods of sockets. aiohttp writes a body of over 2 KiB, as in a bulk ack, with `sendmsg`."""

    def send(connection: socket.socket, data: Any, *flags: int) -> int:
        sent_bytes: int = super(socket.socket, connection).send(data, *flags)
        after_send(connection, bytes(data), sent_bytes)
        return sent_bytes

    def sendmsg(connection: socket.socket, buffers: Iterable[Any], *options: Any) -> int:
        parts = list(buffers)
        sent_bytes: int = super(socket.socket, connection).sendmsg(parts, *options)
        after_send(connection, b"".join(parts), sent_bytes)
        return sent_bytes

    def after_send(connection: socket.socket, data: bytes, sent_bytes: int) -> None:
        is_whole_request = sent_bytes == len(data) and super(socket.socket, connection).family == socket.AF_INET
        if is_whole_request:
            on_request(data.partition(b"\r\n")[0])
            expect_response(connection.fileno())

    def close(connection: socket.socket) -> None:
        """A cancelled request gets no response, and the next connection may get its descriptor."""
        SteadySelector.awaited[threading.get_ident()].discard(connection.fileno())
        real_close(connection)

    real_close = socket.socket.close
    socket.socket.close = close  # type: ignore[assignment,method-assign]
    socket.socket.send = send  # type: ignore[assignment,method-assign]
    socket.socket.sendmsg = sendmsg  # type: ignore[assignment,method-assign]


def expect_response(descriptor: int) -> None:
    """Outside an event loop, return only when the response has arrived."""
    if asyncio._get_running_loop() is None:
        wait_for_response(descriptor)
    else:
        SteadySelector.awaited[threading.get_ident()].add(descriptor)


def wait_until_other_threads_sleep() -> None:
    """A thread that waits for the GIL sleeps too, but each read here wakes one. So two passes must agree."""
    previous = None
    with _WATCHING:
        while (switches := _switches_of_sleeping_threads()) is None or switches != previous:
            previous = switches
            if switches is None:
                time.sleep(0.0002)


def _switches_of_sleeping_threads() -> list[bytes] | None:
    """Return the context switches of the other threads, or None if one runs. It calls no counted function."""
    switches = []
    for thread in os.listdir("/proc/self/task"):  # noqa: PTH208
        if int(thread) == threading.get_native_id():
            continue
        try:
            with open(f"/proc/self/task/{thread}/status", "rb", buffering=0) as file:  # noqa: PTH123
                status = file.read()
        except OSError:  # the thread has exited
            return None
        if b"State:\tS" not in status:
            return None
        switches.append(status.partition(b"voluntary_ctxt_switches")[2])
    return switches


def main(name: str) -> None:
    gc.disable()  # a collection would fall into one count or another
    vars(time)["monotonic"] = lambda: Clock.seconds
    vars(selectors)["DefaultSelector"] = SteadySelector

    loads = runpy.run_path(str(Path(__file__).with_name("client_loads.py")))["CLIENT_LOADS"]
    load = next(each for each in loads if each.name == name)
    counter = BytecodeCounter(load.warm_up_units, load.units, is_worker=load.role == "worker")
    watch_requests(counter.on_request)
    threading.settrace(counter.on_call)
    sys.settrace(counter.on_call)
    load.run(counter.next_unit)

    print(json.dumps(counter.per_unit()), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
