"""Raft alone: the test controls messages, clock and crashes."""

from pathlib import Path

import pytest

from raftq.replication.raft.follower import Diverged
from raftq.replication.raft.progress import Flow
from raftq.replication.raft.pysyncobj_base import InvariantBroken
from tests.replication.raft.raft_helpers import Faults
from tests.replication.raft_harness import SEEDS, Message, Network, TinySegments


@pytest.fixture
def network(tmp_path: Path):
    network = Network(tmp_path)
    yield network
    network.close()


def test_one_leader_is_elected_and_replicates(network: Network) -> None:
    network.settle()
    leader = network.leader
    index = network.propose(leader, b"one")
    network.settle()
    assert [member.raft.commit_index for member in network.members.values()] == [index] * 3
    assert all(member.applied == [(index, b"\0one")] for member in network.members.values())


def test_a_single_node_leads_only_once_its_vote_is_on_disk(tmp_path: Path) -> None:
    network = Network(tmp_path, size=1)
    network.now += 1
    raft = network["n1"].raft
    raft.tick()
    assert raft.role == "candidate"
    network.cycle("n1")
    assert raft.is_leader
    network.settle(0.1)
    network.propose("n1", b"one")
    network.settle(0.1)
    assert network["n1"].applied
    network.close()


def test_a_single_node_campaigns_at_once(tmp_path: Path) -> None:
    network = Network(tmp_path, size=1)
    network.tick(0)
    assert network["n1"].raft.is_leader
    network.close()


def test_an_entry_without_a_majority_is_not_committed(network: Network) -> None:
    network.settle()
    leader = network.leader
    network.isolate(leader)
    committed = network[leader].raft.commit_index
    network.propose(leader, b"lost")
    network.settle()
    assert network[leader].raft.commit_index == committed
    assert not network[leader].raft.is_leader
    network.settle()
    other = network.leader
    assert other != leader
    network.propose(other, b"kept")
    network.settle()
    network.heal()
    network.settle()
    assert all([command for _, command in member.applied] == [b"\0kept"] for member in network.members.values())


def test_a_leader_counts_itself_only_once_its_entry_is_on_disk(network: Network) -> None:
    network.settle()
    leader = network.leader
    follower, away = (name for name in network.names if name != leader)
    network.isolate(away)
    index = network.propose(leader, b"one")
    network.cycle(leader, commit=False)
    while network.wire:
        network.deliver(commit=network.wire[0][1] != leader)
    assert network[leader].raft.match_index(follower) == index
    assert network[leader].raft.commit_index < index
    network.cycle(leader)
    assert network[leader].raft.commit_index == index


def test_an_answer_of_another_term_does_not_count(network: Network) -> None:
    network.settle()
    raft = network[network.leader].raft
    follower = next(name for name in network.names if name != network.leader)
    network.propose(network.leader, b"one")
    network.cycle(network.leader)
    answer = next(message for message in _answers(network, follower) if message["match"] == raft.journal.last_index)
    before = raft.match_index(follower)
    raft.step(follower, answer | {"term": raft.term - 1})
    assert raft.match_index(follower) == before
    raft.step(follower, answer)
    assert raft.match_index(follower) == answer["match"]


def test_only_an_answer_from_which_nothing_follows_can_wait(network: Network) -> None:
    network.settle()
    raft = network[network.leader].raft
    one, other = (name for name in network.names if name != network.leader)
    network.propose(network.leader, b"one")
    network.cycle(network.leader)
    [first], [second] = _answers(network, one), _answers(network, other)
    assert not raft.can_wait(one, first)  # it commits the entry
    raft.step(one, first)
    raft.maybe_commit()
    assert raft.can_wait(other, second)
    assert not raft.can_wait(other, second | {"term": raft.term + 1})
    assert not raft.can_wait(other, second | {"ok": False})
    raft.transfer(other)
    assert not raft.can_wait(other, second)


def _answers(network: Network, follower: str) -> list[Message]:
    """Deliver all messages on their way to `follower`, and return its answers."""
    while any(target == follower for _, target, _ in network.wire):
        network.deliver(next(at for at, (_, target, _) in enumerate(network.wire) if target == follower))
    return [message for source, _, message in network.wire if source == follower]


