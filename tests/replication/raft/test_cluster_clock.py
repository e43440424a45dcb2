"""Cluster time: lease time is the elapsed time of leaders, wall time the median of a majority of clocks."""

from random import Random

import pytest

from raftq.replication.entries import Clocks
from raftq.replication.raft.cluster_clock import FROZEN_SECONDS, ClusterClock
from tests.replication.raft.helpers import Hands, wall_ms


def test_there_is_no_time_before_a_majority_of_clocks_is_known() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    assert clock.now() is None
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    assert clock.now() == Clocks(0, wall_ms(hands))


def test_lease_time_continues_from_the_last_entry_whatever_the_wall_clock_does() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(5000, 0), quorum=1)
    hands.pass_(2)
    hands.wall += 3600
    now = clock.now()
    assert now is not None
    assert now.lease_ms == 7000


def test_wall_time_never_goes_back() -> None:
    hands = Hands()
    clock = hands.clock()
    last = wall_ms(hands, ahead_ms=500)
    clock.on_elected(Clocks(0, last), quorum=1)
    assert clock.now() == Clocks(0, last)
    hands.pass_(1)
    assert clock.now() == Clocks(1000, last + 500)
    clock.on_appended(Clocks(1000, last + 500))
    hands.wall -= 100
    assert clock.now() == Clocks(1000, last + 500)


def test_wall_time_runs_at_half_speed_until_corrected_clocks_have_caught_up() -> None:
    hands = Hands()
    clock = hands.clock()
    last = Clocks(0, wall_ms(hands, ahead_ms=10_000))
    clock.on_elected(last, quorum=1)
    assert clock.ahead_ms(last) == 10_000
    hands.pass_(6)
    assert clock.now() == Clocks(6000, last.wall_ms + 3000)
    assert (clock.wall_ms(last), clock.ahead_ms(last)) == (last.wall_ms + 3000, 7_000)
    hands.pass_(14)
    assert clock.now() == Clocks(20_000, wall_ms(hands))
    hands.pass_(1)
    assert clock.now() == Clocks(21_000, wall_ms(hands))
    assert clock.ahead_ms(last) == 0


def test_entries_that_come_each_millisecond_and_new_leaders_lose_no_time() -> None:
    hands = Hands()
    first = last = Clocks(7, wall_ms(hands, ahead_ms=3_600_000))
    for _ in range(10):
        clock = hands.clock()
        clock.on_elected(last, quorum=1)
        for _ in range(101):
            hands.pass_(0.001)
            now = clock.now()
            assert now is not None
            clock.on_appended(now)
            last = now
    assert last.lease_ms - first.lease_ms > 990  # a new leader drops a part of a millisecond
    assert last.wall_ms - first.wall_ms == last.lease_ms // 2 - first.lease_ms // 2


def test_clocks_that_were_ahead_while_nothing_was_written_leave_no_trace() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, wall_ms(hands)), quorum=1)
    hands.wall += 3600
    clock.now()
    hands.wall -= 3600
    assert clock.now() == Clocks(0, wall_ms(hands))


def test_a_follower_knows_how_far_cluster_time_is_ahead() -> None:
    hands = Hands()
    clock = hands.clock()
    last = Clocks(1000, wall_ms(hands, ahead_ms=10_000))
    clock.on_leader_time(wall_ms(hands), lease_ms=5000)
    assert clock.ahead_ms(last) == 12_000


def test_wall_time_is_the_median_and_one_wrong_clock_does_not_move_it() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands, 40), hands.monotonic, hands.monotonic)
    clock.on_follower_time("c", wall_ms(hands, 86_400_000), hands.monotonic, hands.monotonic)
    now = clock.now()
    assert now is not None
    assert now.wall_ms == wall_ms(hands, 40)
    assert not clock.is_skewed


def test_a_leader_whose_own_clock_is_wrong_learns_it_from_the_others() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands, -5000), hands.monotonic, hands.monotonic)
    clock.on_follower_time("c", wall_ms(hands, -5010), hands.monotonic, hands.monotonic)
    now = clock.now()
    assert now is not None
    assert now.wall_ms == wall_ms(hands, -5000)
    assert clock.is_skewed


def hear(hands: Hands, clock: ClusterClock, off_ms: int = 0) -> None:
    """Hear a leader for longer than delayed messages take to arrive."""
    for _ in range(12):
        hands.pass_(0.1)
        clock.on_leader_time(wall_ms(hands, off_ms), 0)


def test_a_follower_compares_its_clock_with_the_leaders_time() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_leader_time(0, 0)
    assert clock.offset_ms is None
    hear(hands, clock, 1500)
    assert clock.is_skewed
    hands.pass_(0.1)
    clock.on_leader_time(wall_ms(hands, 3), 0)
    assert not clock.is_skewed


def test_a_slow_answer_does_not_replace_a_fresh_measurement() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    clock.on_follower_time("b", wall_ms(hands, 9000), hands.monotonic - 3, hands.monotonic)
    assert not clock.is_skewed


