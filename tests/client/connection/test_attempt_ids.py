"""Attempts that the client has abandoned arrive late at a node with the real routes and state machine."""

import asyncio

import pytest

from raftq import AsyncClient, NewMessage, OutcomeUnknown, Patience, Refused
from raftq.client.connection.attempt_ids import ATTEMPT_HEADER
from raftq.client.connection.http.transport import Exchange, Lost
from raftq.client.lease_guard.guard import shared_file
from raftq.client.lease_guard.process import Guard
from raftq.queues.commands import Attempt, CheckAttempts
from raftq.queues.features import attempts
from tests.client.fake_nodes import IMPATIENT
from tests.client.memory_node import URL, MemoryNode


class DelayingNode(MemoryNode):
    """Holds the next `delays` writes back until `thaw`. The client sees a lost connection."""

    def __init__(self, *version):
        super().__init__(*version)
        self.delays, self.delayed, self.writes = 0, [], []

    async def send(self, exchange, connection=None):
        if exchange.method != "GET":
            self.writes.append(exchange)
            if self.delays:
                self.delays -= 1
                self.delayed.append(exchange)
                raise Lost("TimeoutError")
        return await super().send(exchange, connection)

    async def thaw(self):
        """Deliver the delayed requests, when their request ids have long expired."""
        self._began -= 3600
        return [response.status for response in await asyncio.gather(*map(super().send, self.delayed))]


@pytest.fixture
async def node():
    return DelayingNode()


@pytest.fixture
async def client(node):
    async with AsyncClient(URL, transport=node, patience=IMPATIENT) as client:
        await client.queue("jobs").define()
        yield client


async def ready(client):
    return (await client.queue("jobs").stats())["ready"]


WRITES = {
    "delete": lambda client: client.queue("jobs").delete(),
    "purge": lambda client: client.queue("jobs").purge(),
    "pause": lambda client: client.queue("jobs").pause(),
    "resume of a running queue": lambda client: client.queue("jobs").resume(),
    "define": lambda client: client.queue("jobs").define(max_messages=5),
    "enqueue": lambda client: client.queue("jobs").enqueue("a"),
    "large enqueue": lambda client: client.queue("jobs").enqueue("a" * 900_000),
    "empty lease": lambda client: client.lease("jobs"),
    "deletion of a missing queue": lambda client: client.queue("other").delete(),
    "topic": lambda client: client.define_topic("events"),
    "transfer": lambda client: client.transfer("n1"),
}


@pytest.mark.sweep
@pytest.mark.parametrize("write", WRITES)
async def test_after_a_call_has_returned_its_earlier_attempts_have_no_effect(node, client, write):
    node.delays = 2
    await WRITES[write](client)
    await client.queue("jobs").enqueue("new")
    node.replica.applied.clear()
    assert await node.thaw() == [412, 412]
    assert {type(command).__name__ for command in node.replica.applied} <= {"CheckAttempts", "Expire"}


async def test_a_revoked_enqueue_fails_alone_when_it_is_coalesced_with_others(node, client):
    node.delays = 3
    await client.enqueue("jobs", [NewMessage(body="once")])
    others = [client.enqueue("jobs", [NewMessage(body=number)]) for number in range(8)]
    statuses, *_ = await asyncio.gather(node.thaw(), *others)
    assert (statuses, await ready(client)) == ([412] * 3, 9)


async def test_the_next_write_revokes_the_attempts_of_a_call_that_gave_up(node):
    async with AsyncClient(URL, transport=node, patience=Patience(timeout_seconds=0)) as client:
        node.delays = 1
        with pytest.raises(OutcomeUnknown):
            await client.queue("jobs").delete()
        await client.queue("jobs").enqueue("new")
        assert (await node.thaw(), await ready(client)) == ([412], 1)


