import asyncio
from collections.abc import AsyncIterator
from typing import Any

import aiohttp
import msgspec
import pytest

from raftq.api.monitoring import event_source, event_stream
from raftq.queues import commands, counters
from raftq.replication.replica import PeerStatus
from tests.api.conftest import Client, Serve
from tests.api.token_helpers import guarded, header, made
from tests.support.waiting import until


class Watching:
    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self.socket = socket
        self.events: list[Any] = []
        self.reader = asyncio.ensure_future(self._read())

    async def _read(self) -> None:
        async for message in self.socket:
            binary = message.type is aiohttp.WSMsgType.BINARY
            self.events += msgspec.msgpack.decode(message.data) if binary else msgspec.json.decode(message.data)

    async def wait(self, kind: str, **fields: Any) -> Any:
        """Wait for the first event of this kind with these fields, discarding earlier events."""

        def found() -> list[Any]:
            return [one for one in self.events if one["event"] == kind and fields.items() <= one.items()]

        await until(lambda: found() or self.reader.done())
        event = found()[0]
        del self.events[: self.events.index(event) + 1]
        return event


@pytest.fixture(autouse=True)
def soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(event_source, "PAUSE_SECONDS", 0.005)


@pytest.fixture
async def watch() -> AsyncIterator[Any]:
    opened: list[Watching] = []

    async def start(client: Client, query: str = "", *protocols: str) -> Watching:
        url = f"{client.node.url}/v1/events{query}"
        opened.append(Watching(await client.session.ws_connect(url, protocols=protocols)))
        return opened[-1]

    yield start
    for one in opened:
        await one.socket.close()
        await one.reader


@pytest.mark.parametrize("protocol", ["raftq.v1.json", "raftq.v1.msgpack"])
async def test_changes_of_queues_are_events(client: Client, watch: Any, protocol: str) -> None:
    await client.enqueue("before", queue="old")
    seen = await watch(client, "", protocol)
    first = await seen.wait("cluster")
    assert (first["node"], first["role"], first["leader"], first["term"]) == ("n1", "leader", "n1", 3)
    assert [node["id"] for node in first["nodes"]] == ["n1"]
    await client.enqueue("a", "b")
    assert await seen.wait("queue-defined", queue="jobs") == {
        "event": "queue-defined",
        "queue": "jobs",
        "created": True,
        "paused": False,
        "dead_letter_queue": None,
        "dead_letters_to": "jobs.dead",
        "max_messages": None,
        "max_bytes": None,
    }
    found = await seen.wait("queue")
    assert [found[name] for name in ("queue", "ready", "leased", "delayed")] == ["jobs", 2, 0, 0]
    assert found["oldest_ready_ms"] is not None
    await client.lease()
    found = await seen.wait("queue")
    assert [found[name] for name in ("ready", "leased", "delayed")] == [1, 1, 0]
    assert (found["totals"]["enqueued"], found["totals"]["delivered"]) == (2, 1)
    await client("PATCH", "/v1/queues/jobs", {"paused": True})
    assert (await seen.wait("queue-defined"))["created"] is False
    await client("DELETE", "/v1/queues/jobs")
    assert await seen.wait("queue-deleted") == {"event": "queue-deleted", "queue": "jobs"}
    assert not any(event.get("queue") == "old" for event in seen.events)


async def test_a_new_queue_with_an_old_name_is_a_different_queue(client: Client, watch: Any) -> None:
    await client.enqueue("a")
    seen = await watch(client)
    await seen.wait("cluster")
    client.replica.apply(commands.DeleteQueue("default/jobs"))
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    await seen.wait("queue-deleted")
    assert (await seen.wait("queue-defined"))["created"] is True


async def test_only_queues_with_the_prefix_are_shown(client: Client, watch: Any) -> None:
    seen = await watch(client, "?prefix=mail.")
    await seen.wait("cluster")
    await client.enqueue("a", queue="jobs")
    await client.enqueue("a", queue="mail.out")
    assert (await seen.wait("queue"))["queue"] == "mail.out"
    assert not any(event["queue"] == "jobs" for event in seen.events)
    with pytest.raises(aiohttp.WSServerHandshakeError, match="422"):
        await watch(client, "?prefix=a/b")


