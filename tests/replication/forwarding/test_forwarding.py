"""Followers forward their clients' commands and reads to the leader."""

import asyncio
from contextlib import asynccontextmanager, suppress
from unittest.mock import MagicMock, Mock

import pytest

from raftq.queues import commands, message_format
from raftq.queues.commands import CreateToken, Grant, RevokeToken
from raftq.replication import replica
from raftq.replication.forwarding import outcome_sender
from raftq.replication.network import wire
from raftq.replication.network.peers import Peers
from raftq.replication.proposals import ForwardedProposal
from raftq.replication.replica import (
    ChangeUnderway,
    DiskReserve,
    NothingReady,
    NotLeader,
    OutcomeUnknown,
    ReplicaError,
    TokenRefused,
    TooLarge,
)
from tests.replication.replicas import QUEUE, ack, drain, enqueue, lease, replicas, steady
from tests.support.waiting import until


@asynccontextmanager
async def pair(folder, size=3, **settings):
    """Yield the cluster, its leader n1, and the follower n2, once that can send commands."""
    async with replicas(folder, size, **settings) as cluster:
        leader, follower = await cluster.leader(), cluster.running["n2"]
        await until(follower.accepts_commands)
        yield cluster, leader, follower


def wait_at(leader):
    """Return how many commands of followers wait for an entry. The leader has some of its own, too."""
    queues = leader._applier.proposals._queues.values()
    return sum(type(one.waiter) is ForwardedProposal for queue in queues for one in queue.proposals)


