"""Connections between nodes while the cluster secret changes."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftq.replication.network import wire
from raftq.replication.network.secure_channel import Channel
from raftq.replication.network.security import MAC_BYTES, AuthenticationFailed, PeerSecurity, PeerTls
from tests.replication.certificates import Authority
from tests.replication.peer_nodes import Cluster, Node, mark
from tests.support.waiting import until

OLD, NEW = b"o" * 32, b"n" * 32


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    made = Cluster()
    yield made
    for node in made.nodes:
        await node.peers.close()


async def connected_pair(cluster: Cluster, tls: PeerTls | None = None) -> tuple[Node, Node]:
    a = await cluster.start("a", "ab", security=PeerSecurity(OLD, tls))
    b = await cluster.start("b", "ab", security=PeerSecurity(OLD, tls))
    await a.saw("connected", "b")
    await b.saw("connected", "a")
    return a, b


class End:
    """One end of a connection in memory, which is its channel's transport."""

    def __init__(self, *, accepted: bool) -> None:
        self.security, self.written, self.closed = PeerSecurity(OLD, alternate=NEW), b"", False
        self.channel = Channel(self, self.security, accepted=accepted, on_ready=lambda: None)

    def write(self, data: bytes | bytearray) -> None:
        self.written += data

    def abort(self) -> None:
        self.closed = True

    close = abort

    def is_closing(self) -> bool:
        return self.closed

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str) -> str:
        return name

    def deliver_to(self, other: End) -> list[bytes]:
        data, self.written = self.written, b""
        return [bytes(frame) for frame in other.channel.frames(data)]


def ends(*, admitted: bool = True) -> tuple[End, End]:
    return connect(End(accepted=False), End(accepted=True), admitted=admitted)


def connect(dialer: End, acceptor: End, *, admitted: bool = True) -> tuple[End, End]:
    dialer.channel.begin()
    dialer.deliver_to(acceptor)
    acceptor.deliver_to(dialer)
    if admitted:
        acceptor.channel.allow_large_frames()
        dialer.channel.allow_large_frames()
    return dialer, acceptor


def exchange(dialer: End, acceptor: End) -> None:
    """Deliver frames until both ends are idle. None of these frames may reach the node."""
    while dialer.written or acceptor.written:
        assert dialer.deliver_to(acceptor) == acceptor.deliver_to(dialer) == []


def assert_survives_the_retirement(dialer: End, acceptor: End) -> None:
    exchange(dialer, acceptor)
    for end in (dialer, acceptor):
        end.security.set_secrets([NEW])
        assert not end.closed
    dialer.channel.write(wire.framed(b"next"))
    assert dialer.deliver_to(acceptor) == [b"next"]


@pytest.mark.parametrize("tls", [False, True])
async def test_a_rotation_closes_no_connection_and_loses_no_message(
    cluster: Cluster, tmp_path: Path, tls: bool
) -> None:
    a, b = await connected_pair(cluster, Authority(tmp_path).tls() if tls else None)
    number = 0
    for secrets in ([OLD, NEW], [NEW, OLD], [NEW]):
        for changed in (a, b):
            changed.peers.security.set_secrets(secrets)
            for lane in ("main", "work"):
                for sender, receiver in ((a, b), (b, a)):
                    number += 1
                    assert sender.peers.send([receiver.name], mark(number), lane=lane) == [receiver.name]
                    await receiver.saw("message", sender.name, mark(number))
    assert (a.changes(), b.changes()) == ([("connected", "b")], [("connected", "a")])
    assert not any(event[0] == "work_lost" for event in a.events + b.events)


async def test_a_node_that_switches_too_early_stays_connected(cluster: Cluster) -> None:
    a, b = await connected_pair(cluster)
    a.peers.security.set_secrets([NEW, OLD])
    a.peers.send(["b"], mark(1))
    await b.saw("message", "a", mark(1))
    assert (a.changes(), b.changes()) == ([("connected", "b")], [("connected", "a")])


async def test_a_peer_with_only_the_retired_secret_is_disconnected_and_refused(cluster: Cluster) -> None:
    a, b = await connected_pair(cluster)
    with capture_logs() as logs:
        a.peers.security.set_secrets([NEW])
        await a.saw("disconnected", "b")
        await until(lambda: any(line.get("reason") == "it has another cluster secret" for line in logs))
    assert not a.peers.reachable("b")
    assert a.changes() == [("connected", "b"), ("disconnected", "b")]
    b.peers.security.set_secrets([OLD, NEW])
    await a.saw("connected", "b", times=2)
    await b.saw("connected", "a", times=2)


def test_each_end_closes_a_connection_on_which_the_other_has_not_proved_the_new_secret() -> None:
    for end in ends():
        end.security.set_secrets([NEW, OLD])
        assert not end.closed
        end.security.set_secrets([NEW])
        assert end.closed


def test_a_secret_that_changes_during_the_handshake_is_followed_after_it() -> None:
    dialer, acceptor = ends(admitted=False)
    dialer.security.set_secrets([NEW, OLD])
    assert dialer.written == b""
    acceptor.channel.allow_large_frames()
    dialer.channel.allow_large_frames()
    assert_survives_the_retirement(dialer, acceptor)


def test_a_connection_that_fell_back_to_the_old_secret_survives_its_retirement() -> None:
    dialer = End(accepted=False)
    dialer.security.set_secrets([NEW, OLD])
    dialer.security.secret_for_dial("peername")  # a handshake that was interrupted
    assert_survives_the_retirement(*connect(dialer, End(accepted=True)))


def test_a_connection_changes_to_the_new_secret_as_soon_as_a_late_node_has_it() -> None:
    dialer, acceptor = ends()
    acceptor.security.set_secrets([OLD])
    dialer.security.set_secrets([NEW, OLD])
    exchange(dialer, acceptor)
    acceptor.security.set_secrets([OLD, NEW])
    assert_survives_the_retirement(dialer, acceptor)


def test_a_released_node_ignores_the_offer_of_another_secret() -> None:
    dialer, _ = ends()
    dialer.security.set_secrets([NEW, OLD])
    assert wire.message(memoryview(dialer.written)[wire.PREFIX_BYTES : -MAC_BYTES]) is None


def test_an_offer_does_not_prove_the_new_secret() -> None:
    dialer, acceptor = ends()
    dialer.security.set_secrets([NEW, OLD])
    dialer.deliver_to(acceptor)
    acceptor.security.set_secrets([NEW])
    assert acceptor.closed


def test_a_switch_frame_is_not_accepted_by_its_sender() -> None:
    dialer, acceptor = ends()
    dialer.security.set_secrets([NEW, OLD])
    dialer.deliver_to(acceptor)
    with pytest.raises(AuthenticationFailed):
        acceptor.deliver_to(acceptor)


def test_a_switch_frame_is_accepted_only_once() -> None:
    dialer, acceptor = ends()
    dialer.security.set_secrets([NEW, OLD])
    dialer.deliver_to(acceptor)
    assert dialer.channel.frames(acceptor.written) == []
    with pytest.raises(AuthenticationFailed):
        acceptor.deliver_to(dialer)
