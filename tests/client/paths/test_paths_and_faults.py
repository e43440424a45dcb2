"""Every way of sending meets every fault of the network. A new fault gets a function here, and so meets every way.

In each cell, a steady producer sends for longer than the client's longest timer. No call may fail, each message is
stored once and in order, and the producer still uses its own path in the end, unless `DIVERTED` says why not.
"""

import asyncio
import json
import sys
from contextlib import suppress
from functools import partial

import pytest

from raftq import AsyncClient, NewMessage, NotFound, OutcomeUnknown, Unavailable
from raftq.api.trackers.member_reports import MemberReport
from raftq.client.connection.http import direct_pool
from raftq.client.connection.http.transport import AiohttpTransport
from raftq.replication.network.wire import Recovery
from tests.client.blocking.direct_enqueue_helpers import http_response
from tests.client.paths.network_helpers import Clock, Network
from tests.client.paths.sender_helpers import SENDERS, CallingThread, CeleryProducer, LoneEnqueue

pytestmark = pytest.mark.sweep

#: The longest timer is the pause of the fast path, which is shortened to this. Node lookups come every 30 seconds.
LONGEST_TIMER_SECONDS = 35
INTERVAL_SECONDS = 5
TUNNEL = 3
#: A stream has no attempts: it never repeats a request.
with_attempts = pytest.mark.parametrize("start_cell", [name for name in SENDERS if name != "stream"], indirect=True)
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs the kernel's byte counts")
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


def route_to_leader_ends_at_another_server(network, status=404):
    network.leader.greeting = http_response(status, b"<html>", CLOSE)
    network.leader.close_connections()


def leader_is_replaced_by_a_404(network):
    route_to_leader_ends_at_another_server(network)
    network.elect(network.routes[1])


def leader_is_replaced_by_a_welcome_page(network):
    route_to_leader_ends_at_another_server(network, 200)
    network.elect(network.routes[1])


def leader_is_replaced_by_another_cluster(network):
    network.give_to_stranger(network.leader)
    network.elect(network.routes[1])


def route_to_leader_ends_at_another_cluster(network):
    network.give_to_stranger(network.leader)


def recovery_is_rehearsed(network, *, stops_old_site=False):
    recovery = Recovery(
        cluster_id="c2",
        old_cluster_id="c1",
        node="n2",
        at_ms=0,
        point_ms=0,
        last_entry_ms=0,
        stops_old_site=stops_old_site,
    )
    network.stranger.api.shared.members.own = partial(MemberReport, recoveries=[recovery])
    network.give_to_stranger(network.routes[2])


def election_beside_a_rehearsal(network):
    recovery_is_rehearsed(network)
    network.lose_majority()
    asyncio.get_running_loop().call_later(3, network.elect, network.routes[1])


def connections_are_forgotten(network):
    for route in network.routes:
        for link in route.links:
            link.is_forgotten = True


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
    route_to_leader_ends_at_another_server,
    leader_is_replaced_by_a_404,
    leader_is_replaced_by_a_welcome_page,
    leader_is_replaced_by_another_cluster,
    route_to_leader_ends_at_another_cluster,
    recovery_is_rehearsed,
    election_beside_a_rehearsal,
    connections_are_forgotten,
    new_connections_are_refused,
    new_connections_hang,
    nodes_are_at_their_connection_limit,
    idle_connections_are_closed,
    idle_connections_get_408,
]


def cluster_is_restored(network):
    for route in network.routes:
        network.give_to_stranger(route)


def site_is_lost_and_recovered(network):
    recovery_is_rehearsed(network)
    for route in network.routes[:2]:
        route.is_silent = True


def recovery_stops_the_old_site(network):
    recovery_is_rehearsed(network, stops_old_site=True)
    network.lose_majority()


def recovery_cannot_reach_the_old_site(network):
    recovery_is_rehearsed(network, stops_old_site=True)


def recovery_leaves_a_minority(network):
    recovery_is_rehearsed(network)
    network.lose_majority()


#: These put a new cluster at a URL of the client. The numbers bound the seconds until it stores a message.
SUCCESSIONS = {
    cluster_is_restored: (0, 2),
    site_is_lost_and_recovered: (0, 15),
    recovery_stops_the_old_site: (0, 5),
    recovery_cannot_reach_the_old_site: (0, 40),
    recovery_leaves_a_minority: (30, 40),
}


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