async def test_changes_of_members_and_leaders_are_events(client: Client, watch: Any) -> None:
    seen = await watch(client)
    await seen.wait("cluster")
    peer = PeerStatus("n2", "http://y", "y:1", "follower", True, True, 0, 0, "0")
    client.replica.members.append(peer)
    joined = await seen.wait("node-joined")
    told = {"id": "n2", "api_url": "http://y", "role": "follower", "voter": True, "reachable": True, "version": "0"}
    assert joined["node"] == told
    client.replica.members[0] = msgspec.structs.replace(peer, reachable=False)
    assert (await seen.wait("node-changed"))["node"]["reachable"] is False
    client.replica.members.clear()
    assert (await seen.wait("node-left"))["node"] == {"id": "n2"}
    client.node.follow("http://127.0.0.1:1")
    assert await seen.wait("leader") == {"event": "leader", "leader": "n2", "role": "follower", "term": 4}
    assert not seen.reader.done(), "events go on through a change of leader"


async def test_a_follower_shows_what_it_has_applied(serve: Serve, watch: Any) -> None:
    client = await serve()
    client.node.follow("http://127.0.0.1:1")
    seen = await watch(client)
    assert (await seen.wait("cluster"))["role"] == "follower"
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings()))
    await seen.wait("queue-defined")


async def test_a_slow_watcher_learns_how_many_events_it_lost(client: Client, watch: Any) -> None:
    seen = await watch(client)
    await seen.wait("cluster")
    [watcher] = client.node.api.shared.websockets
    assert isinstance(watcher, event_stream.EventSocket)
    for number in range(event_stream.PENDING_EVENTS_MAX + 7):
        watcher.offer({"event": "leader", "term": number})
    assert len(watcher._pending) == event_stream.PENDING_EVENTS_MAX
    assert await seen.wait("lagged") == {"event": "lagged", "dropped": 7}
    watcher.offer({"event": "leader", "term": "next"})
    assert (await seen.wait("leader"))["term"] == "next"


async def test_a_watcher_that_does_not_read_takes_bounded_memory(client: Client, watch: Any) -> None:
    seen = await watch(client)
    await seen.wait("cluster")
    transport = seen.socket._response.connection.transport
    transport.pause_reading()
    [watcher] = client.node.api.shared.websockets
    for _ in range(300):
        for number in range(100):
            watcher.offer({"event": "leader", "term": number, "filling": "x" * 1000})
        await asyncio.sleep(0)
    assert watcher._dropped > 0
    assert len(watcher._pending) <= event_stream.PENDING_EVENTS_MAX
    transport.resume_reading()
    assert (await seen.wait("lagged"))["dropped"] > 0


async def test_queues_are_not_compared_without_watchers(client: Client, watch: Any) -> None:
    one, other = await watch(client), await watch(client)
    await one.wait("cluster")
    await other.wait("cluster")
    for seen in (one, other):
        assert client.node.api.shared.events._poll_task is not None
        await seen.socket.close()
    await until(lambda: client.node.api.shared.events._poll_task is None)
    assert not client.node.api.shared.websockets
    again = await watch(client)
    await again.wait("cluster")


async def test_events_end_when_the_node_stops_or_the_client_sends(client: Client, watch: Any) -> None:
    seen, talks = await watch(client), await watch(client)
    await talks.socket.send_str("hello")
    await talks.reader
    assert talks.socket.close_code == 1003
    client.node.stopping = True
    assert await client.node.api.drain(5)
    await seen.reader
    assert seen.socket.close_code == 1001