def test_a_follower_commits_only_what_the_leader_verified(network: Network) -> None:
    """A follower with entries of an old leader gets a heartbeat of a new one that verifies only earlier entries."""
    network.settle()
    old = network.leader
    network.isolate(old)
    for number in range(3):
        network.propose(old, str(number).encode())
    network.cycle(old)
    network.settle()
    new = network.leader
    raft, first = network[old].raft, network[old].raft.commit_index
    network[old].raft.step(
        new,
        {
            "type": "append",
            "term": network[new].raft.term,
            "round": 1,
            "prev_index": first,
            "prev_term": network[new].journal.term_at(first),
            "commit": first + 3,
            "compact": 0,
            "entries": [],
        },
    )
    assert raft.commit_index == first
    assert [answer["match"] for _, answer in raft.after_sync if answer["type"] == "append_answer"] == [first]
    network.heal()
    network.settle()


@pytest.mark.sweep
@pytest.mark.parametrize("sent", ["before the entries", "among the entries"])
def test_a_leader_without_committed_entries_is_not_followed(network: Network, sent: str) -> None:
    """Nodes with old copies of their folders may elect it. The tables would differ, and nobody would notice."""
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    index = network.propose(leader, b"one")
    network.settle()
    raft, journal = network[follower].raft, network[follower].journal
    term = raft.term + 1
    append = {"type": "append", "term": term, "round": 1, "commit": index, "compact": 0}
    if sent == "before the entries":
        append |= {"prev_index": index, "prev_term": term, "entries": []}
    else:
        before = journal.term_at(index - 1)
        append |= {"prev_index": index - 1, "prev_term": before, "entries": [(term, b"\0another")]}
    with pytest.raises(Diverged, match=f"entry {index} is committed here"):
        raft.step(leader, append)
    assert journal.term_at(index) == raft.term - 1


def test_an_earlier_answer_does_not_repeat_later_entries(network: Network) -> None:
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    for number in range(5):
        network.propose(leader, str(number).encode())
    network.cycle(leader)
    sent = sum(len(message["entries"]) for _, target, message in network.wire if target == follower)
    for answer in _answers(network, follower):
        network[leader].raft.step(follower, answer)
    assert sent == 5
    assert not [message for _, message in network[leader].raft.outbox if message.get("entries")]


def test_an_entry_of_an_older_term_is_not_committed_by_counting(network: Network) -> None:
    """Figure 8 of the Raft paper: a majority has the entry, but another leader may still overwrite it."""
    network.settle()
    old = network.leader
    heir, other = (name for name in network.names if name != old)
    network.isolate(other)
    index = network.propose(old, b"one")
    network.cycle(old)
    network.wire = [item for item in network.wire if item[1] == heir]
    while network.wire:
        network.deliver()
        network.wire = [item for item in network.wire if item[1] == heir]
    network.crash(old)
    network.heal()
    raft = network[heir].raft
    while not raft.is_leader:
        network.tick()
        while network.wire and not raft.is_leader:
            network.deliver()
    answer = {"type": "append_answer", "term": raft.term, "round": raft.round, "prev_index": index - 1}
    network.wire.clear()
    raft.step(other, answer | {"ok": True, "match": index, "hint": 0, "applied": 1})
    network.cycle(heir)
    assert raft.commit_index < index
    raft.step(other, answer | {"ok": True, "match": index + 1, "hint": 0, "applied": 1})
    network.cycle(heir)
    assert raft.commit_index == index + 1


@pytest.mark.sweep
@pytest.mark.parametrize("kind", ["prevote", "vote"])
@pytest.mark.parametrize(
    ("terms", "entries", "granted"), [(0, 0, True), (0, 1, True), (1, -3, True), (0, -1, False), (-1, 9, False)]
)
def test_a_vote_needs_a_log_with_a_later_term_or_of_equal_length(
    network: Network, kind: str, terms: int, entries: int, granted: bool
) -> None:
    network.settle()
    leader = network.leader
    for number in range(5):
        network.propose(leader, str(number).encode())
    network.settle()
    voter, candidate = (name for name in network.names if name != leader)
    network.unlink(leader, voter)
    network.unlink(voter, leader)
    journal, raft = network[voter].journal, network[voter].raft
    asked = {"type": kind, "term": raft.term + 1, "transfer": False}
    raft.step(candidate, asked | {"last_term": journal.last_term + terms, "last_index": journal.last_index + entries})
    assert [answer["granted"] for _, answer in raft.after_sync] == [granted]