def response_trickles(link, seconds=8):
    async def on_response(response):
        for byte in response:
            if not link.client.is_closing():
                link.client.write(bytes([byte]))
                await asyncio.sleep(seconds / len(response))

    link.on_response = on_response
    return True


def request_trickles(link):
    link.bytes_per_second = 7000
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
        route_to_leader_ends_at_another_server,
        route_to_leader_ends_at_another_cluster,
        new_connections_are_refused,
        new_connections_hang,
        nodes_are_at_their_connection_limit,
        response_is_not_http,
    },
    # aiohttp sends after an unreadable response.
    LoneEnqueue: {response_is_not_http},
    CeleryProducer: {response_is_not_http},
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

    def time_message(self, padding=0):
        """Send one message, and return how long that took."""
        began = self.clock.now
        self.sender.send(f"{self.sent}{' ' * padding}")
        self.sent += 1
        return self.clock.now - began

    def warm_up(self):
        assert self.send_for(4 * INTERVAL_SECONDS)

    def in_loop(self, change):
        async def run():
            change()

        self.sender.thread.run(run())
        self.sender.wait(0.1)

    def outlast_the_timers(self, fault=None):
        uses_own_path = self.send_for(LONGEST_TIMER_SECONDS + 3 * INTERVAL_SECONDS)
        assert self.stored_at(self.network.leader.node) == list(range(self.sent))
        is_caller = isinstance(self.sender, CallingThread)
        assert uses_own_path or fault in DIVERTED.get(CallingThread if is_caller else type(self.sender), ())

    def stored_at(self, node):
        """Lease the messages that were not returned before."""

        async def lease():
            async with AsyncClient(node.url, transport=AiohttpTransport()) as client:
                with suppress(NotFound):
                    return await client.lease("jobs", max=1000)
            return []

        return [self.sender.number_of(message.body) for message in self.sender.thread.run(lease())]


@pytest.fixture(params=SENDERS)
def start_cell(request, monkeypatch):
    def start(order=(0, 1, 2)):
        network = Network()
        routes = [*network.routes, network.tunnel]
        sender = SENDERS[request.param]([routes[number].url for number in order], monkeypatch)
        request.addfinalizer(sender.close)
        sender.thread.run(network.start())
        request.addfinalizer(lambda: sender.thread.run(network.stop()))
        return Cell(clock, network, sender)

    monkeypatch.setattr(direct_pool, "_PAUSE_SECONDS_MAX", LONGEST_TIMER_SECONDS)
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


@pytest.mark.parametrize("status", [200, 404])
def test_a_new_producer_passes_a_seed_that_is_another_server(start_cell, status):
    cell = start_cell()
    cell.network.routes[1].greeting = http_response(status, b"<html>", CLOSE)

    cell.outlast_the_timers()


@pytest.mark.parametrize("is_new_cluster", [False, True])
def test_a_producer_behind_a_tunnel_avoids_the_cluster_at_the_advertised_addresses(start_cell, is_new_cluster):
    cell = start_cell([TUNNEL])
    if is_new_cluster:
        for route in cell.network.routes:
            route.node.replica.recent_folders = ()
    cluster_is_restored(cell.network)

    cell.send_for(LONGEST_TIMER_SECONDS + 3 * INTERVAL_SECONDS)

    assert cell.stored_at(cell.network.leader.node) == list(range(cell.sent))


@with_attempts
def test_a_producer_whose_tunnel_is_closed_fails_rather_than_use_another_cluster(start_cell):
    cell = start_cell([TUNNEL])
    cell.warm_up()

    cell.in_loop(cell.network.tunnel.refuse_connections)
    cell.in_loop(cell.network.tunnel.close_connections)
    cell.in_loop(partial(cluster_is_restored, cell.network))

    with pytest.raises(Unavailable):
        cell.time_message()
    assert cell.stored_at(cell.network.stranger) == []


