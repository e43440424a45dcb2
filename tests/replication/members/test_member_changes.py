"""The steps from one configuration to the next, and whole replicas that join, leave and are replaced."""

import asyncio
import shutil
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from raftq.replication.raft.follower import Diverged
from raftq.replication.raft.membership import (
    Configuration,
    Folder,
    Member,
    Memberships,
    add_member,
    bootstrap,
    decode_base,
    next_step,
    remove_member,
)
from raftq.replication.raft_replica import RaftReplica
from raftq.replication.replica import ChangeRefused, ChangeUnderway, Excluded, NotLeader
from tests.replication.replicas import Replicas, enqueue, free_addresses, replicas
from tests.support.waiting import until

THREE = bootstrap({"n1": "h:1", "n2": "h:2", "n3": "h:3"})
ALL = ["n1", "n2", "n3"]


def step(now: Configuration, *, live: list[str], caught_up: bool = True, **uuids: str) -> Configuration | None:
    return next_step(now, uuids=uuids, live=live, caught_up=lambda _node: caught_up)


def test_a_node_is_added_as_a_learner_and_promoted_when_it_has_caught_up() -> None:
    now = add_member(THREE, "n4", "h:4", None, ALL)
    assert now.voters == THREE.voters
    assert step(now, live=[*ALL, "n4"], caught_up=False, n4="u4") == now.with_member("n4", Member("h:4", False, "u4"))
    now = now.with_member("n4", Member("h:4", False, "u4"))
    assert step(now, live=[*ALL, "n4"], caught_up=False) is None
    assert step(now, live=ALL) is None
    promoted = step(now, live=[*ALL, "n4"])
    assert promoted is not None
    assert promoted.voters == ("n1", "n2", "n3", "n4")


def test_each_step_of_a_replacement_changes_one_voter() -> None:
    now: Configuration | None = add_member(THREE, "n4", "h:4", "n3", ["n1", "n2"])
    seen = []
    while now is not None:
        seen.append(now.voters)
        now = step(now, live=["n1", "n2", "n4"], n1="u1", n2="u2", n4="u4")
    assert list(dict.fromkeys(seen)) == [("n1", "n2", "n3"), ("n1", "n2", "n3", "n4"), ("n1", "n2", "n4")]
    assert all(len(set(one) ^ set(other)) <= 1 for one, other in pairwise(seen))


def test_a_node_with_a_new_folder_becomes_a_learner_without_a_uuid() -> None:
    now = THREE.with_member("n3", Member("h:3", True, "old"))
    after = add_member(now, "n3", "h:9", "n3", ["n1", "n2"])
    assert after.members["n3"] == Member("h:9", voter=False, void="old")
    assert after.voters == ("n1", "n2")
    assert step(after, live=ALL, n1="u1", n2="u2", n3="old") == step(after, live=ALL, n1="u1", n2="u2")
    replacing = add_member(THREE, "n4", "h:4", "n1", ALL)
    assert add_member(replacing, "n4", "h:5", "n4", ALL).members["n4"].replaces == "n1"  # it still replaces n1
    noted = step(after, live=ALL, n3="new")
    assert noted is not None
    assert noted.members["n3"] == Member("h:9", voter=False, uuid="new")


@pytest.mark.parametrize(
    ("node", "address", "replaces", "live", "reason"),
    [
        ("n3", "h:3", None, ALL, "n3 is a member already"),
        ("n4", "h:2", None, ALL, "h:2 is the peer address of n2"),
        ("n4", "h:4", "n9", ALL, "n9 is not a member"),
        ("n3", "h:3", "n3", ["n1", "n3"], "only 1 answer, and writes need 2: bring back n2 first"),
    ],
)
def test_an_invalid_addition_is_refused(
    node: str, address: str, replaces: str | None, live: list[str], reason: str
) -> None:
    with pytest.raises(ChangeRefused, match=reason):
        add_member(THREE, node, address, replaces, live)