@pytest.mark.parametrize("kind", ["prevote", "vote"])
def test_a_node_that_hears_a_leader_votes_only_for_a_transfer(network: Network, kind: str) -> None:
    network.settle()
    leader, term = network.leader, network[network.leader].raft.term
    voter, candidate = (name for name in network.names if name != leader)
    raft, journal = network[voter].raft, network[voter].journal
    asked = {"type": kind, "term": term + 1, "last_term": journal.last_term, "last_index": journal.last_index}
    for member in (voter, leader):
        network[member].raft.step(candidate, asked | {"transfer": False})
        assert [answer["granted"] for _, answer in network[member].raft.after_sync] == [False]
        assert network[member].raft.term == term
    raft.after_sync.clear()
    raft.step(candidate, asked | {"transfer": True})
    assert [answer["granted"] for _, answer in raft.after_sync] == [kind == "vote"]


def test_a_repeated_vote_counts_once(tmp_path: Path) -> None:
    network = Network(tmp_path, size=5)
    network.now += 1
    network.tick(0, names=["n1"])
    while (raft := network["n1"].raft).role != "candidate":
        network.deliver()
    network.wire.clear()
    granted = {"type": "vote_answer", "term": raft.term, "asked": raft.term, "granted": True}
    for _ in range(5):
        raft.step("n2", granted)
    raft.step("n9", granted)
    assert raft.role == "candidate"
    raft.step("n3", granted)
    assert raft.is_leader
    network.close()


def test_a_killed_leader_is_replaced_and_catches_up(network: Network) -> None:
    network.settle()
    old = network.leader
    network.propose(old, b"before")
    network.settle()
    network.crash(old)
    network.settle(0.3)
    network.propose(network.leader, b"after")
    network.settle()
    network.restart(old)
    network.settle()
    logs = {member.raft.commit_index for member in network.members.values()}
    assert len(logs) == 1


def test_a_rejoining_node_does_not_depose_a_healthy_leader(network: Network) -> None:
    network.settle()
    leader, term = network.leader, network[network.leader].raft.term
    follower = next(name for name in network.names if name != leader)
    network.isolate(follower)
    network.settle(5)
    network.heal()
    network.settle()
    assert (network.leader, network[leader].raft.term) == (leader, term)


def test_a_transfer_waits_until_the_target_has_the_whole_log(network: Network) -> None:
    network.settle()
    leader = network.leader
    target = next(name for name in network.names if name != leader)
    network.propose(leader, b"one")
    network.cycle(leader)
    network[leader].raft.transfer(target)
    network.cycle(leader)
    assert "timeout_now" not in [message["type"] for _, _, message in network.wire]
    network.settle(0.2)
    assert network.leader == target


def test_proposals_continue_if_the_target_of_a_transfer_refuses_and_another_one_is_asked_next(network: Network) -> None:
    """Its clock may be wrong. The caller asks again and again, as for a leader that is to be replaced."""
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    refusing = raft.most_advanced()
    assert refusing is not None
    network[refusing].raft.may_lead = False
    began = network.now
    while raft.most_advanced() == refusing:
        raft.transfer(refusing)
        network.settle(0.05)
    assert not raft.transferring
    assert raft.is_leader
    assert network.now - began < 1
    other = raft.most_advanced()
    assert other not in (None, refusing)
    raft.has_valid_clock = lambda node: node != other
    assert raft.most_advanced() is None


def test_a_leader_hands_over_to_a_follower_that_answers(network: Network) -> None:
    """Both have the whole log, and both connections are open."""
    network.settle()
    leader = network.leader
    for hanging in [name for name in network.names if name != leader]:
        [answering] = set(network.names) - {leader, hanging}
        for _ in range(100):
            network.tick(names=[leader, answering])
            while network.wire:
                if network.wire[0][1] == hanging:
                    network.wire.pop(0)
                else:
                    network.deliver()
        assert network[leader].raft.most_advanced() == answering
        network.settle()
        assert network.leader == leader