async def test_a_call_that_gave_up_is_revoked_although_a_concurrent_write_ended_later(node):
    async with AsyncClient(URL, transport=node, patience=Patience(timeout_seconds=0)) as client:
        await client.queue("jobs").define()
        await client.queue("other").define()
        poll = asyncio.create_task(client.lease("other", wait_seconds=20))
        while len(node.writes) < 3:
            await asyncio.sleep(0)
        node.delays = 1
        with pytest.raises(OutcomeUnknown):
            await client.queue("jobs").delete()
        async with AsyncClient(URL, transport=node) as producer:
            await producer.queue("other").enqueue("ends the poll")
        await poll
        await client.queue("jobs").delete()
        await client.queue("jobs").enqueue("new")
        assert (await node.thaw(), await ready(client)) == ([412], 1)


async def test_a_call_that_gave_up_is_revoked_although_the_next_write_was_refused(node):
    async with AsyncClient(URL, transport=node, patience=Patience(timeout_seconds=0)) as client:
        node.delays = 1
        with pytest.raises(OutcomeUnknown):
            await client.queue("jobs").delete()
        with pytest.raises(Refused):
            await client.lease("jobs", max=10**9)
        await client.queue("jobs").enqueue("new")
        assert (await node.thaw(), await ready(client)) == ([412], 1)


async def test_writes_without_a_fault_repeat_their_header_and_store_no_revocation(node, client):
    for body in range(3):
        await client.queue("jobs").enqueue(body)
    assert len({write.headers[ATTEMPT_HEADER] for write in node.writes}) == 1
    assert node.replica.machine._state.component(attempts.Revocations).lowest == {}


def pass_epochs(node, monkeypatch):
    monkeypatch.setattr(attempts, "EPOCH_REVOCATIONS_MAX", 2)
    node.replica.apply(CheckAttempts([Attempt(0, name, 1) for name in range(10)]))


async def test_a_new_client_learns_the_epoch_even_if_it_may_not_retry(node, monkeypatch):
    pass_epochs(node, monkeypatch)
    async with AsyncClient(URL, transport=node, patience=Patience(timeout_seconds=0)) as client:
        for body in range(2):
            await client.queue("jobs").enqueue(body)
        assert await ready(client) == 2
    assert [write.headers[ATTEMPT_HEADER][:2] for write in node.writes] == ["0-", "5-", "5-"]


async def test_a_write_that_has_committed_keeps_its_request_id_in_a_new_epoch(node, client, monkeypatch):
    async def lose_response(exchange):
        response = await DelayingNode.send(node, exchange)
        if exchange.method == "GET":
            return response
        del node.send
        pass_epochs(node, monkeypatch)
        raise Lost("TimeoutError")

    node.send = lose_response
    await client.queue("jobs").enqueue("once")
    assert await ready(client) == 1


async def test_a_late_lease_of_the_lease_guard_takes_no_message(node, client, monkeypatch):
    def post(url, path, body, seconds, headers=()):
        headers = {"Content-Type": "application/json", **dict(headers)}
        exchange = Exchange("POST", URL + path, headers, body.encode(), seconds)
        if url == "silent":
            node.delayed.append(exchange)
            raise TimeoutError
        response = asyncio.run_coroutine_threadsafe(node.send(exchange), loop).result()
        return response.status, response.body

    pass_epochs(node, monkeypatch)
    with shared_file() as file:
        guard, loop = Guard(file.fileno()), asyncio.get_running_loop()
    for _ in range(2):  # before and after the guard has learned the epoch
        guard._access, guard._post = {"nodes": ["silent", "healthy"]}, post
        assert (await asyncio.to_thread(guard._request, "jobs", "lease", 30.0))["messages"] == []
    await client.queue("jobs").enqueue("new")
    assert (await node.thaw(), await ready(client)) == ([412, 412], 1)


@pytest.mark.parametrize("header", ["", "1", "0-xyz-0", f"{10**20}-{'a' * 16}-0"])
async def test_a_malformed_header_is_refused(node, client, header):
    write = node.writes[0]
    response = await node.send(write._replace(headers={**write.headers, ATTEMPT_HEADER: header}))
    assert (response.status, ATTEMPT_HEADER.encode() in response.body) == (422, True)
