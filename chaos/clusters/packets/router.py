"""The process that carries IP packets between the tun devices of the hosts, and delays or drops them.

Its arguments are the devices' file descriptors, in the order of the hosts' numbers. Each line of its input replaces all
links, and is confirmed with a line of output. It exits when its input closes.
"""

import heapq
import itertools
import os
import random
import select
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

import msgspec

#: Host number N has the addresses 198.18.0.N+1 and 198.18.1.N+1, from the range that RFC 2544 reserves for benchmarks.
#: The second one is *direct*: its packets meet no fault.
SUBNET: Final = "198.18.0.0/23"
MTU: Final = 1500
#: A throttled link drops a packet that would wait longer than this, unless fewer than `_BUFFER_BYTES_MIN` wait.
_BUFFER_SECONDS: Final = 0.05
_BUFFER_BYTES_MIN: Final = 10 * MTU
_READS_MAX: Final = 64
#: The offsets of the addresses in an IPv4 header.
_SOURCE: Final = 12
_TARGET: Final = 16


class Link(msgspec.Struct, frozen=True):
    """The network conditions from one host to another."""

    delay_seconds: float = 0.0
    #: Share of lost packets.
    loss: float = 0.0
    bytes_per_second: float | None = None
    #: Larger packets are dropped without notice, as in a tunnel with a wrong MTU.
    mtu: int = MTU


def address(host: int, *, direct: bool = False) -> str:
    return f"198.18.{int(direct)}.{host + 1}"


class Router:
    """Decides whether and when each packet arrives."""

    def __init__(self, hosts: int, rng: random.Random) -> None:
        #: Indexed by source and target.
        self.links = [[Link()] * hosts for _ in range(hosts)]
        self._rng = rng
        #: (source, target) -> when the throttled link will have sent all that waits.
        self._idle_at: defaultdict[tuple[int, int], float] = defaultdict(float)
        #: A heap of (arrival time, serial number, target, packet).
        self._in_flight: list[tuple[float, int, int, bytes]] = []
        self._serials = itertools.count()

    def send(self, source: int, packet: bytes, now: float) -> None:
        is_ipv4 = packet[0] >> 4 == 4
        target = packet[_TARGET + 3] - 1
        if not is_ipv4 or not 0 <= target < len(self.links):
            return

        is_direct = packet[_SOURCE + 2] or packet[_TARGET + 2]
        arrives_at = now if is_direct else self._arrival(source, target, len(packet), now)
        if arrives_at is not None:
            heapq.heappush(self._in_flight, (arrives_at, next(self._serials), target, packet))

    def _arrival(self, source: int, target: int, size: int, now: float) -> float | None:
        """Return when a packet arrives, or None if it is dropped."""
        link = self.links[source][target]
        if size > link.mtu or self._rng.random() < link.loss:
            return None
        if link.bytes_per_second is None:
            return now + link.delay_seconds

        wait_seconds = max(self._idle_at[source, target] - now, 0.0)
        if wait_seconds > max(_BUFFER_SECONDS, _BUFFER_BYTES_MIN / link.bytes_per_second):
            return None

        sent_at = now + wait_seconds + size / link.bytes_per_second
        self._idle_at[source, target] = sent_at
        return sent_at + link.delay_seconds

    def take_arrived(self, now: float) -> Iterator[tuple[int, bytes]]:
        """Yield (target, packet) of the packets that have arrived."""
        while self._in_flight and self._in_flight[0][0] <= now:
            _, _, target, packet = heapq.heappop(self._in_flight)
            yield target, packet

    def seconds_to_arrival(self, now: float) -> float | None:
        return max(self._in_flight[0][0] - now, 0.0) if self._in_flight else None


def main(devices: list[int]) -> None:
    router = Router(len(devices), random.Random())
    control = sys.stdin.fileno()
    while True:
        # Unlike poll and epoll, select has timeouts below a millisecond.
        readable, _, _ = select.select([control, *devices], [], [], router.seconds_to_arrival(time.monotonic()))
        if control in readable:
            line = sys.stdin.readline()
            if not line:
                return
            router.links = msgspec.json.decode(line, type=list[list[Link]])
            print(flush=True)

        now = time.monotonic()
        for source, device in enumerate(devices):
            if device in readable:
                for packet in _read_packets(device):
                    router.send(source, packet, now)

        for target, packet in router.take_arrived(time.monotonic()):
            os.write(devices[target], packet)


def _read_packets(device: int) -> Iterator[bytes]:
    with suppress(BlockingIOError):
        for _ in range(_READS_MAX):
            yield os.read(device, MTU)


if __name__ == "__main__":
    # The copies have low numbers, which select needs.
    main([os.dup(int(argument)) for argument in sys.argv[1:]])