def test_a_paused_leader_steps_down_before_it_serves(network: Network) -> None:
    network.settle()
    leader = network.leader
    others = [name for name in network.names if name != leader]
    stale = [item for item in network.wire if item[1] == leader]
    for _ in range(500):
        network.tick(names=others)
        network.wire = [item for item in network.wire if leader not in item[:2]] or []
        while network.wire:
            network.deliver()
            network.wire = [item for item in network.wire if leader not in item[:2]]
    network.wire += stale
    network.tick(names=[leader])
    assert not network[leader].raft.is_leader


def test_a_read_needs_a_round_that_began_after_it(network: Network) -> None:
    network.settle()
    leader = network[network.leader].raft
    confirmed = leader.confirmed_round()
    leader.broadcast()
    begun = leader.round
    assert confirmed < begun
    assert leader.confirmed_round() < begun
    network.settle(0.05)
    assert leader.confirmed_round() >= begun


@pytest.mark.sweep
def test_a_follower_with_a_flapping_connection_does_not_get_the_whole_log(network: Network) -> None:
    """Its connection breaks before it has answered the new leader."""
    network.settle()
    for number in range(50):
        network.propose(network.leader, str(number).encode())
    network.settle()
    old = network.leader
    network.crash(old)
    network.settle()
    leader = network.leader
    network.restart(old)
    network.unlink(leader, old)
    network.link(leader, old)
    sent = 0
    for _ in range(20):
        sent += sum(len(message.get("entries", [])) for _, target, message in network.wire if target == old)
        while network.wire:
            network.deliver()
        network.tick()
    assert network[old].raft.commit_index == network[leader].raft.commit_index
    assert sent < 10


@pytest.mark.sweep
def test_a_new_leader_may_cut_its_log_before_a_follower_has_answered(network: Network) -> None:
    """The former leader said that all members have these entries."""
    network.settle()
    for number in range(20):
        network.propose(network.leader, str(number).encode())
    network.settle()
    old = network.leader
    network.crash(old)
    network.settle(0.05)
    while not any(member.up and member.raft.is_leader for member in network.members.values()):
        network.settle(0.05)
    leader = network.leader
    network.restart(old)
    network.unlink(leader, old)
    network.compact(leader)
    assert network[leader].journal.first_index > 10
    network.link(leader, old)
    network.settle()
    assert network[old].raft.commit_index == network[leader].raft.commit_index


@pytest.mark.sweep
def test_a_follower_that_refuses_the_oldest_entry_gets_a_snapshot(network: Network) -> None:
    """The leader probed with an entry, got no answer, and cut its log beyond it. The refusal must not count as an
    answer to that older probe."""
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    network.unlink(leader, follower)
    network.link(leader, follower)
    network[leader].raft.flow = Flow(lag_bytes=0)
    for number in range(20):
        network.propose(leader, str(number).encode())
        network.tick(names=[leader])
        while network.wire:
            network.wire = [item for item in network.wire if follower not in item[:2]]
            if network.wire:
                network.deliver()
    network.compact(leader)
    assert network[leader].journal.first_index > network[follower].journal.last_index
    network.settle()
    assert network[leader].raft.snapshot_candidates() == [follower]


def test_no_empty_append_follows_an_answer_while_the_window_is_full(network: Network) -> None:
    """Each empty append would cause an answer, and each answer an empty append, without end."""
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    follower = next(name for name in network.names if name != leader)
    raft.flow = Flow(bytes=1)
    raft.broadcast()
    network.cycle(leader)
    [answer] = _answers(network, follower)
    network.propose(leader, b"fills the window")
    network.propose(leader, b"waits for it")
    network.cycle(leader)
    raft.step(follower, answer)
    assert [message for nodes, message in raft.outbox if follower in nodes] == []
    network.settle()
    assert network[follower].journal.last_index == raft.journal.last_index


@pytest.mark.sweep
def test_a_follower_that_lacks_many_small_entries_gets_a_bounded_number_in_each_step(network: Network) -> None:
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    follower = next(name for name in network.names if name != leader)
    raft.flow = Flow(window_appends=10, append_entries=10, window_entries=20)
    network.unlink(leader, follower)
    for _ in range(100):
        network.propose(leader, b"small")
    network.link(leader, follower)
    network.tick(names=[leader])
    in_flight = []
    while network.wire:
        network.deliver()
        in_flight.append(sum(len(item[2].get("entries", ())) for item in network.wire if item[1] == follower))
    assert max(in_flight) == 30
    assert network[follower].journal.last_index == raft.journal.last_index


