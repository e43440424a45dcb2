"""A node replays any machine version, but serves only at that of the previous release or higher.

A new cluster has the newest version from its first command, and an upgrade waits for every member.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from structlog.testing import capture_logs

from raftq.queues.versions import VERSION_MAX
from raftq.replication import health_checks, maintenance
from raftq.replication.replica import NotLeader
from tests.replication.replicas import Replicas, enqueue, lease
from tests.support.waiting import until

#: Stands for `VERSION_MIN`, which equals `VERSION_MAX` until a release has a new rule.
FLOOR = VERSION_MAX - 1
THIS = {"version": "this", "machine_version": VERSION_MAX, "machine_version_min": FLOOR}
PREVIOUS = {"version": "previous", "machine_version": FLOOR, "machine_version_min": 0}
TOO_OLD = {"version": "0.1.0", "machine_version": FLOOR - 1, "machine_version_min": 0}


@asynccontextmanager
async def started(folder: Path, **releases: dict) -> AsyncIterator[Replicas]:
    """Start the named members of a cluster of three. The others stay absent."""
    cluster = Replicas(folder)
    try:
        for name, release in releases.items():
            await cluster.start(name, **release)
        yield cluster
    finally:
        for name in list(cluster.running):
            await cluster.kill(name)


async def at_version_1(cluster: Replicas) -> tuple[str, str]:
    """Start n1 and n2 as the previous release, store a message, and return the leader and the follower."""
    for name in ("n1", "n2"):
        node = await cluster.start(name, **PREVIOUS)
        node._applier.switch_version = lambda: None  # as a leader with a lower minimum does while a member is absent

    leader = await cluster.leader()
    await leader.propose(enqueue(b"old"))
    assert leader.stale().version == 1
    [follower] = cluster.running.keys() - {leader.config.node_id}
    return leader.config.node_id, follower


@pytest.mark.sweep
async def test_a_leader_raises_the_version_to_the_floor_without_an_absent_member(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with started(tmp_path) as cluster:
        await at_version_1(cluster)
        for name in ("n1", "n2"):
            await cluster.kill(name)
        for name in ("n1", "n2"):
            await cluster.start(name, **THIS)

        leader = await cluster.leader()
        assert (await leader.read()).version == FLOOR
        await until(lambda: leader.status().upgrade_waits_for == ["n3"])

        # The absent member may still run the previous release, and must be able to return.
        absent = await cluster.start("n3", **PREVIOUS)
        await until(lambda: absent.status().ready and absent.stale().version == FLOOR)
        assert not cluster.fatal
        assert (leader.status().machine_version, leader.status().upgrade_waits_for) == (FLOOR, ["n3"])

        # The switch does not wait for the next periodic check.
        monkeypatch.setattr(health_checks, "_CHECK_SECONDS", 3600)
        await cluster.kill("n3")
        await cluster.start("n3", **THIS)
        await until(lambda: leader.status().machine_version == VERSION_MAX)
        assert leader.status().upgrade_waits_for == []


async def test_a_new_cluster_has_the_newest_rules_from_its_first_command_without_an_absent_member(
    tmp_path: Path,
) -> None:
    async with started(tmp_path, n1=THIS, n2=THIS) as cluster:
        node = cluster.running["n1"]
        await until(node.accepts_commands)
        await node.propose(enqueue(b"first"))

        assert (await node.read()).version == VERSION_MAX
        assert node.status().upgrade_waits_for == []


@pytest.mark.sweep
async def test_a_new_cluster_keeps_the_rules_of_a_founder_of_the_previous_release(tmp_path: Path) -> None:
    async with started(tmp_path, n1=THIS, n2=PREVIOUS) as cluster:
        cluster.running["n2"]._raft._start_prevote = lambda: None
        leader = await cluster.leader()
        await leader.propose(enqueue(b"first"))

        assert leader.status().machine_version == FLOOR
        await until(lambda: leader.status().upgrade_waits_for == ["n2", "n3"])


@pytest.mark.sweep
async def test_a_follower_does_not_serve_under_a_leader_that_keeps_an_old_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "_TAKE_OVER_PROBABILITY", 0)
    async with started(tmp_path) as cluster:
        _, follower = await at_version_1(cluster)
        await cluster.kill(follower)
        upgraded = await cluster.start(follower, **THIS)
        upgraded._raft._start_prevote = lambda: None  # otherwise a slow machine could elect it
        await until(lambda: upgraded.status().leader is not None and upgraded._raft.caught_up)

        assert not upgraded.status().ready
        with pytest.raises(NotLeader):
            upgraded.propose(enqueue(b"new"))


@pytest.mark.sweep
async def test_a_follower_takes_over_from_a_leader_that_keeps_an_old_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(maintenance, "_TAKE_OVER_PROBABILITY", 1)
    async with started(tmp_path) as cluster:
        old_leader, follower = await at_version_1(cluster)
        await cluster.kill(follower)
        upgraded = await cluster.start(follower, **THIS)

        await until(lambda: upgraded.status().ready)
        assert (await upgraded.read()).version == FLOOR
        await until(lambda: cluster.running[old_leader].stale().version == FLOOR)
        assert len((await upgraded.propose(lease())).details) == 1


@pytest.mark.sweep
async def test_a_follower_serves_under_a_leader_of_the_previous_release_at_its_version(tmp_path: Path) -> None:
    async with started(tmp_path, n1=PREVIOUS, n2=PREVIOUS, n3=PREVIOUS) as cluster:
        await cluster.elect("n1")
        leader = await cluster.leader()
        follower = min(cluster.running.keys() - {leader.config.node_id})
        await cluster.kill(follower)
        upgraded = await cluster.start(follower, **THIS)

        await until(lambda: upgraded.status().ready)
        await upgraded.propose(enqueue(b"new"))
        assert not upgraded._members.leader_keeps_old_version()
        assert upgraded.stale().version == FLOOR


@pytest.mark.sweep
async def test_a_peer_that_is_too_old_is_refused_and_both_sides_log_why(tmp_path: Path) -> None:
    reason = "node n2 runs raftq 0.1.0, which is too old to run beside this"
    with capture_logs() as lines:
        async with started(tmp_path, n1=THIS, n2=TOO_OLD) as cluster:

            def events() -> set[str]:
                return {line["event"] for line in lines if reason in line.get("reason", "")}

            await until(lambda: events() == {"refused peer", "refused by peer"})
            assert not cluster.running["n1"]._peers.reachable("n2")
            assert not cluster.fatal

            # The refusal has excluded no folder.
            await cluster.kill("n2")
            await cluster.start("n2", **THIS)
            await (await cluster.leader()).propose(enqueue(b"new"))


@pytest.mark.sweep
async def test_empty_nodes_start_no_second_cluster_beside_a_refused_peer_with_data(tmp_path: Path) -> None:
    async with started(tmp_path / "old", n1=TOO_OLD, n2=TOO_OLD) as cluster:
        await (await cluster.leader()).propose(enqueue(b"old"))
        await until(lambda: cluster.running["n1"]._raft.caught_up or cluster.running["n1"]._raft.is_leader)
        await cluster.kill("n2")

        cluster.folder = tmp_path / "new"
        empty = await cluster.start("n3", **THIS, bootstrap_wait=3600)
        guard = empty._members._bootstrap_guard
        guard._absent_until = 0
        await until(lambda: not guard.is_allowed())
        assert not empty._peers.reachable("n1")