async def test_all_queues_come_at_the_start_and_again_after_lost_events(
    client: Client, watch: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_stream, "_QUEUES_MAX", 2)
    for number in range(5):
        await client.enqueue("a", queue=f"q{number}")
    seen = await watch(client, "?queues=true")

    async def all_queues() -> list[str]:
        found: list[str] = []
        while True:
            part = await seen.wait("queues")
            assert part["first"] is (not found)
            found += [queue["queue"] for queue in part["queues"]]
            if part["last"]:
                return sorted(found)

    assert await all_queues() == [f"q{number}" for number in range(5)]
    [watcher] = client.node.api.shared.websockets
    for number in range(event_stream.PENDING_EVENTS_MAX + 7):
        watcher.offer({"event": "leader", "term": number})
    await seen.wait("lagged")
    assert len(await all_queues()) == 5


async def test_without_queues_the_list_is_empty(client: Client, watch: Any) -> None:
    seen = await watch(client, "?queues=true&namespace=other")
    assert await seen.wait("queues") == {"event": "queues", "first": True, "last": True, "queues": []}


async def test_many_changes_at_once_are_all_seen(client: Client, watch: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """More queues change than the state machine's change tracking can hold."""
    monkeypatch.setattr(counters, "_CHANGED_MAX", 3)
    seen = await watch(client)
    await seen.wait("cluster")
    for number in range(10):
        client.replica.apply(commands.DefineQueue(f"default/q{number}", commands.QueueSettings()))
    for number in range(10):
        await seen.wait("queue-defined", queue=f"q{number}")


async def test_a_watcher_that_comes_back_gets_no_events_from_before(client: Client, watch: Any) -> None:
    first = await watch(client)
    await first.wait("cluster")
    await first.socket.close()
    await until(lambda: len(client.node.api.shared.websockets) == 0)
    await client.enqueue("a", queue="meanwhile")
    seen = await watch(client, "?queues=true")
    assert [queue["queue"] for queue in (await seen.wait("queues"))["queues"]] == ["meanwhile"]
    await client.enqueue("a", queue="now")
    await seen.wait("queue", queue="now")
    assert [event for event in seen.events if event.get("queue") == "meanwhile"] == []


async def test_a_node_has_the_url_that_the_watcher_can_reach(
    client: Client, watch: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The dashboard switches to these URLs when its node dies."""
    status = client.replica.status()
    own = msgspec.structs.replace(status.peers[0], api_url="http://n1:7701,http://127.0.0.1:7701")
    other = PeerStatus("n2", "http://n2:7702,http://10.0.0.2:7702", "y:1", "follower", True, True, 0, 0, "0")
    found = [own, other]
    monkeypatch.setattr(client.replica, "status", lambda: msgspec.structs.replace(status, peers=list(found)))
    seen = await watch(client)
    assert [node["api_url"] for node in (await seen.wait("cluster"))["nodes"]] == [
        "http://127.0.0.1:7701",
        "http://10.0.0.2:7702",
    ]
    found.append(msgspec.structs.replace(other, id="n3"))
    assert (await seen.wait("node-joined"))["node"]["api_url"] == "http://10.0.0.2:7702"
    page = await client("GET", "/", headers={"Accept": "text/html"})
    assert "connect-src 'self' http://127.0.0.1:7701 http://10.0.0.2:7702 " in page.headers["Content-Security-Policy"]


async def test_a_token_for_a_queue_sees_that_its_partitions_are_deleted(serve: Serve) -> None:
    client = await guarded(serve)
    client.replica.apply(commands.DefineQueue("default/jobs", commands.QueueSettings(), partitions=2))
    client.replica.apply(commands.DefineQueue("default/jobs.2", commands.QueueSettings()))
    url, token = f"{client.node.url}/v1/events?queues=true", header(made(client, "read:jobs"))
    async with client.session.ws_connect(url, headers=token) as socket:
        seen = Watching(socket)
        assert [queue["queue"] for queue in (await seen.wait("queues"))["queues"]] == ["jobs.0", "jobs.1"]
        client.replica.apply(commands.DeleteQueue("default/jobs.2"))
        client.replica.apply(commands.DeleteQueue("default/jobs"))
        await until(lambda: len(seen.events) == 2)
        assert sorted(event["queue"] for event in seen.events) == ["jobs.0", "jobs.1"]
        assert {event["event"] for event in seen.events} == {"queue-deleted"}