def test_a_former_leader_can_get_votes_from_its_followers(network: Network) -> None:
    """Its vote request must not count as a sign that the leader is alive."""
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    while network[leader].raft.is_leader:
        network.tick(names=[leader])
        while network.wire:
            network.deliver()
            network.wire = [item for item in network.wire if item[1] != leader]  # its followers' answers are lost
    while not network.wire:
        network.tick(names=[leader])
    network.wire = [item for item in network.wire if item[1] == follower]
    network.deliver()
    assert [message["granted"] for _, _, message in network.wire] == [True]


def test_the_time_of_the_leaders_own_commit_does_not_count_for_check_quorum(network: Network) -> None:
    """It cannot take in answers during a commit."""
    network.settle()
    raft = network[network.leader].raft
    raft.broadcast()
    confirmed = raft.confirmed_round()
    network.now += 1.0
    raft.discount_write_time(1.0)
    assert raft.confirmed_round() == confirmed < raft.round  # a read still waits for an answer
    raft.tick()
    assert raft.is_leader
    network.wire.clear()
    network.now += 0.61
    raft.tick()
    assert not raft.is_leader


def test_a_follower_in_a_long_commit_counts_for_check_quorum(network: Network) -> None:
    """It can promise nothing then, but it echoes the round of its leader."""
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    follower = next(name for name in network.names if name != leader)
    for _ in range(100):
        network.tick(names=[leader])
        rounds = [message["round"] for _, target, message in network.wire if target == follower]
        network.wire.clear()
        if rounds:
            assert raft.confirmed_round() < rounds[-1]
            raft.contact(follower)
            raft.step(follower, {"type": "echo", "term": raft.term, "round": rounds[-1]})
            assert raft.confirmed_round() == rounds[-1]
    assert raft.is_leader


def test_an_echo_of_another_term_proves_nothing(network: Network) -> None:
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    follower = next(name for name in network.names if name != leader)
    raft.broadcast()
    confirmed = raft.confirmed_round()
    raft.step(follower, {"type": "echo", "term": raft.term - 1, "round": raft.round})
    assert raft.confirmed_round() == confirmed
    raft.step(follower, {"type": "echo", "term": raft.term + 1, "round": raft.round})
    assert not raft.is_leader


def test_the_answer_to_an_append_of_an_earlier_term_confirms_no_read(network: Network) -> None:
    """A node that leads again began with round 1, and an append of its earlier term may come late. Its answer has the
    new term, and would confirm rounds that have not begun."""
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    follower = next(name for name in network.names if name != leader)
    network.wire.clear()
    raft.broadcast()
    network.cycle(leader)
    confirmed = raft.confirmed_round()
    append = next(message for _, target, message in network.wire if target == follower)
    network.wire = [(leader, follower, append | {"term": raft.term - 1, "round": raft.round + 100})]
    [answer] = _answers(network, follower)
    assert (answer["term"], answer["ok"]) == (raft.term, False)
    raft.step(follower, answer)
    assert raft.confirmed_round() == confirmed < raft.round


@pytest.mark.sweep
def test_rounds_are_numbered_on_when_a_node_leads_again(network: Network) -> None:
    """Followers of released versions name the round of an earlier term in an answer of the present one."""
    network.settle()
    first = network.leader
    for _ in range(1_000):
        network[first].raft.broadcast()
    network.settle()
    last = network[first].raft.round
    for target in (next(name for name in network.names if name != first), first):
        network[network.leader].raft.transfer(target)
        network.settle()
        assert network.leader == target
    raft = network[first].raft
    assert raft.confirmed_round() > last
    follower = next(name for name in network.names if name != first)
    raft.broadcast()
    confirmed = raft.confirmed_round()
    answer = {"type": "append_answer", "term": raft.term, "round": last, "ok": False, "match": 0}
    raft.step(
        follower, answer | {"prev_index": 0, "hint": raft.journal.last_index, "applied": 0, "wall": 0, "low": False}
    )
    assert raft.confirmed_round() == confirmed < raft.round