def test_a_second_learner_waits_for_the_first() -> None:
    with pytest.raises(ChangeRefused, match="n4 is still catching up"):
        add_member(add_member(THREE, "n4", "h:4", None, ALL), "n5", "h:5", None, ALL)


def test_a_change_that_would_lose_the_majority_is_refused() -> None:
    with pytest.raises(ChangeRefused, match=r"\(n1, n3\) only 1 answer"):
        remove_member(THREE, "n2", ["n1", "n2"])
    assert remove_member(THREE, "n2", ["n1", "n3"]).voters == ("n1", "n3")
    with pytest.raises(ChangeRefused, match="n1 is the only voter"):
        remove_member(bootstrap({"n1": "h:1"}), "n1", ["n1"])
    with pytest.raises(ChangeRefused, match="n9 is not a member"):
        remove_member(THREE, "n9", ALL)


def test_a_promotion_that_would_lose_the_majority_waits() -> None:
    """One of three nodes is dead and another does not answer: four voters would have no majority."""
    now = THREE.with_member("n4", Member("h:4", False, "u4"))
    assert step(now, live=["n1", "n4"]) is None


def test_truncated_configurations_are_undone_and_applied_ones_stay() -> None:
    one, two = THREE.without("n3"), bootstrap({"n1": "h:1"})
    found = Memberships((0, THREE))
    found.push(5, one)
    found.push(8, two)
    assert (found.index, found.current, found.base) == (8, two, THREE)
    found.truncate(8)
    assert (found.index, found.current) == (5, one)
    found.advance_base(4)
    assert (found.base, found.dirty) == (THREE, False)
    found.advance_base(5)
    assert (found.base, found.dirty) == (one, True)
    assert decode_base(found.encode()) == (5, one)


def test_a_voter_keeps_voting_until_its_removal_is_committed() -> None:
    found = Memberships((3, THREE))
    found.push(9, THREE.without("n3"))
    assert found.may_campaign("n3", Folder(THREE.members["n3"].uuid), 8)
    assert not found.may_campaign("n3", Folder(THREE.members["n3"].uuid), 9)


# Whole replicas


async def join(cluster: Replicas, name: str) -> RaftReplica:
    cluster.voters.setdefault(name, free_addresses(1)[0])
    return await cluster.start(name, join=True)


def voters(replica: RaftReplica) -> list[str]:
    return [peer.id for peer in replica.status().peers if peer.voter]


async def on_leader(cluster: Replicas, change: Any) -> RaftReplica:
    """Ask one leader after the other until one accepts."""
    async with asyncio.timeout(20):
        while True:
            leader = await cluster.leader()
            try:
                await change(leader)
            except (NotLeader, ChangeRefused) as error:
                if isinstance(error, ChangeRefused) and not isinstance(error, ChangeUnderway):
                    raise
                await asyncio.sleep(0.02)
            else:
                return leader