@pytest.mark.parametrize("fault", SUCCESSIONS)
def test_a_producer_follows_its_urls_to_a_new_cluster(start_cell, fault, caplog):
    cell = start_cell()
    cell.warm_up()
    earliest, latest = SUCCESSIONS[fault]
    began = cell.clock.now

    cell.in_loop(partial(fault, cell.network))
    while not cell.stored_at(cell.network.stranger):
        assert cell.clock.now - began < latest
        with suppress(Unavailable, OutcomeUnknown):
            cell.time_message()
        cell.sender.wait(1)

    assert earliest <= cell.clock.now - began <= latest
    first = cell.sent
    cell.send_for(LONGEST_TIMER_SECONDS)
    assert cell.stored_at(cell.network.stranger) == list(range(first, cell.sent))
    assert caplog.text.count("leads to another cluster") == 1


@pytest.mark.parametrize("order", [(0, 2), (2, 0)])
def test_a_new_producer_does_not_wait_for_the_rest_of_a_recovered_cluster(start_cell, order):
    cell = start_cell(order)
    cell.in_loop(partial(recovery_leaves_a_minority, cell.network))

    assert cell.time_message() < 2
    assert cell.stored_at(cell.network.stranger) == [0]


@pytest.mark.parametrize("start_cell", ["pool"], indirect=True)
def test_a_write_without_an_id_is_not_repeated_after_the_refusal_of_a_proxy(start_cell):
    def proxy_loses_its_node(link):
        cell.network.leader.greeting = http_response(404, b"<html>", CLOSE)
        for other in cell.network.leader.links:
            if other is not link:
                other.close()
        return replace_response(link, lambda _: cell.network.leader.greeting)

    cell = start_cell()
    cell.warm_up()
    cell.network.next_fault = proxy_loses_its_node
    enqueue = partial(cell.sender.client.enqueue, "jobs", request_id=None)

    with pytest.raises(NotFound):
        enqueue([NewMessage(body=cell.sent)])
    enqueue([NewMessage(body=cell.sent + 1)])

    assert cell.stored_at(cell.network.leader.node) == list(range(cell.sent + 2))


@on_linux
@pytest.mark.parametrize("drops_probes", [False, True])
@pytest.mark.parametrize(("fault", "padding"), [(response_trickles, 0), (request_trickles, 60_000)])
def test_a_write_whose_bytes_keep_moving_is_not_repeated(start_cell, fault, padding, drops_probes):
    cell = start_cell()
    cell.warm_up()
    leader, *followers = cell.network.routes
    leader.writes.clear()
    leader.drops_probes = drops_probes
    cell.network.next_fault = fault

    assert cell.time_message(padding) > 5.5

    assert cell.sender.has_sent(leader.writes[0])
    assert not any(write.startswith(b"POST") for write in leader.writes[1:])
    assert not any(route.writes for route in followers)


@on_linux
@pytest.mark.parametrize("start_cell", ["calling thread", "lone enqueue", "pool"], indirect=True)
def test_a_call_ends_at_its_timeout_although_its_bytes_keep_moving(start_cell):
    cell = start_cell()
    cell.warm_up()
    cell.network.next_fault = partial(response_trickles, seconds=60)
    began = cell.clock.now

    with pytest.raises(OutcomeUnknown, match="too slow") as caught:
        cell.time_message()

    assert cell.clock.now - began == pytest.approx(30, abs=0.1)
    assert caught.value.__cause__.seconds > 25  # a consumer decides by this


@with_attempts
def test_a_response_that_stops_halfway_costs_one_attempt(start_cell):
    def response_stops(link):
        async def on_response(response):
            link.client.write(response[:-1])

        link.on_response = on_response
        return True

    cell = start_cell()
    cell.warm_up()
    cell.network.next_fault = response_stops

    assert cell.time_message() < 6


@with_attempts
def test_a_pool_of_dead_connections_costs_one_attempt(start_cell):
    cell = start_cell()
    cell.warm_up()
    cell.sender.fill_pool()
    for follower in cell.network.routes[1:]:
        cell.in_loop(follower.refuse_connections)
        cell.in_loop(follower.close_connections)

    connections_are_forgotten(cell.network)

    assert sum(cell.time_message() for _ in range(4)) < 7


@with_attempts
def test_a_producer_bypasses_a_leader_that_only_probes_reach_and_returns_later(start_cell):
    cell = start_cell()
    cell.warm_up()
    leader = cell.network.leader
    leader.writes.clear()

    leader.drops_writes = True
    cell.send_for(35)
    assert len(leader.writes) == 2

    leader.drops_writes = False
    cell.outlast_the_timers()
    assert len(leader.writes) > 5
