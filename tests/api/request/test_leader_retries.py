"""A command that no leader accepted is proposed again, without running the handler again."""

from raftq.api.request import leader_retries
from raftq.queues import commands
from raftq.replication.replica import NotLeader

MESSAGES = "/v1/queues/jobs/messages"
PROXY = {"Raftq-Forward": "proxy"}


async def ack_in_two_partitions(client):
    """Return the response to an ack that needs two commands."""
    await client("PUT", "/v1/queues/jobs", {"partitions": 2})
    for body in range(4):
        await client.enqueue(body)
    receipts = [message["receipt"] for message in await client.lease(max=4)]
    return await client("POST", "/v1/queues/jobs/ack", {"receipts": receipts})


async def test_only_the_command_that_no_leader_took_is_proposed_again(client):
    client.replica.untaken[commands.Ack] = 1
    reply = await ack_in_two_partitions(client)
    assert [one["status"] for one in reply.json["results"]] == ["done"] * 4
    assert len([command for command in client.replica.applied if type(command) is commands.Ack]) == 2


async def test_a_request_that_was_done_in_part_is_not_redirected(client, monkeypatch):
    monkeypatch.setattr(leader_retries, "LEADER_WAIT_SECONDS", 0.001)
    client.replica.untaken[commands.Ack] = 2
    reply = await ack_in_two_partitions(client)
    assert (reply.status, reply.json["applied"]) == (503, "unknown")
    assert reply.json["detail"].startswith("A part of this request was done")


async def test_a_command_that_no_leader_takes_is_repeated_once(client):
    for times, status in ((1, 201), (2, 503)):
        client.replica.untaken[commands.Enqueue] = times
        assert (await client("POST", MESSAGES, {"body": 1}, headers=PROXY)).status == status


async def test_a_long_poll_is_refused_at_once_by_a_node_that_has_a_leader_and_cannot_read(client, monkeypatch):
    await client("PUT", "/v1/queues/jobs", {})
    reads = []

    def read():
        reads.append(None)
        raise NotLeader("n2")

    monkeypatch.setattr(client.replica, "read", read)
    monkeypatch.setattr(client.replica, "leading", False)
    monkeypatch.setattr(client.replica, "accepts_commands", lambda: True)
    reply = await client("POST", "/v1/queues/jobs/lease", {"wait_seconds": 5}, headers=PROXY)
    assert reply.status == 503
    assert 0 < len(reads) < 10