@pytest.mark.sweep
async def test_a_node_joins_catches_up_and_votes(tmp_path: Path) -> None:
    """Connections open and close often here. Two nodes must not keep ending each other's new connection because of
    late news about an old one."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        for number in range(50):
            await leader.propose(enqueue(str(number).encode()))
        await join(cluster, "n4")
        await on_leader(cluster, lambda leader: leader.add("n4", cluster.voters["n4"]))
        await until(lambda: voters(cluster.running["n4"]) == ["n1", "n2", "n3", "n4"])
        leader = await cluster.leader()
        index, found = await leader.digest()
        assert set(found) == {"n1", "n2", "n3", "n4"}
        assert len(set(found.values())) == 1
        assert None not in found.values(), (index, found)


@pytest.mark.sweep
async def test_a_node_that_waits_to_be_added_does_not_disturb_the_cluster(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        term = leader.status().term
        joiner = await join(cluster, "n4")
        await asyncio.sleep(2 * leader.config.timing.election_max)  # there is no condition to wait for
        assert (leader.status().role, leader.status().term) == ("leader", term)
        assert (joiner.status().leader, joiner.status().peers) == (None, [])


@pytest.mark.sweep
async def test_a_dead_node_is_replaced_while_the_cluster_works(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        dead = next(name for name in cluster.running if name != leader.config.node_id)
        await until(lambda: all(member.uuid for member in leader._raft.configuration.members.values()))
        await cluster.kill(dead)
        await join(cluster, "n4")
        await on_leader(cluster, lambda leader: leader.add("n4", cluster.voters["n4"], replaces=dead))
        rest = sorted({"n1", "n2", "n3", "n4"} - {dead})
        await until(lambda: all(voters(replica) == rest for replica in cluster.running.values()))
        # With its old folder it learns that it is not a member any more.
        await cluster.start(dead)
        await until(lambda: dead in cluster.fatal)
        error = cluster.fatal.pop(dead)
        assert isinstance(error, Excluded)
        assert "removed" in str(error)


@pytest.mark.sweep
async def test_a_removed_leader_hands_over_first_and_then_ends(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        first = await cluster.leader()
        name = first.config.node_id
        await until(lambda: all(member.uuid for member in first._raft.configuration.members.values()))
        with pytest.raises(NotLeader):
            await first.remove(name)
        leader = await on_leader(cluster, lambda leader: leader.remove(name))
        assert leader is not first
        await until(lambda: name in cluster.fatal)
        assert isinstance(cluster.fatal.pop(name), Excluded)
        await leader.propose(enqueue(b"1"))
        assert voters(leader) == sorted({"n1", "n2", "n3"} - {name})


async def test_a_leader_that_gets_a_new_folder_hands_over_first(tmp_path: Path) -> None:
    """Otherwise its followers would disconnect it before they confirm the change, and pending commands would have no
    outcome."""
    async with replicas(tmp_path) as cluster:
        first = await cluster.leader()
        name = first.config.node_id
        await until(lambda: all(member.uuid for member in first._raft.configuration.members.values()))
        with pytest.raises(NotLeader):
            await first.add(name, cluster.voters[name], replaces=name)
        assert first._raft.configuration.voters == ("n1", "n2", "n3")
        leader = await on_leader(cluster, lambda leader: leader.add(name, cluster.voters[name], replaces=name))
        assert leader is not first
        await until(lambda: name in cluster.fatal)
        assert isinstance(cluster.fatal.pop(name), Excluded)
        assert voters(leader) == sorted({"n1", "n2", "n3"} - {name})


@pytest.mark.sweep
async def test_a_node_with_an_emptied_folder_ends_and_returns_as_a_learner(tmp_path: Path) -> None:
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        name = next(name for name in cluster.running if name != leader.config.node_id)
        await until(lambda: all(member.uuid for member in leader._raft.configuration.members.values()))
        await leader.propose(enqueue(b"1"))
        await cluster.kill(name)
        shutil.rmtree(tmp_path / name)
        await cluster.start(name, node_uuid="another")
        await until(lambda: name in cluster.fatal)
        error = cluster.fatal.pop(name)
        assert isinstance(error, Excluded)
        assert "another data folder" in str(error)
        await cluster.kill(name)
        with pytest.raises(Excluded):
            await cluster.start(name, node_uuid="another")
        shutil.rmtree(tmp_path / name)
        await on_leader(cluster, lambda leader: leader.add(name, cluster.voters[name], replaces=name))
        await cluster.start(name, node_uuid="third", join=True)
        await until(lambda: all(voters(replica) == ALL for replica in cluster.running.values()))
        await (await cluster.leader()).propose(enqueue(b"2"))


@pytest.mark.sweep
async def test_a_former_leader_with_an_old_copy_of_its_folder_is_refused(tmp_path: Path) -> None:
    """Followers must know how far the log of their leader went."""
    async with replicas(tmp_path) as cluster:
        first = (await cluster.leader()).config.node_id
        await on_leader(cluster, lambda leader: leader.propose(enqueue(b"1")))
        await cluster.kill(first)
        shutil.copytree(tmp_path / first, tmp_path / "copy")
        await cluster.start(first)
        await until(lambda: cluster.running[first].status().leader is not None)
        await on_leader(cluster, lambda leader: leader.transfer(first))
        await until(lambda: cluster.running[first].status().ready)
        committed = await cluster.running[first].propose(enqueue(b"2"))
        others = [replica for name, replica in cluster.running.items() if name != first]
        await until(lambda: all(replica._roster.get(first).match >= committed.index for replica in others))
        await cluster.kill(first)
        shutil.rmtree(tmp_path / first)
        (tmp_path / "copy").rename(tmp_path / first)
        await cluster.start(first)
        await until(lambda: first in cluster.fatal)
        assert "Restore its newest folder" in str(cluster.fatal.pop(first))


@pytest.mark.sweep
async def test_a_returning_follower_follows_a_leader_that_it_does_not_know(tmp_path: Path) -> None:
    """n4 and n5 replace n1 and n2 while n3 is down: n3 knows only members that are gone."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        sleeper = next(name for name in cluster.running if name != leader.config.node_id)
        await until(lambda: all(member.uuid for member in leader._raft.configuration.members.values()))
        await cluster.kill(sleeper)
        gone = [name for name in ALL if name != sleeper]
        for number, old in enumerate(gone, 4):
            await join(cluster, f"n{number}")
            await on_leader(
                cluster, lambda leader, new=f"n{number}", old=old: leader.add(new, cluster.voters[new], replaces=old)
            )
            rest = sorted({*ALL, "n4", *([f"n{number}"])} - set(gone[: number - 3]))
            await until(
                lambda rest=rest: (
                    voters(max(cluster.running.values(), key=lambda replica: replica.status().commit_index)) == rest
                )  # type: ignore[misc]
            )
            await until(lambda old=old: old in cluster.fatal)  # type: ignore[misc]
            cluster.fatal.pop(old)
            await cluster.kill(old)
        await cluster.start(sleeper)
        await until(lambda: voters(cluster.running[sleeper]) == sorted([sleeper, "n4", "n5"]))
        await (await cluster.leader()).propose(enqueue(b"1"))


