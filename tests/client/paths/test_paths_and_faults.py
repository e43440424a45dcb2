"""Every way of sending meets every fault of the network. A new fault gets a function here, and so meets every way.

In each cell, a steady producer sends for longer than the client's longest timer. No call may fail, each message is
stored once and in order, and the producer still uses its own path in the end, unless `DIVERTED` says why not.
"""

import asyncio
import json
from functools import partial

import pytest

from raftq import AsyncClient
from raftq.client.connection import enqueue_connection
from raftq.client.connection.transport import AiohttpTransport
from tests.client.blocking.direct_enqueue_helpers import http_response
from tests.client.paths.network_helpers import Clock, Network
from tests.client.paths.sender_helpers import SENDERS, CallingThread, LoneEnqueue

#: The longest timer is the pause of the fast path, which is shortened to this. Node lookups come every 30 seconds.
LONGEST_TIMER_SECONDS = 35
INTERVAL_SECONDS = 5
CLOSE = "Connection: close"
AT_LIMIT = {"type": "https://raftq.dev/problems/overloaded", "detail": "No more connections.", "applied": "no"}


def leader_is_killed(network):
    network.leader.refuse_connections()
    network.leader.close_connections()
    network.elect(network.routes[1])


def leader_freezes(network):
    network.leader.is_silent = True
    network.elect(network.routes[1])


def leader_steps_down(network):
    network.elect(network.routes[1])


def route_to_leader_is_silent(network):
    network.leader.is_silent = True


def route_to_leader_refuses(network):
    network.leader.refuse_connections()
    network.leader.close_connections()


def gateway_has_lost_the_leader(network):
    network.leader.greeting = http_response(502, b"Bad Gateway")
    network.leader.close_connections()


def new_connections_are_refused(network):
    for route in network.routes:
        route.refuse_connections()


def new_connections_hang(network):
    for route in network.routes:
        route.greeting = b""


def nodes_are_at_their_connection_limit(network):
    headers = f"Content-Type: application/problem+json\r\nRetry-After: 1\r\n{CLOSE}"
    for route in network.routes:
        route.greeting = http_response(429, json.dumps(AT_LIMIT).encode(), headers)


def idle_connections_are_closed(network):
    for route in network.routes:
        route.close_connections()


def idle_connections_get_408(network):
    for link in network.leader.links:
        link.respond_and_close(http_response(408, header=CLOSE))


#: These happen between two messages.
FAULTS = [
    leader_is_killed,
    leader_freezes,
    leader_steps_down,
    route_to_leader_is_silent,
    route_to_leader_refuses,
    gateway_has_lost_the_leader,
    new_connections_are_refused,
    new_connections_hang,
    nodes_are_at_their_connection_limit,
    idle_connections_are_closed,
    idle_connections_get_408,
]


def request_crosses_a_close(link):
    link.close()
    return False


def request_crosses_a_408(link):
    link.respond_and_close(http_response(408, b"Request timed out.", CLOSE))
    return False


def replace_response(link, replace):
    async def on_response(response):
        link.respond_and_close(replace(response))

    link.on_response = on_response
    return True


def response_is_lost(link):
    return replace_response(link, lambda _: b"")


def response_is_cut(link):
    return replace_response(link, lambda response: response[:-1])


def response_is_not_http(link):
    return replace_response(link, lambda _: b"hello world\r\n\r\n")


def gateway_times_out(link):
    return replace_response(link, lambda _: http_response(504, b"Gateway Timeout", CLOSE))


def response_is_slow(link):
    async def on_response(response):
        await asyncio.sleep(3)
        link.client.write(response)

    link.on_response = on_response
    return True


#: These hit one write, and return whether it reaches the node.
WRITE_FAULTS = [
    request_crosses_a_close,
    request_crosses_a_408,
    response_is_lost,
    response_is_cut,
    response_is_not_http,
    gateway_times_out,
    response_is_slow,
]

#: After these faults, another path takes over by design.
DIVERTED = {
    # The event loop sends while no leader is reachable, and while a node lookup is due because it keeps failing.
    CallingThread: {
        route_to_leader_is_silent,
        route_to_leader_refuses,
        gateway_has_lost_the_leader,
        new_connections_are_refused,
        new_connections_hang,
        nodes_are_at_their_connection_limit,
        response_is_not_http,
    },
    # aiohttp sends after an unreadable response.
    LoneEnqueue: {response_is_not_http},
}


class Cell:
    def __init__(self, clock, network, sender):
        self.clock = clock
        self.network = network
        self.sender = sender
        self.sent = 0

    def send_for(self, seconds):
        """Return whether the sender's own path has sent one of the last two messages. A lookup may divert one."""
        end = self.clock.now + seconds
        used_path = []
        while self.clock.now < end:
            self.sender.send(self.sent)
            self.sent += 1
            used_path.append(self.sender.has_sent(self.network.last_write))
            self.sender.wait(INTERVAL_SECONDS)
        return any(used_path[-2:])

    def warm_up(self):
        assert self.send_for(4 * INTERVAL_SECONDS)

    def in_loop(self, change):
        async def run():
            change()

        self.sender.thread.run(run())
        self.sender.wait(0.1)

    def outlast_the_timers(self, fault=None):
        uses_own_path = self.send_for(LONGEST_TIMER_SECONDS + 3 * INTERVAL_SECONDS)
        assert self.sender.thread.run(self._stored()) == list(range(self.sent))
        assert uses_own_path or fault in DIVERTED.get(type(self.sender), ())

    async def _stored(self):
        async with AsyncClient(self.network.leader.node.url, transport=AiohttpTransport(defers_import=True)) as client:
            return [self.sender.number_of(message.body) for message in await client.lease("jobs", max=1000)]


@pytest.fixture(params=SENDERS)
def start_cell(request, monkeypatch):
    def start(order=(0, 1, 2)):
        network = Network()
        sender = SENDERS[request.param]([network.routes[number].url for number in order], monkeypatch)
        request.addfinalizer(sender.close)
        sender.thread.run(network.start())
        request.addfinalizer(lambda: sender.thread.run(network.stop()))
        return Cell(clock, network, sender)

    monkeypatch.setattr(enqueue_connection, "_PAUSE_SECONDS_MAX", LONGEST_TIMER_SECONDS)
    clock = Clock(monkeypatch)
    return start


@pytest.mark.parametrize("fault", FAULTS)
def test_a_producer_outlasts_a_fault_between_two_messages(start_cell, fault):
    cell = start_cell()
    cell.warm_up()

    cell.in_loop(partial(fault, cell.network))

    cell.outlast_the_timers(fault)


@pytest.mark.parametrize("fault", WRITE_FAULTS)
def test_a_producer_outlasts_a_fault_of_one_write(start_cell, fault):
    cell = start_cell()
    cell.warm_up()

    cell.network.next_fault = fault

    cell.outlast_the_timers(fault)
    assert cell.network.next_fault is None


@pytest.mark.parametrize("order", [(1, 0, 2), (0, 1, 2), (0, 2, 1)], ids=["first", "second", "third"])
def test_a_new_producer_sends_nothing_to_a_silent_seed(start_cell, order):
    cell = start_cell(order)
    silent = cell.network.routes[1]
    silent.is_silent = True

    cell.outlast_the_timers()

    assert silent.writes == []