def test_an_answer_confirms_only_its_own_round(network: Network) -> None:
    """On a full link, answers come late. They show that the followers live, but confirm no later read."""
    network.settle()
    leader = network.leader
    raft = network[leader].raft
    network.wire.clear()
    raft.broadcast()
    network.cycle(leader)
    begun = raft.round
    answers = [message for name in network.names if name != leader for message in _answers(network, name)]
    network.wire.clear()
    network.now += 0.5
    raft.broadcast()
    for follower, answer in zip((name for name in network.names if name != leader), answers, strict=True):
        raft.contact(follower)
        raft.step(follower, answer)
    assert raft.confirmed_round() == begun < raft.round
    network.now += 0.59
    raft.tick()
    assert raft.is_leader
    network.now += 0.02
    raft.tick()
    assert not raft.is_leader


def test_a_follower_knows_that_it_receives_a_large_append(network: Network) -> None:
    """It sends signs of life then, since it has no answer yet."""
    network.settle()
    leader = network.leader
    raft = next(network[name].raft for name in network.names if name != leader)
    network.wire.clear()
    assert not raft.is_receiving
    for _ in range(100):  # parts of one append
        network.now += 0.01
        raft.contact(leader)
        raft.tick()
    assert raft.is_receiving
    assert raft.leader == leader
    assert not network.wire
    network.now += 0.1  # nothing more comes
    assert not raft.is_receiving


def test_an_append_that_arrives_again_truncates_nothing(network: Network) -> None:
    """pysyncobj cuts the log behind every append. Here only an entry of another term is cut."""
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    for number in range(3):
        network.propose(leader, str(number).encode())
        network.cycle(leader)
    first = next(message for _, target, message in network.wire if target == follower and message["entries"])
    network.settle()
    journal = network[follower].journal
    last = journal.last_index
    assert first["prev_index"] + len(first["entries"]) < last
    network[follower].raft.step(leader, first)
    assert journal.last_index == last


def test_an_entry_larger_than_an_append_travels_whole(tmp_path: Path) -> None:
    network = Network(tmp_path, flow=Flow(append_bytes=1000))
    network.settle()
    payloads = [b"x" * size for size in (1, 998, 999, 1000, 1001, 3500)]
    for payload in payloads:
        network.propose(network.leader, payload)
    network.settle()
    for member in network.members.values():
        assert [command[1:] for _, command in member.applied] == payloads
    network.close()


@pytest.mark.sweep
def test_an_entry_is_committed_without_waiting_for_a_heartbeat(network: Network) -> None:
    network.settle()
    leader, now = network.leader, network.now
    for number in range(10):
        index = network.propose(leader, str(number).encode())
        network.cycle(leader)
        while network.wire:
            network.deliver()
        assert network[leader].raft.commit_index == index
    assert network.now == now


def test_entries_lost_with_a_connection_are_sent_again(network: Network) -> None:
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    index = network.propose(leader, b"one")
    network.cycle(leader)
    network.unlink(leader, follower)
    network.link(leader, follower)
    network.cycle(leader)
    while network.wire:
        network.deliver()
    assert network[follower].journal.last_index == index


@pytest.mark.sweep
def test_a_restarted_node_applies_nothing_again(network: Network) -> None:
    """pysyncobj applies the whole log again. Here the applied index is stored in the transaction of the tables."""
    network.settle()
    for number in range(10):
        network.propose(network.leader, str(number).encode())
    network.settle()
    follower = next(name for name in network.names if name != network.leader)
    member = network[follower]
    member.commit()
    applied = member.raft.applied_index
    network.crash(follower)
    network.restart(follower)
    assert member.raft.applied_index == member.raft.commit_index == applied
    assert member.journal.bytes_in_memory < 2 * 120, "only the last entry is loaded"


def test_a_repeated_vote_request_gets_the_same_answer(network: Network) -> None:
    network.settle()
    leader = network.leader
    voter, candidate = (name for name in network.names if name != leader)
    network.isolate(leader)
    raft, journal = network[voter].raft, network[voter].journal
    request = {"type": "vote", "term": raft.term + 1, "transfer": False}
    request |= {"last_term": journal.last_term, "last_index": journal.last_index}
    raft.step(candidate, request)
    raft.step(candidate, request)
    first, second = (answer for _, answer in raft.after_sync)
    assert first["granted"]
    assert second == first