@pytest.mark.sweep
async def test_a_node_that_started_a_cluster_of_its_own_cannot_join(tmp_path: Path) -> None:
    """It was started without `join` and then added. It would keep its own committed entries, and vote."""
    async with replicas(tmp_path) as cluster:
        cluster.voters["n4"] = free_addresses(1)[0]
        leader = await cluster.leader()
        alone = await cluster.start("n4", members={"n4": cluster.voters["n4"]})
        await until(lambda: alone.status().role == "leader" and alone.status().ready)
        for _ in range(5):
            await alone.propose(enqueue(b"alone"))
        for _ in range(15):
            await leader.propose(enqueue(b"together"))
        await leader.transfer()
        await on_leader(cluster, lambda _leader: _term_of_its_own(cluster).add("n4", cluster.voters["n4"]))
        leader = _term_of_its_own(cluster)
        told: list[str] = []
        leader._peers.log = lambda _event, who, reason: told.append(reason)  # type: ignore[method-assign]
        await until(lambda: any("took part before" in reason for reason in told))
        assert not leader._peers.reachable("n4")
        assert "n4" not in leader._raft.voters
        # With an empty folder it joins.
        await cluster.kill("n4")
        shutil.rmtree(tmp_path / "n4")
        await cluster.start("n4", node_uuid="new", join=True)
        await until(lambda: voters(cluster.running["n4"]) == ["n1", "n2", "n3", "n4"])
        _, found = await (await cluster.leader()).digest()
        assert len(set(found.values())) == 1