@pytest.mark.sweep
async def test_a_follower_enqueues_leases_acks_and_reads(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        for number in range(20):
            await follower.propose(enqueue(b"%d" % number))
            assert (await follower.read()).ready(QUEUE) == number + 1
        assert (await leader.read()).ready(QUEUE) == 20
        leased = await follower.propose(lease(5))
        assert [message_format.unpack_message(one.data).body for one in leased.details] == [
            b"0",
            b"1",
            b"2",
            b"3",
            b"4",
        ]
        settled = await follower.propose(ack(leased.reply.queue_number, leased.reply.lease_id, [0, 1, 2, 3, 4]))
        assert settled.reply.results == [bytes(5)]
        assert await drain(follower) == [b"%d" % number for number in range(5, 20)]


@pytest.mark.sweep
async def test_commands_of_one_client_keep_their_order_through_a_follower(tmp_path):
    async with pair(tmp_path, entry_bytes=300) as (_, leader, follower):
        bodies = [b"%04d" % number for number in range(500)]
        await asyncio.gather(*(follower.propose(enqueue(body), "client") for body in bodies))
        assert await drain(leader) == bodies


async def test_a_follower_learns_of_the_commit_without_waiting_for_a_heartbeat(tmp_path):
    """With a heartbeat every minute, only `committed` can tell the follower."""
    async with pair(tmp_path) as (cluster, leader, follower):
        for each in cluster.running.values():
            each._raft.timing = each._raft.timing.__class__(60.0, 120.0, 59.0)
            each._raft._reset_election_timer() if each is not leader else None
        async with asyncio.timeout(20):
            await follower.propose(enqueue(b"1"))
            await follower.read()


async def test_a_command_is_refused_at_once_while_there_is_no_leader(tmp_path):
    async with replicas(tmp_path) as cluster:
        for name in ("n1", "n3"):
            await cluster.kill(name)
        alone = cluster.running["n2"]
        await until(lambda: alone.status().leader is None)
        for ask in (lambda: alone.propose(enqueue(b"1")), alone.read):
            with pytest.raises(NotLeader):
                ask()


@pytest.mark.sweep
async def test_a_lease_that_finds_nothing_takes_no_log_entry(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        await follower.propose(enqueue(b"1"))
        await follower.propose(lease())
        proposed, add = [], leader._applier.proposals.add
        leader._applier.proposals.add = lambda command, *rest: (proposed.append(command), add(command, *rest))
        with pytest.raises(NothingReady):
            await follower.propose(lease())
        assert commands.encode(lease()) not in proposed


@pytest.mark.sweep
async def test_the_leader_checks_the_token_of_a_follower_s_client_again(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        await until(lambda: leader.stale().version >= 3)
        made = CreateToken("a" * 12, b"d" * 32, "worker", "default", [Grant("produce", "*")])
        await follower.propose(made)
        token = (await follower.read()).token(made.id)
        await follower.propose(enqueue(b"1"), token=token)
        await leader.propose(RevokeToken(made.id))
        with pytest.raises(TokenRefused):
            await follower.propose(enqueue(b"2"), token=token)
        assert await drain(leader) == [b"1"]


async def test_the_leader_checks_the_token_of_its_own_client_when_it_admits_a_command(tmp_path):
    async with pair(tmp_path) as (_, leader, _follower):
        made = CreateToken("a" * 12, b"d" * 32, "worker", "default", [Grant("produce", "*")])
        await leader.propose(made)
        token = leader.stale().token(made.id)
        await asyncio.gather(leader.propose(RevokeToken(made.id)), leader.propose(enqueue(b"1"), token=token))
        with pytest.raises(TokenRefused):
            await leader.propose(enqueue(b"2"), token=token)
        assert await drain(leader) == [b"1"]


@pytest.mark.sweep
@pytest.mark.parametrize("is_forwarded", [False, True])
async def test_a_new_leader_applies_earlier_revocations_before_it_appends_a_command(tmp_path, is_forwarded):
    async with pair(tmp_path) as (_, leader, follower):
        made = CreateToken("a" * 12, b"d" * 32, "worker", "default", [Grant("produce", "*")])
        await leader.propose(made)
        token, applier = (await follower.read()).token(made.id), leader._applier
        applier._applied_term -= 1  # as after an election, until the next entry is applied
        held = (follower if is_forwarded else leader).propose(enqueue(b"1"), "worker", token)
        await until(lambda: "worker" in applier.proposals._queues)
        await leader.propose(RevokeToken(made.id))
        with pytest.raises(TokenRefused):
            await held
        assert await drain(leader) == []


async def test_a_leader_that_requires_tokens_takes_nothing_without_one(tmp_path):
    """The follower's own setting may differ."""
    async with pair(tmp_path, needs_token=True) as (_, leader, follower):
        for ask in (follower.propose(enqueue(b"1")), follower.remove("n3"), follower.digest()):
            with pytest.raises(TokenRefused):
                await ask
        assert await drain(leader) == []


async def test_refusals_of_the_leader_reach_the_client_of_a_follower(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        leader._disks.almost_full = MagicMock()
        leader._disks.refusal = Mock(return_value=DiskReserve("n3 has little free disk"))
        with pytest.raises(DiskReserve, match="n3"):
            await follower.propose(enqueue(b"1"))


@pytest.mark.sweep
async def test_a_command_that_fits_no_frame_is_refused_on_every_node(tmp_path, monkeypatch):
    monkeypatch.setattr(replica, "COMMAND_BYTES_MAX", 1000)
    async with pair(tmp_path) as (_, leader, follower):
        for node in (leader, follower):
            with pytest.raises(TooLarge):
                node.propose(enqueue(bytes(1000)))
        assert await drain(leader) == []


async def test_an_unreadable_command_never_enters_the_log(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        with pytest.raises(ReplicaError):
            await follower._applier.forwarder.propose(b"\x95\x01nonsense", 1, "", None)
        await follower.propose(enqueue(b"1"))
        assert await drain(leader) == [b"1"]


@pytest.mark.slow
async def test_each_command_through_followers_ends_once_when_leaders_die(tmp_path):
    """Every acknowledged message is stored once, and no refused message is stored."""
    async with replicas(tmp_path, 3) as cluster:
        done, refused, unknown = [], [], []

        async def produce(client):
            for number in range(150):
                body = b"%s-%d" % (client.encode(), number)
                replica = next((one for one in cluster.running.values() if not one._raft.is_leader), None)
                try:
                    async with asyncio.timeout(20):
                        await replica.propose(enqueue(body), client)
                except OutcomeUnknown:
                    unknown.append(body)
                except ReplicaError:
                    refused.append(body)
                    await asyncio.sleep(0.01)
                else:
                    done.append(body)

        producers = [asyncio.create_task(produce(f"c{number}")) for number in range(8)]
        for _ in range(3):
            there = len(done)
            await until(lambda there=there: len(done) > there + 50 or all(one.done() for one in producers))
            leader = await cluster.leader()
            name = leader.config.node_id
            await cluster.kill(name)
            await cluster.start(name)
        await asyncio.gather(*producers)
        stored = await drain(await cluster.leader())
        assert len(set(stored)) == len(stored)
        assert set(done) <= set(stored)
        assert not set(refused) & set(stored)
        assert len(done) + len(refused) + len(unknown) == 8 * 150


@pytest.mark.sweep
async def test_a_restarted_follower_gets_no_answers_to_commands_of_its_earlier_process(tmp_path):
    async with pair(tmp_path) as (cluster, leader, follower):
        batch, leader._applier._append_entry = leader._applier._append_entry, lambda _clocks: None
        lost = follower.propose(enqueue(b"1", b"2", b"3"))
        await until(lambda: wait_at(leader) == 1)
        await cluster.kill("n2")
        with pytest.raises(OutcomeUnknown):
            await lost
        again = await cluster.start("n2")
        await until(again.accepts_commands)
        own = again.propose(enqueue(b"4"))
        await until(lambda: wait_at(leader) == 2)
        leader._applier._append_entry = batch
        assert len((await own).reply.messages()) == 1
        assert await drain(leader) == [b"1", b"2", b"3", b"4"]


async def test_commands_that_come_again_after_a_loss_are_applied_once(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        taken, take = [], leader._applier.forward_handler.on_commands
        leader._applier.forward_handler.on_commands = lambda *arguments: (taken.append(arguments), take(*arguments))
        await follower.propose(enqueue(b"1"))
        leader._applier.forward_handler.on_disconnected("n2")
        take(*taken[0])
        await follower.propose(enqueue(b"2"))
        assert await drain(leader) == [b"1", b"2"]


@pytest.mark.sweep
async def test_a_leader_refuses_no_command_that_another_leader_has_taken(tmp_path):
    async with pair(tmp_path) as (cluster, leader, follower):
        await follower.propose(enqueue(b"0"))
        for source, target in (("n1", "n3"), ("n3", "n1")):
            assert await cluster.running[source].transfer(target) == target
            await until(lambda target=target: follower.status().leader == target and follower.accepts_commands())
            if target == "n3":
                for number in range(1, 5):
                    await follower.propose(enqueue(b"%d" % number))
        refused, refuse = [], leader._applier.forward_handler.refuse
        leader._applier.forward_handler.refuse = lambda *arguments: (refused.append(arguments), refuse(*arguments))
        await follower.propose(enqueue(b"5"))
        assert refused == []
        assert await drain(leader) == [b"%d" % number for number in range(6)]


@pytest.mark.sweep
@pytest.mark.parametrize("first", [1, 1 << 60])
async def test_a_last_frame_of_a_dead_process_says_nothing_about_the_next_one(tmp_path, first):
    async with pair(tmp_path) as (cluster, leader, follower):
        await follower.propose(enqueue(b"1"))
        await cluster.kill("n2")
        number = follower._applier.forwarder._next_number
        late = {
            "type": "commands",
            "first": number,
            "seen": 0,
            "commands": [(commands.encode(enqueue(b"2")), 1, "", "", b"")],
        }
        leader._applier.forward_handler.on_commands("n2", late, leader._applier.machine)
        again = await cluster.start("n2")
        again._applier.forwarder._next_number = first
        await until(again.accepts_commands)
        async with asyncio.timeout(20):
            await again.propose(enqueue(b"3"))


@pytest.mark.sweep
async def test_a_restarted_follower_takes_no_answer_to_a_question_of_its_earlier_process(tmp_path):
    async with pair(tmp_path) as (cluster, _, follower):
        await follower.read()
        asked = follower._applier.forwarder._read_request_number
        await cluster.kill("n2")
        again = await cluster.start("n2")
        await until(again.accepts_commands)
        read = again.read()
        again._applier.forwarder._flush()
        again._applier.forwarder.on_read_index({"number": asked, "index": 0})
        assert again._applier.forwarder._requested_reads == [read]
        assert (await read).ready(QUEUE) == 0


async def test_a_command_ends_when_the_connection_is_lost_and_back_within_one_commit(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        commit, withheld = follower.writer.submit, []
        follower.writer.submit = lambda *arguments: withheld.append(arguments)
        await leader.propose(enqueue(b"1"))
        await until(lambda: withheld)
        take, leader._applier.forward_handler.on_commands = leader._applier.forward_handler.on_commands, lambda *_: None
        lost = follower.propose(enqueue(b"2"))
        await until(lambda: not follower._applier.forwarder._unsent)
        peers = follower._members.peers
        peers.disconnect(peers.peer("n1"))
        await until(lambda: "connected" in [message["type"] for _, message in follower._inbox])
        leader._applier.forward_handler.on_commands, follower.writer.submit = take, commit
        for arguments in withheld:
            commit(*arguments)
        with pytest.raises(OutcomeUnknown):
            async with asyncio.timeout(20):
                await lost


async def test_a_leader_that_only_seemed_silent_still_answers(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        batch, leader._applier._append_entry = leader._applier._append_entry, lambda _clocks: None
        asked = follower.propose(enqueue(b"1"))
        await until(lambda: wait_at(leader) == 1)
        follow = follower._applier.forwarder.on_leader_change = Mock(wraps=follower._applier.forwarder.on_leader_change)

        def was_followed_again():
            if not follow.mock_calls:  # a heartbeat in the same step would hide the silence
                follower._raft._start_prevote()
                follower._schedule()
            return [call.args[0] for call in follow.mock_calls][:2] == [None, "n1"]

        await until(was_followed_again)
        leader._applier._append_entry = batch
        async with asyncio.timeout(20):
            assert len((await asked).reply.messages()) == 1


async def test_a_follower_whose_disk_hangs_turns_reads_away_and_is_not_ready(tmp_path):
    clocks = {}
    async with pair(tmp_path, monotonic=lambda name: steady() + clocks.get(name, 0.0)) as (_, leader, follower):
        commit, withheld = follower.writer.submit, []
        follower.writer.submit = lambda *arguments: withheld.append(arguments)
        await leader.propose(enqueue(b"1"))
        await until(lambda: withheld)
        clocks["n2"] = follower.config.slow_commit + 0.5
        with pytest.raises(NotLeader):
            async with asyncio.timeout(20):
                await follower.read()
        assert not follower.status().ready
        follower.writer.submit = commit
        for arguments in withheld:
            commit(*arguments)
        await until(lambda: follower.status().ready)
        assert (await follower.read()).ready(QUEUE) == 1


async def test_the_leader_answers_for_a_follower_whose_disk_stands_still(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        commit, withheld = follower.writer.submit, []
        follower.writer.submit = lambda *arguments: withheld.append(arguments)
        async with asyncio.timeout(20):
            await follower.propose(enqueue(b"1"))
            leased = await follower.propose(lease())
        assert [message_format.unpack_message(one.data).body for one in leased.details] == [b"1"]
        follower.writer.submit = commit
        for arguments in withheld:
            commit(*arguments)
        assert await drain(leader) == []


@asynccontextmanager
async def standstill(leader, follower):
    """The follower's disk stands still within the block, so it applies nothing."""
    commit, withheld = follower.writer.submit, []
    follower.writer.submit = lambda *arguments: withheld.append(arguments)
    await leader.propose(enqueue(b"1"))
    await until(lambda: withheld)
    try:
        yield
    finally:
        follower.writer.submit = commit
        for arguments in withheld:
            commit(*arguments)


@pytest.mark.sweep
async def test_leases_for_a_slow_follower_fit_frames_however_many_share_an_entry(tmp_path, monkeypatch):
    async with pair(tmp_path) as (_, leader, follower):
        for _ in range(12):
            await leader.propose(enqueue(*[bytes(100_000)] * 4))
        monkeypatch.setattr(wire, "FRAME_BYTES_MAX", 2_500_000)
        async with standstill(leader, follower), asyncio.timeout(20):
            leased = await asyncio.gather(*(follower.propose(lease(4)) for _ in range(12)))
        assert [len(one.details) for one in leased] == [4] * 12


@pytest.fixture
def full(monkeypatch):
    """The connections to followers have no room for replies."""

    def send(peers, nodes, message, **lane):
        return [] if message["type"] == "outcomes" and message["replies"] else sends(peers, nodes, message, **lane)

    sends = Peers.send
    monkeypatch.setattr(Peers, "send", send)


@pytest.mark.usefixtures("full")
async def test_a_follower_without_room_for_a_reply_answers_when_it_applies_the_entry(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        async with standstill(leader, follower):
            leased = follower.propose(lease())
            await until(lambda: leader._applier.forward_handler.outcomes._omitted["n2"])
        async with asyncio.timeout(20):
            assert len((await leased).details) == 1


@pytest.mark.usefixtures("full")
async def test_the_outcome_is_unknown_if_a_follower_gets_neither_the_reply_nor_the_entry(tmp_path, monkeypatch):
    monkeypatch.setattr(outcome_sender, "ENTRY_TIMEOUT_SECONDS", 0.0)
    async with pair(tmp_path) as (_, leader, follower), standstill(leader, follower), asyncio.timeout(20):
        with pytest.raises(OutcomeUnknown, match="too slow"):
            await follower.propose(lease())


async def test_followers_pass_changes_of_the_cluster_on(tmp_path):
    async with pair(tmp_path) as (_, leader, follower):
        index, digests = await follower.digest()
        assert index <= leader.status().last_index
        assert len(set(digests.values())) == 1
        assert await follower.transfer("n3") == "n3"
        await until(lambda: follower.status().leader == "n3")
        while "n3" in [peer.id for peer in follower.status().peers]:
            with suppress(ChangeUnderway):  # the new leader has just begun
                await follower.remove("n3")


async def test_a_follower_counts_the_plain_size_of_leased_messages(tmp_path):
    async with pair(tmp_path) as (_, _leader, follower):
        command = enqueue(bytes(100_000))
        command.parts[0].blob = message_format.compress_blob(command.parts[0].blob)
        await follower.propose(command)
        assert (await follower.propose(lease(1))).size == len(message_format.pack_message(bytes(100_000)))