def test_a_slow_answer_shows_that_a_clock_was_set_right() -> None:
    """Otherwise this clock and the next wrong one would together move the cluster's time."""
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    clock.on_follower_time("c", wall_ms(hands, ahead_ms=1_925_000), hands.monotonic, hands.monotonic)
    hands.pass_(0.5)
    for node in "bc":
        clock.on_follower_time(node, wall_ms(hands), hands.monotonic - 0.3, hands.monotonic)
    hands.wall += 185
    now = clock.now()
    assert now is not None
    assert abs(now.wall_ms - wall_ms(hands, ahead_ms=-185_000)) <= 300


def test_slow_answers_alone_do_not_make_a_right_clock_look_wrong() -> None:
    """On a busy machine an answer may arrive seconds after the follower read its clock."""
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    sent, read = hands.monotonic, wall_ms(hands)
    hands.pass_(6)
    clock.on_follower_time("b", read, sent, hands.monotonic)
    assert clock.now() == Clocks(6000, wall_ms(hands))
    assert not clock.is_skewed


def test_a_jump_of_the_leaders_wall_clock_does_not_move_cluster_time() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    clock.on_follower_time("c", wall_ms(hands), hands.monotonic, hands.monotonic)
    before = wall_ms(hands)
    hands.wall += 5
    now = clock.now()
    assert now is not None
    assert now.wall_ms == before
    assert clock.is_skewed


def test_the_lower_of_two_clocks_counts() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands, 5000), hands.monotonic, hands.monotonic)
    now = clock.now()
    assert now is not None
    assert now.wall_ms == wall_ms(hands)
    assert not clock.is_skewed


def test_an_old_comparison_of_clocks_does_not_keep_a_node_from_leading() -> None:
    hands = Hands()
    clock = hands.clock()
    hear(hands, clock, 1500)
    assert clock.is_skewed
    hands.pass_(4)
    assert clock.is_skewed
    hands.pass_(2)
    assert not clock.is_skewed


def test_one_delayed_message_does_not_keep_a_node_from_leading() -> None:
    """Otherwise a follower would not campaign for five seconds after its leader died."""
    hands = Hands()
    clock = hands.clock()
    clock.on_leader_time(wall_ms(hands), 0)
    late = wall_ms(hands)
    hands.pass_(2)
    clock.on_leader_time(late, 0)
    assert not clock.is_skewed
    hands.wall += 2
    hear(hands, clock, -2000)
    assert clock.is_skewed


def test_an_old_best_comparison_is_replaced_by_a_recent_good_one() -> None:
    """Not by the next one, which may have been delayed."""
    hands = Hands()
    clock = hands.clock()
    hear(hands, clock)
    for _ in range(9):
        hands.pass_(0.4)
        clock.on_leader_time(wall_ms(hands, -50), 0)
    late = wall_ms(hands, -50)
    hands.pass_(1.5)
    clock.on_leader_time(late, 0)
    assert not clock.is_skewed


def test_delayed_messages_after_a_silence_do_not_keep_a_node_from_leading() -> None:
    """After five seconds of silence there is no better comparison."""
    hands = Hands()
    clock = hands.clock()
    hear(hands, clock)
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    said = [wall_ms(hands, ms) for ms in (0, 100, 200)]
    hands.pass_(7)
    assert clock.now() is not None
    for late in said:
        clock.on_leader_time(late, 0)
    assert not clock.is_skewed
    hear(hands, clock, -3_000)
    assert clock.is_skewed


def test_a_leader_tells_no_time_while_messages_wait_on_a_full_link() -> None:
    """Each of them would come seconds late, so that no comparison shows that the follower's clock is right."""
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    assert clock.now() is not None
    assert clock.for_followers()[1] == wall_ms(hands)
    sent = hands.monotonic
    hands.pass_(1.5)
    clock.on_follower_time("b", wall_ms(hands, -700), sent, hands.monotonic)
    assert clock.for_followers()[1] == 0
    hands.pass_(1.1)
    assert clock.for_followers()[1] == clock.median_ms() > 0


def test_followers_get_the_median_even_if_cluster_time_is_ahead() -> None:
    """All clocks were an hour ahead for a while. By the time in entries every follower would find its own clock
    wrong."""
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, wall_ms(hands, 3_600_000)), quorum=2)
    assert clock.median_ms() == 0
    clock.on_follower_time("b", wall_ms(hands), hands.monotonic, hands.monotonic)
    now = clock.now()
    assert now is not None
    assert now.wall_ms == wall_ms(hands, 3_600_000)
    assert clock.median_ms() == wall_ms(hands)


def test_lease_time_continues_from_what_the_last_leader_told() -> None:
    """Without entries and with a new leader every 20 seconds, a lease of 30 seconds must still expire."""
    hands = Hands()
    clock = hands.clock()
    clock.on_leader_time(wall_ms(hands), 20_000)
    clock.on_elected(Clocks(5000, 0), quorum=1)
    hands.pass_(1)
    now = clock.now()
    assert now is not None
    assert now.lease_ms == 21_000


