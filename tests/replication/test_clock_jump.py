"""Cluster time keeps its pace when the clocks of a running cluster jump ahead by more than a week."""

from pathlib import Path

import pytest

from raftq.replication.entries import Clocks
from raftq.replication.raft.clock_jump import ClockJump
from raftq.replication.raft.cluster_clock import ClusterClock
from tests.replication.raft.helpers import Hands, wall_ms
from tests.replication.replicas import enqueue, replicas, wall_time
from tests.support.waiting import until

DAY, YEAR = 86_400, 365 * 86_400


def leader(hands: Hands, last_ms: int = 0, stored_seconds: int = 0) -> ClusterClock:
    """Return the clock of a single node that has just started."""
    jump = ClockJump(lambda: hands.monotonic, stored_seconds * 1000)
    clock = ClusterClock(lambda: hands.monotonic, lambda: hands.wall, jump=jump)
    clock.on_elected(Clocks(0, last_ms), quorum=1)
    assert clock.now()
    return clock


def time_of(clock: ClusterClock) -> int:
    now = clock.now()
    assert now is not None
    return now.wall_ms


def test_a_jump_of_more_than_a_week_is_not_followed_and_ends_when_the_clocks_return() -> None:
    hands = Hands()
    clock, began_ms = leader(hands), wall_ms(hands)
    hands.wall += 8 * DAY
    assert clock.wall_ms(Clocks(0, 0)) == began_ms  # even before the leader has looked
    assert (time_of(clock), clock.jump.ms, clock.jump.needs_entry) == (began_ms, 8 * DAY * 1000, True)
    hands.pass_(30 * DAY)
    assert time_of(clock) == began_ms + 30 * DAY * 1000
    assert (clock.for_followers()[1], clock.is_skewed) == (wall_ms(hands), False)
    hands.wall -= 8 * DAY
    assert (time_of(clock), clock.jump.ms) == (wall_ms(hands), 0)


def test_a_smaller_jump_and_a_start_after_a_long_shutdown_are_followed() -> None:
    hands = Hands()
    last_ms = wall_ms(hands)
    hands.wall += YEAR
    clock = leader(hands, last_ms)
    hands.wall += 6 * DAY
    assert (time_of(clock), clock.jump.ms) == (wall_ms(hands), 0)


def test_one_stopped_hardware_clock_after_a_long_shutdown_is_no_jump() -> None:
    hands = Hands()
    stopped_ms = wall_ms(hands)
    hands.wall += 30 * DAY
    started, follower = hands.clock(), hands.clock()
    started.on_elected(Clocks(1, stopped_ms), quorum=2)
    started.on_follower_time("b", stopped_ms, hands.monotonic, hands.monotonic)
    hands.pass_(5)
    follower.on_leader_time(time_of(started), 1)
    assert follower.jump.hint() == {}
    started.on_follower_time("c", wall_ms(hands), hands.monotonic, hands.monotonic)
    assert (time_of(started), started.jump.ms) == (wall_ms(hands), 0)


def test_the_correction_of_clocks_that_were_far_behind_is_no_jump() -> None:
    hands = Hands()
    hands.wall += 2 * YEAR
    clock = leader(hands, wall_ms(hands))
    hands.wall -= YEAR
    time_of(clock)
    hands.pass_(20 * DAY)
    hands.wall += YEAR
    assert (time_of(clock), clock.jump.ms) == (wall_ms(hands), 0)


def test_a_follower_that_is_elected_before_any_leader_saw_the_jump_does_not_follow_it() -> None:
    hands = Hands()
    clock, began_ms = hands.clock(), wall_ms(hands)
    clock.on_leader_time(began_ms, 1)
    hands.wall += YEAR
    clock.on_elected(Clocks(0, 0), quorum=1)
    assert time_of(clock) == began_ms


@pytest.mark.parametrize("survivor_ahead", [YEAR, 0])
def test_a_leader_that_has_just_started_learns_of_the_jump_from_the_last_voter_to_respond(survivor_ahead: int) -> None:
    hands = Hands()
    survivor, started, began_ms = hands.clock(), hands.clock(), wall_ms(hands)
    survivor.on_leader_time(began_ms, 1)
    hands.wall += YEAR
    started.on_elected(Clocks(0, began_ms), quorum=2)
    started.on_follower_time("restarted", wall_ms(hands), hands.monotonic, hands.monotonic)
    assert (started.now(), started.for_followers()) == (None, (0, 0))
    started.jump.on_hint(survivor.jump.hint()["steady"])
    started.on_follower_time("survivor", began_ms + survivor_ahead * 1000, hands.monotonic, hands.monotonic)
    assert time_of(started) == began_ms


@pytest.mark.parametrize(("clocks_ahead", "jump"), [(YEAR, YEAR), (0, 0)])
def test_after_a_restart_the_stored_jump_applies_and_the_downtime_counts(clocks_ahead: int, jump: int) -> None:
    hands = Hands()
    last_ms = wall_ms(hands)
    hands.wall += clocks_ahead + 3600
    clock = leader(hands, last_ms, stored_seconds=YEAR)
    assert (time_of(clock), clock.jump.ms) == (last_ms + 3_600_000, jump * 1000)


def test_a_node_that_missed_the_acceptance_does_not_undo_it() -> None:
    hands = Hands()
    hands.wall += 2 * YEAR
    clock = leader(hands, wall_ms(hands), stored_seconds=YEAR)
    assert (time_of(clock), clock.jump.ms) == (wall_ms(hands), 0)


@pytest.mark.slow
async def test_the_jump_survives_an_election_and_a_restart_until_an_operator_accepts_it(tmp_path: Path) -> None:
    ahead = 0

    async def stays_right() -> None:
        committed = await (await cluster.leader()).propose(enqueue(b"a"))
        assert committed.wall_ms / 1000 < wall_time() + DAY
        await until(lambda: all(replica.jump_ms() for replica in cluster.running.values()))

    async with replicas(tmp_path, wall=lambda _name: wall_time() + ahead) as cluster:
        first = await cluster.leader()
        await first.propose(enqueue(b"a"))
        ahead = YEAR
        await until(lambda: all(replica.jump_ms() for replica in cluster.running.values()))
        await cluster.kill((await cluster.leader()).config.node_id)
        await stays_right()
        for name in list(cluster.running):
            await cluster.kill(name)
        for name in cluster.voters:
            await cluster.start(name)
        await stays_right()
        current = await cluster.leader()
        await until(lambda: "jump" in [problem.kind for problem in current.status().troubles])
        follower = next(replica for replica in cluster.running.values() if replica is not current)
        assert await follower.accept_clocks() == pytest.approx(YEAR * 1000, abs=DAY * 1000)
        await until(lambda: not any(replica.jump_ms() for replica in cluster.running.values()))
        assert (await current.propose(enqueue(b"a"))).wall_ms / 1000 > wall_time() + YEAR - DAY
