"""The router delays, drops and throttles packets as their link says."""

import random
import socket

import pytest

from raftq.chaos.clusters.packets.router import Link, Router, address

pytestmark = pytest.mark.extended


def send(link, count, *, size=1000, direct=False):
    """Return a router to which host 0 has sent `count` packets for host 1, at the time 0."""
    router = Router(2, random.Random(1))
    router.links[0][1] = link
    header = b"\x45".ljust(12) + socket.inet_aton(address(0)) + socket.inet_aton(address(1, direct=direct))
    for number in reversed(range(count)):
        router.send(0, (header + number.to_bytes(2)).ljust(size), 0.0)
    return router


def arrived(router, now):
    return [int.from_bytes(packet[20:22]) for _, packet in router.take_arrived(now)]


def test_delayed_packets_travel_together_and_keep_their_order():
    router = send(Link(delay_seconds=2), 3)
    assert arrived(router, 1.5) == []
    assert router.seconds_to_arrival(1.5) == 0.5
    assert arrived(router, 2) == [2, 1, 0]
    assert router.seconds_to_arrival(2) is None


def test_a_share_of_the_packets_is_lost():
    assert len(arrived(send(Link(loss=0.1), 2000), 0)) == pytest.approx(1800, abs=50)


def test_a_throttled_link_spaces_packets_and_drops_those_beyond_its_buffer():
    router = send(Link(bytes_per_second=1000), 100)
    assert arrived(router, 2) == [99, 98]
    assert len(arrived(router, 1000)) == 14


@pytest.mark.parametrize(("size", "expected"), [(1400, [0]), (1401, [])])
def test_only_packets_above_the_mtu_are_dropped(size, expected):
    assert arrived(send(Link(mtu=1400), 1, size=size), 0) == expected


def test_the_direct_address_meets_no_fault():
    assert arrived(send(Link(delay_seconds=9, loss=1), 1, direct=True), 0) == [0]