def test_leadership_goes_to_a_node_whose_clock_is_right() -> None:
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=2)
    clock.on_follower_time("b", wall_ms(hands, -5000), hands.monotonic, hands.monotonic)
    clock.on_follower_time("c", wall_ms(hands, -10_000), hands.monotonic, hands.monotonic)
    clock.now()
    assert clock.is_skewed
    assert clock.is_in_sync("b")
    assert not clock.is_in_sync("c")
    assert clock.is_in_sync("d")  # it has not answered yet


def test_a_node_sends_no_time_before_it_leads() -> None:
    """Its first appends leave before it knows that it leads: lease time would start with the uptime of its machine."""
    hands = Hands()
    clock = hands.clock()
    assert clock.now() is None
    assert clock.median_ms() == 0


def test_a_former_leader_sends_no_time_of_its_earlier_term() -> None:
    """The time between two terms of a node does not count as lease time."""
    hands = Hands()
    clock = hands.clock()
    clock.on_elected(Clocks(5000, 0), quorum=1)
    clock.on_leader_time(wall_ms(hands), 5000)
    hands.pass_(60)
    assert clock.now() is None
    clock.on_elected(Clocks(5000, 0), quorum=1)
    assert clock.now() == Clocks(5000, wall_ms(hands))


@pytest.mark.parametrize("pause_seconds", [0.8, 1.2, 3, 4.9, 20])
def test_messages_that_wait_for_a_slow_disk_or_a_paused_process_never_look_like_skew(pause_seconds: float) -> None:
    hands = Hands()
    clock = hands.clock()
    hear(hands, clock)
    for _ in range(20):
        sent = [wall_ms(hands, ms) for ms in (0, 50)]
        hands.pass_(pause_seconds)
        for late in sent:
            clock.on_leader_time(late, 0)
            assert not clock.is_skewed


def test_a_wrong_clock_is_noticed_although_heartbeats_are_rare() -> None:
    hands = Hands()
    clock = ClusterClock(lambda: hands.monotonic, lambda: hands.wall, heartbeat=2)
    for _ in range(2):
        hands.pass_(2)
        clock.on_leader_time(wall_ms(hands, -3_600_000), 0)
    assert clock.is_skewed


def lease_ms(clock: ClusterClock) -> int:
    now = clock.now()
    assert now is not None
    return now.lease_ms


def ticking_leader(hands: Hands) -> ClusterClock:
    """Return a clock whose next tick is due in a second."""
    clock = hands.clock()
    clock.on_elected(Clocks(0, 0), quorum=1)
    clock.on_tick(hands.monotonic, hands.monotonic + 1)
    return clock


@pytest.mark.parametrize(("gap_seconds", "counted_ms"), [(1, 1000), (2.5, 2500), (4, 4000), (3600, 4000)])
def test_a_late_tick_counts_as_lease_time_but_a_freeze_does_not(gap_seconds: float, counted_ms: int) -> None:
    hands = Hands()
    clock = ticking_leader(hands)
    hands.pass_(gap_seconds)
    assert clock.now() == Clocks(counted_ms, wall_ms(hands)), "a request may come before the tick"
    assert clock.for_followers()[0] == counted_ms

    clock.on_tick(hands.monotonic, hands.monotonic + 1)
    hands.pass_(1)
    assert lease_ms(clock) == counted_ms + 1000


def test_a_halt_counts_from_its_start_even_if_its_entry_has_blocked_the_leader() -> None:
    hands = Hands()
    clock = ticking_leader(hands)
    began = hands.monotonic + 0.5
    hands.pass_(60)
    clock.pause_lease_time(paused=True, since=began)
    clock.on_tick(hands.monotonic, hands.monotonic + 1)
    clock.pause_lease_time(paused=False)
    hands.pass_(1)
    assert lease_ms(clock) == 1500


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(20))
def test_lease_time_is_the_elapsed_time_without_freezes_and_halts(seed: int) -> None:
    random, hands = Random(seed), Hands()
    clock = ticking_leader(hands)
    expected, since_tick, is_halted = 0.0, 0.0, False
    for _ in range(200):
        seconds = random.choice([0.25, 1, 2.5, 60])
        hands.pass_(seconds)
        expected += 0 if is_halted else max(0, min(seconds, 1 + FROZEN_SECONDS - since_tick))
        since_tick += seconds

        match random.choice(["tick", "tick", "halt", "election", "request"]):
            case "tick":
                clock.on_tick(hands.monotonic, hands.monotonic + 1)
                since_tick = 0
            case "halt":
                is_halted = not is_halted
                clock.pause_lease_time(paused=is_halted)
            case "election":
                clock.on_elected(Clocks(lease_ms(clock), 0), quorum=1)
        assert lease_ms(clock) == expected * 1000