@pytest.mark.sweep
def test_two_survivors_elect_the_one_with_the_longer_log(network: Network) -> None:
    """One has the longer log, the other the higher term. A refusal carries the term, so the first can win."""
    network.settle()
    longer = network.leader
    higher, dead = (name for name in network.names if name != longer)
    network.isolate(longer)
    index = network.propose(longer, b"one")
    network.cycle(longer)
    while network[higher].raft.role != "candidate":
        network.tick(names=[higher])
        while network.wire and network[higher].raft.role != "candidate":
            network.deliver()
    network.crash(dead)
    network.heal()
    assert network[higher].raft.term > network[longer].raft.term
    network.settle()
    assert network.leader == longer
    assert (index, b"\0one") in network[higher].applied


def lagging(tmp_path: Path) -> tuple[Network, str, str]:
    """A leader, and a follower that needs entries which the leader's log no longer holds."""
    network = Network(tmp_path, flow=Flow(lag_bytes=1))
    network.settle()
    leader = network.leader
    follower = next(name for name in network.names if name != leader)
    network.isolate(follower)
    for number in range(20):
        network.propose(leader, str(number).encode())
    network.settle(0.2)
    network[leader].commit()
    network.compact(leader)
    network.heal()
    network.settle(0.2)
    assert network[leader].raft.snapshot_candidates() == [follower]
    return network, leader, follower


@pytest.mark.sweep
def test_a_member_that_is_gone_does_not_hold_a_log_of_large_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its place is after many small entries of the same segment."""
    monkeypatch.setattr(TinySegments, "segment_bytes", 10_000)
    network = Network(tmp_path, flow=Flow(lag_bytes=20_000))
    network.settle()
    leader = network.leader
    gone = next(name for name in network.names if name != leader)
    for _ in range(100):
        network.propose(leader, b"small")
    network.settle()
    network.isolate(gone)
    for _ in range(10):
        network.propose(leader, b"large" * 1000)
        network.settle(0.1)
        network[leader].commit()
        network.compact(leader)
    assert network[leader].journal.first_index > network[gone].journal.last_index
    assert network[leader].journal.log_bytes < 40_000
    network.close()


@pytest.mark.sweep
def test_a_follower_that_needs_a_snapshot_gets_one_heartbeat_a_round(tmp_path: Path) -> None:
    network, leader, follower = lagging(tmp_path)
    network[leader].raft.broadcast()
    network.cycle(leader)
    assert [message["entries"] for _, target, message in network.wire if target == follower] == [[]]
    assert network[follower].install(network[leader].snapshot())
    network.settle()
    assert network[follower].raft.commit_index == network[leader].raft.commit_index
    network.close()


@pytest.mark.sweep
def test_a_snapshot_below_the_commit_index_is_never_installed(tmp_path: Path) -> None:
    network, leader, follower = lagging(tmp_path)
    old = network[leader].snapshot()
    assert network[follower].install(old)
    network.propose(leader, b"new")
    network.settle()
    assert not network[follower].install(old)
    raft = network[follower].raft
    with pytest.raises(InvariantBroken, match=f"a snapshot at {old.index} was installed over"):
        raft.on_snapshot_installed(raft.journal, old.index, old.base)
    network.close()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.slow
def test_random_faults_keep_the_log_safe_and_the_cluster_alive(tmp_path: Path, seed: int) -> None:
    """Messages are reordered, repeated and lost. Nodes are cut off, paused and crashed, one or all, around their
    commits. Commits take long, leadership is transferred, logs are cut, and reads are checked. Then the faults
    end, and all nodes must agree."""
    network = Network(tmp_path, size=3 + seed % 3, seed=seed)
    faults = Faults(network)
    for number in range(3000):
        faults.step(number)
    faults.heal()
    network.settle(5)
    network.propose(network.leader, b"end")
    network.settle(1)
    journals = [member.journal for member in network.members.values()]
    assert {member.raft.commit_index for member in network.members.values()} == {
        network[network.leader].journal.last_index
    }
    for index in range(max(journal.first_index for journal in journals), journals[0].last_index + 1):
        assert len({journal.entries(index, 0, 1)[0] for journal in journals}) == 1
    final = {index: command for index, (_, command) in network.committed.items()}
    assert all(final[index] == command for index, command in faults.acknowledged)
    network.close()