def _term_of_its_own(cluster: Replicas) -> RaftReplica:
    """Return the leader of the three nodes."""
    found = [cluster.running[name] for name in ALL if cluster.running[name].status().role == "leader"]
    return max(found, key=lambda replica: replica.status().term)


async def test_a_disconnected_voter_does_not_count_as_answering(tmp_path: Path) -> None:
    """It echoed a round recently, but without it the two that would remain could not commit the removal."""
    async with replicas(tmp_path) as cluster:
        leader = await cluster.leader()
        await until(lambda: all(member.uuid for member in leader._raft.configuration.members.values()))
        dead, other = (name for name in ALL if name != leader.config.node_id)
        await cluster.kill(dead)
        await until(lambda: not leader._peers.reachable(dead))
        with pytest.raises(ChangeRefused, match=f"bring back {dead} first"):
            await leader.remove(other)
        await leader.propose(enqueue(b"1"))


async def change_members(replica: RaftReplica) -> None:
    """Give the configuration of `replica` a higher index, with the same members."""
    await until(lambda: replica.status().ready)
    await replica.propose(enqueue(b"1"))
    await when_possible(lambda: replica.add("n9", free_addresses(1)[0]))
    await until(lambda: "n9" in replica._raft.configuration.members)
    await when_possible(lambda: replica.remove("n9"))
    await until(lambda: "n9" not in replica._raft.configuration.members)


async def when_possible(change: Any) -> None:
    async with asyncio.timeout(20):
        while True:
            try:
                await change()
            except ChangeUnderway:
                await asyncio.sleep(0.01)
            else:
                return


@pytest.mark.sweep
async def test_a_node_started_alone_by_mistake_does_not_end_a_working_cluster(tmp_path: Path) -> None:
    cluster = Replicas(tmp_path)
    try:
        alone = {"n3": cluster.voters["n3"]}
        await change_members(await cluster.start("n3", members=alone))
        await cluster.kill("n3")
        both = [await cluster.start(name) for name in ("n1", "n2")]
        await (await cluster.leader()).propose(enqueue(b"kept"))
        await cluster.start("n3", members=alone)
        await until(lambda: all(replica._members.self_exclusion._refused_by == {"n3"} for replica in both))
        assert not cluster.fatal, cluster.fatal
        leader = await cluster.leader()
        await leader.propose(enqueue(b"more"))
        assert not cluster.fatal, cluster.fatal
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


@pytest.mark.sweep
async def test_a_node_started_alone_by_mistake_ends_when_another_leader_appends(tmp_path: Path) -> None:
    """Its own entries may have the same terms and indexes: it would keep them, and vote."""
    cluster = Replicas(tmp_path)
    try:
        alone = {"n3": cluster.voters["n3"]}
        replica = await cluster.start("n3", members=alone)
        await until(lambda: replica.status().ready)
        await cluster.kill("n3")
        for name in ("n1", "n2"):
            await cluster.start(name)
        leader = await cluster.leader()
        for _ in range(2):  # so that its configuration is newer than that of n3
            await change_members(leader)
        await cluster.start("n3", members=alone)
        await until(lambda: "n3" in cluster.fatal)
        assert isinstance(cluster.fatal["n3"], Diverged)
        assert "began with other `members`" in str(cluster.fatal["n3"])
        await leader.propose(enqueue(b"more"))
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


async def test_the_first_node_stops_if_it_founds_its_grown_cluster_again(tmp_path: Path) -> None:
    async with replicas(tmp_path, 1) as cluster:
        first, alone = await cluster.leader(), dict(cluster.voters)
        second = await join(cluster, "n2")
        await first.add("n2", cluster.voters["n2"])
        await until(second.has_rejoined)
        await cluster.kill("n1")
        (tmp_path / "n1").rename(tmp_path / "lost")
        await cluster.start("n1", node_uuid="new", members=alone)
        await until(lambda: "n1" in cluster.fatal)
        assert "has started a second cluster" in str(cluster.fatal.pop("n1"))
        assert not cluster.fatal
